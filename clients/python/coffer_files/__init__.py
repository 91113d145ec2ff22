"""A client of Coffer's files API: plain files, for users in gateway custody.

The messages and the stubs are generated from `proto/coffer/v1` when the package is built. This module adds what each
program needs besides: the connection, the token, the reasons of refusals, and retries.
"""

from __future__ import annotations

import builtins
import datetime
import pathlib
import secrets
import time
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, TypeVar

import grpc
from coffer.v1 import files_pb2 as pb
from coffer.v1 import peers_pb2 as peers
from coffer.v1 import permissions_pb2 as permissions
from coffer.v1.files_pb2_grpc import FilesServiceStub
from coffer.v1.peers_pb2_grpc import PeersServiceStub
from coffer.v1.permissions_pb2_grpc import PermissionsServiceStub
from google.protobuf.timestamp_pb2 import Timestamp
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from grpc_status import rpc_status

if TYPE_CHECKING:
    from typing_extensions import Self

__all__ = ["Client", "Found", "Refused", "VerificationWarning", "pb", "peers", "permissions", "with_retries"]

# Content of 4 MiB and what stands around it; gRPC's own limit is 4 MiB in all.
_MESSAGE_BYTES_MAX = 6 << 20
_OPTIONS = [
    ("grpc.max_receive_message_length", _MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", _MESSAGE_BYTES_MAX),
    # A stream may take as long as it likes, so a gateway that is gone has to be noticed in another way.
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 20_000),
]
# Content of one message of a stream.
_PIECE_BYTES = 1 << 20
# The most that one search gives.
_FOUND_MAX = 1000

_Answer = TypeVar("_Answer")


class Refused(Exception):
    """A call that was refused. `reason` is stable: programs follow it, and not the text.

    `retry_after` is in how many seconds to try again; None where that is of no use, or not known.
    """

    def __init__(
        self,
        code: grpc.StatusCode,
        reason: str,
        text: str,
        retry_after: float | None = None,
    ) -> None:
        super().__init__(f"{reason or code.name}: {text}")
        self.code, self.reason, self.retry_after = code, reason, retry_after


class VerificationWarning(UserWarning):
    """An item failed verification and was omitted from a listing."""


class Found(list[pb.File]):
    """What was found. Unless it is `complete`, there may be more: search again with a larger `limit`."""

    def __init__(self, files: Iterable[pb.File], complete: bool):
        super().__init__(files)
        self.complete = complete


class Client:
    """A connection to a gateway, and the session of one user once it is logged in.

    `timeout_seconds` is for each call but those of whole files of any size, which take what they take. A call that is refused
    because too much is under way (`OVERLOADED`) is made again within that time: nothing of it was done.
    """

    def __init__(self, server: str, ca_file: str, timeout_seconds: float = 60):
        authority = pathlib.Path(ca_file).read_bytes()
        credentials = grpc.ssl_channel_credentials(authority)
        self._channel = grpc.secure_channel(server, credentials, options=_OPTIONS)
        self._stub = FilesServiceStub(self._channel)
        self._permissions = PermissionsServiceStub(self._channel)
        self._peers = PeersServiceStub(self._channel)
        self._timeout_seconds = timeout_seconds
        self._token = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._channel.close()

    def register(self, name: str, password: str, invite: str = "") -> str:
        """Makes a user in gateway custody, and logs in; gives the recovery code, to be kept on paper."""
        request = pb.RegisterRequest(name=name, password=password, invite=invite)
        made = self._call(self._stub.Register, request)
        self._token = made.session.token
        return str(made.recovery_code)

    def login(self, name: str, password: str) -> None:
        """Begins a session of at most twelve hours."""
        answer = self._call(self._stub.Login, pb.LoginRequest(name=name, password=password))
        self._token = answer.session.token

    def logout(self) -> None:
        """Ends the session, on every gateway."""
        self._call(self._stub.Logout, pb.LogoutRequest())
        self._token = ""

    def change_password(self, old: str, new: str, keep_sessions: bool = False) -> None:
        """Gives the user another password, and goes on with a new session. All others end, unless they are kept."""
        request = pb.ChangePasswordRequest(
            old_password=old, new_password=new, keep_sessions=keep_sessions
        )
        self._token = self._call(self._stub.ChangePassword, request).session.token

    def put(self, path: str, content: bytes | str, **options: Any) -> pb.Written:
        """Writes a whole file of at most 4 MiB. Options are the other fields of `PutRequest`, such as `parents`."""
        field = "text" if isinstance(content, str) else "data"
        request = pb.PutRequest(path=path, **{field: content}, **_with_moments(options))
        return self._call(self._stub.Put, request).file

    def get(self, path: str, **options: object) -> bytes | str:
        """Reads a whole file of at most 4 MiB, or a part. Options are the other fields of `GetRequest`.

        It gives bytes; with `as_text=True` a string, where they are valid UTF-8.
        """
        answer = self._call(self._stub.Get, pb.GetRequest(path=path, **options))
        content: bytes | str = getattr(answer, answer.WhichOneof("content") or "data")
        return content

    def put_file(self, local: str, path: str, **options: Any) -> pb.Written:
        """Writes a local file of any size. Options are the other fields of `StartUploadRequest`, such as `parents`."""

        def parts() -> Iterator[pb.PutStreamRequest]:
            start = pb.StartUploadRequest(path=path, **_with_moments(options))
            yield pb.PutStreamRequest(start=start)
            with open(local, "rb") as file:
                while piece := file.read(_PIECE_BYTES):
                    yield pb.PutStreamRequest(data=piece)

        try:
            return self._stub.PutStream(parts(), metadata=self._metadata()).file
        except grpc.RpcError as error:
            raise _refused(error) from None

    def get_file(self, path: str, local: str) -> None:
        """Reads a file of any size into a local one, which is there when it is whole."""
        # A name of its own each time: what a run that was killed has left is in nobody's way.
        unfinished = pathlib.Path(f"{local}.{secrets.token_hex(4)}.unfinished")
        try:
            with open(unfinished, "xb") as file:
                request = pb.GetStreamRequest(path=path)
                parts = self._stub.GetStream(request, metadata=self._metadata())
                file.writelines(part.data for part in parts)
            unfinished.rename(local)
        except grpc.RpcError as error:
            raise _refused(error) from None
        finally:
            unfinished.unlink(missing_ok=True)

    def list(
        self, path: str, deleted: bool = False, at: datetime.datetime | None = None
    ) -> Iterator[pb.File]:
        """The names in a directory, page by page; with `at`, those of that moment."""
        request = pb.FilesServiceListRequest(path=path, deleted=deleted, at=_moment(at))
        return self._pages(self._stub.List, request, "files")

    def versions(self, path: str) -> Iterator[pb.FileVersion]:
        """All that a path has held, newest first."""
        request = pb.FilesServiceListVersionsRequest(path=path)
        return self._pages(self._stub.ListVersions, request, "versions")

    def trash(self, path: str, replaced: bool = False) -> Iterator[pb.TrashItem]:
        """What was removed below a directory, the last first; also what was `replaced`, if wanted."""
        request = pb.ListTrashRequest(path=path, replaced=replaced)
        return self._pages(self._stub.ListTrash, request, "items")

    def stat(self, path: str, with_sha256: bool = False) -> pb.File:
        """What a path leads to; if wanted, with the SHA-256 of a file, which the gateway reads for it."""
        request = pb.StatRequest(path=path, with_sha256=with_sha256)
        return self._call(self._stub.Stat, request).file

    def make_symlink(self, path: str, target: str) -> None:
        """Makes a symbolic link."""
        self._call(self._stub.MakeSymlink, pb.MakeSymlinkRequest(path=path, target=target))

    def make_directory(self, path: str, parents: bool = False) -> None:
        """Makes a directory."""
        self._call(self._stub.MakeDirectory, pb.MakeDirectoryRequest(path=path, parents=parents))

    def move(self, origin: str, to: str) -> None:
        """Gives a file or directory another path."""
        self._call(self._stub.Move, pb.MoveRequest(to=to, **{"from": origin}))

    def copy(self, origin: str, to: str, recursive: bool = False) -> None:
        """Copies a file, or a directory with everything in it."""
        self._call(self._stub.Copy, pb.CopyRequest(to=to, recursive=recursive, **{"from": origin}))

    def remove(self, path: str, recursive: bool = False) -> None:
        """Removes a file, or a directory with everything in it. It can be brought back."""
        self._call(self._stub.Remove, pb.RemoveRequest(path=path, recursive=recursive))

    def restore(self, path: str, version: int = 0, **options: object) -> pb.File:
        """Brings back what was removed, or any version of what the path has held.

        Options are the other fields of `RestoreRequest`, such as `to` and `revision`.
        """
        request = pb.RestoreRequest(path=path, version=version, **options)
        return self._call(self._stub.Restore, request).file

    def restore_directory(self, path: str, at: datetime.datetime) -> pb.RestoreResponse:
        """Sets everything below a directory back to a moment; `kept` names what could not be."""
        return self._call(self._stub.Restore, pb.RestoreRequest(path=path, at=_moment(at)))

    def find(self, path: str, glob: str, limit: int = _FOUND_MAX) -> Found:
        """What has a name like a pattern, below a directory; at most `limit`."""
        request = pb.FindRequest(path=path, glob=glob)
        files: builtins.list[pb.File] = []
        while True:
            request.limit = min(limit - len(files), _FOUND_MAX)
            answer = self._call(self._stub.Find, request)
            files.extend(answer.files)
            if len(files) >= limit or not answer.next_page_token:
                return Found(files, answer.complete)
            request.page_token = answer.next_page_token

    def share(
        self, path: str, user: str, role: str | None = None, until: datetime.datetime | None = None, keep: bool = False
    ) -> builtins.list[permissions.AccessGrant]:
        """Gives a user access as `reader` (the default), `writer` or `admin`; returns who has access then.

        With `keep`, a role or expiry that is not given stays as it is.
        """
        role = role or ("unspecified" if keep else "reader")
        value = permissions.AccessRole.Value(f"ACCESS_ROLE_{role.upper()}")
        request = permissions.ShareRequest(path=path, user=user, role=value, until=_moment(until), keep=keep)
        return list(self._call(self._permissions.Share, request).access)

    def unshare(self, path: str, user: str) -> builtins.list[permissions.AccessGrant]:
        """Takes a user off the access list; says who has access then."""
        request = permissions.UnshareRequest(path=path, user=user)
        return list(self._call(self._permissions.Unshare, request).access)

    def restrict(self, path: str, restricted: bool = True) -> builtins.list[permissions.AccessGrant]:
        """Says whether only the path's own access list counts; says who has access then."""
        request = permissions.RestrictRequest(path=path, restricted=restricted)
        return list(self._call(self._permissions.Restrict, request).access)

    def rotate_keys(self, path: str) -> permissions.RotateKeysResponse:
        """Rotates the keys at and below a path. This protects later writes only."""
        return self._call(self._permissions.RotateKeys, permissions.RotateKeysRequest(path=path))

    def access(self, path: str) -> builtins.list[permissions.AccessGrant]:
        """Who can open a path, and by which list."""
        request = permissions.GetAccessRequest(path=path)
        return list(self._call(self._permissions.GetAccess, request).access)

    def shared(self, user: str = "") -> Iterator[permissions.SharedItem]:
        """What others have shared with the caller; or what a user can open of all the caller administers."""
        request = permissions.ListSharedRequest(user=user)
        return self._pages(self._permissions.ListShared, request, "items")

    def create_group(self, name: str, invite: str = "") -> str:
        """Makes a group that the caller administers, and gives the path of its home."""
        request = permissions.CreateGroupRequest(name=name, invite=invite)
        return str(self._call(self._permissions.CreateGroup, request).home)

    def add_member(
        self, group: str, user: str, admin: bool = False
    ) -> builtins.list[permissions.GroupMember]:
        """Takes a user into a group; says who is in it then."""
        request = permissions.AddMemberRequest(group=group, user=user, admin=admin)
        return list(self._call(self._permissions.AddMember, request).members)

    def remove_member(self, group: str, user: str) -> builtins.list[permissions.GroupMember]:
        """Takes a user out of a group; says who is in it then."""
        request = permissions.RemoveMemberRequest(group=group, user=user)
        return list(self._call(self._permissions.RemoveMember, request).members)

    def members(self, group: str) -> builtins.list[permissions.GroupMember]:
        """Who is in a group."""
        request = permissions.ListMembersRequest(group=group)
        return list(self._call(self._permissions.ListMembers, request).members)

    def groups(self) -> builtins.list[permissions.Group]:
        """The groups that the caller is in."""
        return list(self._call(self._permissions.ListGroups, permissions.ListGroupsRequest()).groups)

    def publish(self, path: str, about: str = "", **options: Any) -> str:
        """Copies a file or directory to where every user and every server can read it; gives its path there.

        Options are `move`, `replace` and `clear_about`.
        """
        request = peers.PublishRequest(path=path, about=about, **options)
        return str(self._call(self._peers.Publish, request).path)

    def unpublish(self, path: str) -> None:
        """Takes something out of what the user has published."""
        self._call(self._peers.Unpublish, peers.UnpublishRequest(path=path))

    def search(self, words: str = "") -> Iterator[peers.PublishedItem]:
        """What people have published that has all the words in its path or description."""
        return self._pages(self._peers.Search, peers.SearchRequest(words=words), "items")

    def send(self, to: str, text: str) -> int:
        """Sends a user or group a text, and gives its number."""
        request = peers.SendMessageRequest(to=to, text=text)
        return int(self._call(self._peers.SendMessage, request).number)

    def send_file(self, to: str, path: str, recursive: bool = False) -> int:
        """Sends a copy of a stored file, or with `recursive` a directory, and returns the message number."""
        request = peers.SendMessageRequest(to=to, path=path, recursive=recursive)
        return int(self._call(self._peers.SendMessage, request).number)

    def messages(self, read_too: bool = False, sender: str = "") -> peers.ListMessagesResponse:
        """Messages that were not read yet, and are from now on; or also those that were.

        `unknown` counts those of people the user has nothing to do with; there are `more` with the next call.
        `sender` selects the messages of one user, who may be in `unknown`.
        """
        request = peers.ListMessagesRequest(all=read_too, **{"from": sender})
        return self._call(self._peers.ListMessages, request)

    def online(self) -> Iterator[peers.Peer]:
        """The machines of people that are online, as far as the user may see them."""
        return self._pages(self._peers.ListPeers, peers.ListPeersRequest(), "peers")

    def quota(self) -> pb.GetQuotaResponse:
        """How much room the user's files take, and may take."""
        return self._call(self._stub.GetQuota, pb.GetQuotaRequest())

    def _metadata(self) -> builtins.list[tuple[str, str]]:
        return [("authorization", f"Bearer {self._token}")] if self._token else []

    def _pages(self, method: Callable[..., Any], request: Any, items: str) -> Iterator[Any]:
        """What is in a field of every page."""
        while True:
            page = self._call(method, request)
            yield from getattr(page, items)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    def _call(self, method: Callable[..., Any], request: Any) -> Any:
        response = with_retries(
            lambda: method(request, timeout=self._timeout_seconds, metadata=self._metadata()),
            self._timeout_seconds,
        )
        for failure in getattr(response, "verification_failures", ()):
            warnings.warn(failure, VerificationWarning, stacklevel=3)
        return response


def with_retries(call: Callable[[], _Answer], seconds: float) -> _Answer:
    """Makes a call again, for so long, while it is refused because too much is under way: nothing of it was done then.

    Other refusals that pass, such as `CLUSTER_UNAVAILABLE`, may come after the work was done, so the caller decides.
    """
    end = time.monotonic() + seconds
    while True:
        try:
            return call()
        except grpc.RpcError as error:
            refused = _refused(error)
            pause = refused.retry_after
            if refused.reason != "OVERLOADED" or pause is None or time.monotonic() + pause > end:
                raise refused from None
            time.sleep(pause)


def _with_moments(options: dict[str, Any]) -> dict[str, Any]:
    """The same options, with times as the messages have them."""
    return {
        name: _moment(value) if isinstance(value, datetime.datetime) else value
        for name, value in options.items()
    }


def _moment(at: datetime.datetime | None) -> Timestamp | None:
    """A time without a zone is local time, as everywhere in Python."""
    if at is None:
        return None
    moment = Timestamp()
    moment.FromDatetime(at.astimezone(datetime.timezone.utc))
    return moment


def _refused(error: Any) -> Refused:
    """What gRPC raises is an error and a call at once."""
    status = rpc_status.from_call(error)
    reason, retry_after = "", None
    for detail in status.details if status else []:
        info, retry = ErrorInfo(), RetryInfo()
        if detail.Unpack(info) and info.domain == "coffer":
            reason = info.reason
        elif detail.Unpack(retry):
            retry_after = retry.retry_delay.ToTimedelta().total_seconds()
    return Refused(error.code(), reason, error.details(), retry_after)
