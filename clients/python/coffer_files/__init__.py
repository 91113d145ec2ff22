"""Client for Coffer's files API, which gives users in gateway custody plaintext access to their files.

The messages and stubs are generated from `proto/coffer/v1` when the package is built. This module adds connection setup,
authentication, structured errors and retries.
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

# Allows 4 MiB of content plus overhead; gRPC's default limit is 4 MiB in total.
_MESSAGE_BYTES_MAX = 6 << 20
_OPTIONS = [
    ("grpc.max_receive_message_length", _MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", _MESSAGE_BYTES_MAX),
    # Streams have no deadline, so use keepalives to detect a dead gateway.
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 20_000),
]
# Content bytes per stream message.
_PIECE_BYTES = 1 << 20
# Maximum number of results per `Find` call.
_FOUND_MAX = 1000

_Answer = TypeVar("_Answer")


class Refused(Exception):
    """A failed call. Match on `reason`, which is stable, rather than on the message.

    `retry_after` is the suggested delay in seconds, or None if a retry would not help or the delay is unknown.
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
    """Search results. If `complete` is false, there may be more: search again with a larger `limit`."""

    def __init__(self, files: Iterable[pb.File], complete: bool):
        super().__init__(files)
        self.complete = complete


class Client:
    """A connection to a gateway and, after login, one user's session.

    `timeout_seconds` applies to every call except `put_file` and `get_file`, which have no deadline. Calls rejected with
    `OVERLOADED` had no effect and are retried for up to `timeout_seconds`.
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
        """Creates a user in gateway custody and logs in. Returns the recovery code; store it safely offline."""
        request = pb.RegisterRequest(name=name, password=password, invite=invite)
        made = self._call(self._stub.Register, request)
        self._token = made.session.token
        return str(made.recovery_code)

    def login(self, name: str, password: str) -> None:
        """Starts a session that lasts up to 12 hours."""
        answer = self._call(self._stub.Login, pb.LoginRequest(name=name, password=password))
        self._token = answer.session.token

    def logout(self) -> None:
        """Revokes the session on all gateways."""
        self._call(self._stub.Logout, pb.LogoutRequest())
        self._token = ""

    def change_password(self, old: str, new: str, keep_sessions: bool = False) -> None:
        """Changes the password and switches to a new session. Revokes the others unless `keep_sessions` is set."""
        request = pb.ChangePasswordRequest(
            old_password=old, new_password=new, keep_sessions=keep_sessions
        )
        self._token = self._call(self._stub.ChangePassword, request).session.token

    def put(self, path: str, content: bytes | str, **options: Any) -> pb.Written:
        """Writes a file of up to 4 MiB. `options` are further `PutRequest` fields, such as `parents`."""
        field = "text" if isinstance(content, str) else "data"
        request = pb.PutRequest(path=path, **{field: content}, **_with_moments(options))
        return self._call(self._stub.Put, request).file

    def get(self, path: str, **options: object) -> bytes | str:
        """Reads up to 4 MiB of a file. `options` are further `GetRequest` fields, such as `offset`.

        Returns bytes, or a string if `as_text=True` and the content is valid UTF-8.
        """
        answer = self._call(self._stub.Get, pb.GetRequest(path=path, **options))
        content: bytes | str = getattr(answer, answer.WhichOneof("content") or "data")
        return content

    def put_file(self, local: str, path: str, **options: Any) -> pb.Written:
        """Uploads a local file of any size. `options` are further `StartUploadRequest` fields, such as `parents`."""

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
        """Downloads a file of any size. `local` is created or replaced only when the download is complete."""
        # Use a unique name, so that a file left by an interrupted run cannot block this one.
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
        """Iterates over the entries of a directory, optionally as they were at the time `at`."""
        request = pb.FilesServiceListRequest(path=path, deleted=deleted, at=_moment(at))
        return self._pages(self._stub.List, request, "files")

    def versions(self, path: str) -> Iterator[pb.FileVersion]:
        """Iterates over the history of a path, newest first."""
        request = pb.FilesServiceListVersionsRequest(path=path)
        return self._pages(self._stub.ListVersions, request, "versions")

    def trash(self, path: str, replaced: bool = False) -> Iterator[pb.TrashItem]:
        """Iterates over what a purge of the trash would remove below a directory, newest first.

        `replaced` adds the replaced files that count as earlier versions of a current file.
        """
        request = pb.ListTrashRequest(path=path, replaced=replaced)
        return self._pages(self._stub.ListTrash, request, "items")

    def stat(self, path: str, with_sha256: bool = False) -> pb.File:
        """Returns the metadata of a path. `with_sha256` makes the gateway read the whole file to hash it."""
        request = pb.StatRequest(path=path, with_sha256=with_sha256)
        return self._call(self._stub.Stat, request).file

    def make_symlink(self, path: str, target: str) -> None:
        """Creates a symlink."""
        self._call(self._stub.MakeSymlink, pb.MakeSymlinkRequest(path=path, target=target))

    def make_directory(self, path: str, parents: bool = False, **options: Any) -> None:
        """Creates a directory. With `parents`, creates missing parents and succeeds if it exists.

        `options` are further `MakeDirectoryRequest` fields, such as `base`.
        """
        self._call(self._stub.MakeDirectory, pb.MakeDirectoryRequest(path=path, parents=parents, **options))

    def move(self, origin: str, to: str, **options: Any) -> pb.MoveResponse:
        """Moves or renames a file or directory, and returns who gains or loses access.

        `options` are further `MoveRequest` fields, such as `dry_run`.
        """
        return self._call(self._stub.Move, pb.MoveRequest(to=to, **{"from": origin}, **options))

    def copy(self, origin: str, to: str, recursive: bool = False, **options: Any) -> pb.CopyResponse:
        """Copies a file or, with `recursive`, a directory and its contents. Returns who gains access.

        `options` are further `CopyRequest` fields, such as `dry_run` and `base`.
        """
        request = pb.CopyRequest(to=to, recursive=recursive, **{"from": origin}, **options)
        return self._call(self._stub.Copy, request)

    def remove(self, path: str, recursive: bool = False) -> None:
        """Moves a file or, with `recursive`, a directory and its contents to the trash."""
        self._call(self._stub.Remove, pb.RemoveRequest(path=path, recursive=recursive))

    def restore(self, path: str, version: int = 0, **options: object) -> pb.File:
        """Restores a deleted item or an earlier version.

        `options` are further `RestoreRequest` fields, such as `to` and `revision`.
        """
        request = pb.RestoreRequest(path=path, version=version, **options)
        return self._call(self._stub.Restore, request).file

    def preview_restore(self, path: str, **options: Any) -> pb.RestoreResponse:
        """Returns the effects of `restore`, or with `at` those of `restore_directory`, without changing anything."""
        request = pb.RestoreRequest(path=path, dry_run=True, **_with_moments(options))
        return self._call(self._stub.Restore, request)

    def restore_directory(self, path: str, at: datetime.datetime) -> pb.RestoreResponse:
        """Rolls a directory back to the time `at`. `kept` in the result lists items that were not rolled back."""
        return self._call(self._stub.Restore, pb.RestoreRequest(path=path, at=_moment(at)))

    def find(self, path: str, glob: str, limit: int = _FOUND_MAX) -> Found:
        """Returns up to `limit` items below a directory whose names match `glob`."""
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
        """Grants a user or group the role `reader` (the default), `writer` or `admin`. Returns the access list.

        With `keep`, an omitted role or expiry stays unchanged.
        """
        role = role or ("unspecified" if keep else "reader")
        value = permissions.AccessRole.Value(f"ACCESS_ROLE_{role.upper()}")
        request = permissions.ShareRequest(path=path, user=user, role=value, until=_moment(until), keep=keep)
        return list(self._call(self._permissions.Share, request).access)

    def unshare(self, path: str, user: str) -> builtins.list[permissions.AccessGrant]:
        """Removes a user or group from the access list and returns the resulting list."""
        request = permissions.UnshareRequest(path=path, user=user)
        return list(self._call(self._permissions.Unshare, request).access)

    def restrict(self, path: str, restricted: bool = True) -> builtins.list[permissions.AccessGrant]:
        """Stops or resumes inheriting access from parent directories. Returns the access list."""
        request = permissions.RestrictRequest(path=path, restricted=restricted)
        return list(self._call(self._permissions.Restrict, request).access)

    def rotate_keys(self, path: str) -> permissions.RotateKeysResponse:
        """Rotates the keys at and below a path. This protects later writes only."""
        return self._call(self._permissions.RotateKeys, permissions.RotateKeysRequest(path=path))

    def access(self, path: str) -> builtins.list[permissions.AccessGrant]:
        """Returns who has access to a path, and through which grant."""
        request = permissions.GetAccessRequest(path=path)
        return list(self._call(self._permissions.GetAccess, request).access)

    def shared(self, user: str = "") -> Iterator[permissions.SharedItem]:
        """Iterates over the items shared with you, or the items you administer that `user` can access."""
        request = permissions.ListSharedRequest(user=user)
        return self._pages(self._permissions.ListShared, request, "items")

    def create_group(self, name: str, invite: str = "") -> str:
        """Creates a group with you as its admin and returns the path of its home."""
        request = permissions.CreateGroupRequest(name=name, invite=invite)
        return str(self._call(self._permissions.CreateGroup, request).home)

    def add_member(
        self, group: str, user: str, admin: bool = False
    ) -> builtins.list[permissions.GroupMember]:
        """Adds a user to a group and returns the member list."""
        request = permissions.AddMemberRequest(group=group, user=user, admin=admin)
        return list(self._call(self._permissions.AddMember, request).members)

    def remove_member(self, group: str, user: str) -> builtins.list[permissions.GroupMember]:
        """Removes a user from a group and returns the member list."""
        request = permissions.RemoveMemberRequest(group=group, user=user)
        return list(self._call(self._permissions.RemoveMember, request).members)

    def members(self, group: str) -> builtins.list[permissions.GroupMember]:
        """Returns the members of a group."""
        request = permissions.ListMembersRequest(group=group)
        return list(self._call(self._permissions.ListMembers, request).members)

    def groups(self) -> builtins.list[permissions.Group]:
        """Returns the groups that you belong to."""
        return list(self._call(self._permissions.ListGroups, permissions.ListGroupsRequest()).groups)

    def publish(self, path: str, about: str = "", **options: Any) -> str:
        """Publishes a copy of a file or directory, readable by every user and server. Returns its public path.

        `options` are `move`, `replace` and `clear_about`.
        """
        request = peers.PublishRequest(path=path, about=about, **options)
        return str(self._call(self._peers.Publish, request).path)

    def unpublish(self, path: str) -> None:
        """Removes an item from your public directory."""
        self._call(self._peers.Unpublish, peers.UnpublishRequest(path=path))

    def search(self, words: str = "") -> Iterator[peers.PublishedItem]:
        """Iterates over the published items whose path or description contains all the words."""
        return self._pages(self._peers.Search, peers.SearchRequest(words=words), "items")

    def send(self, to: str, text: str) -> int:
        """Sends a text to a user or group and returns the message number."""
        request = peers.SendMessageRequest(to=to, text=text)
        return int(self._call(self._peers.SendMessage, request).number)

    def send_file(self, to: str, path: str, recursive: bool = False) -> int:
        """Sends a copy of a stored file, or with `recursive` a directory, and returns the message number."""
        request = peers.SendMessageRequest(to=to, path=path, recursive=recursive)
        return int(self._call(self._peers.SendMessage, request).number)

    def messages(self, read_too: bool = False, sender: str = "") -> peers.ListMessagesResponse:
        """Returns unread messages and marks them as read. `read_too` includes messages that were already read.

        In the result, `unknown` counts hidden messages from unknown senders, and `more` is true if messages remain.
        `sender` selects the messages of one user, who may be in `unknown`.
        """
        request = peers.ListMessagesRequest(all=read_too, **{"from": sender})
        return self._call(self._peers.ListMessages, request)

    def online(self) -> Iterator[peers.Peer]:
        """Iterates over the online peers that are visible to you."""
        return self._pages(self._peers.ListPeers, peers.ListPeersRequest(), "peers")

    def quota(self) -> pb.GetQuotaResponse:
        """Returns your storage usage and quota."""
        return self._call(self._stub.GetQuota, pb.GetQuotaRequest())

    def history_size(self, path: str) -> pb.GetHistorySizeResponse:
        """Returns how much of the quota the previous versions and the trash at and below a path take."""
        return self._call(self._stub.GetHistorySize, pb.GetHistorySizeRequest(path=path))

    def purge(self, path: str, password: str, trash: bool = False, versions: bool = False) -> pb.PurgeResponse:
        """Schedules the permanent removal of a path's trash and previous versions, or of one of the two."""
        return self._call(self._stub.Purge, pb.PurgeRequest(path=path, password=password, trash=trash, versions=versions))

    def cancel_purge(self, path: str) -> None:
        """Cancels the pending purges at and below a path."""
        self._call(self._stub.CancelPurge, pb.CancelPurgeRequest(path=path))

    def set_retention_rule(self, path: str, password: str, rule: str) -> pb.SetRetentionRuleResponse:
        """Sets a directory's rule, such as `daily:1y,weekly:forever`. An empty rule removes it."""
        return self._call(self._stub.SetRetentionRule, pb.SetRetentionRuleRequest(path=path, password=password, rule=rule))

    def retention(self, group: str = "") -> pb.ListRetentionResponse:
        """Returns the retention rules and pending purges of your home, or of a group."""
        return self._call(self._stub.ListRetention, pb.ListRetentionRequest(group=group))

    def _metadata(self) -> builtins.list[tuple[str, str]]:
        return [("authorization", f"Bearer {self._token}")] if self._token else []

    def _pages(self, method: Callable[..., Any], request: Any, items: str) -> Iterator[Any]:
        """Yields the field `items` of every page."""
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
    """Runs `call`, retrying for up to `seconds` while it fails with `OVERLOADED`, which means that it had no effect.

    Other transient errors, such as `CLUSTER_UNAVAILABLE`, are raised because the call may already have taken effect.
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
    """Converts the datetime values in `options` to protobuf timestamps."""
    return {
        name: _moment(value) if isinstance(value, datetime.datetime) else value
        for name, value in options.items()
    }


def _moment(at: datetime.datetime | None) -> Timestamp | None:
    """Converts a datetime to a protobuf timestamp. A naive datetime is treated as local time."""
    if at is None:
        return None
    moment = Timestamp()
    moment.FromDatetime(at.astimezone(datetime.timezone.utc))
    return moment


def _refused(error: Any) -> Refused:
    """Converts a gRPC error, which is also a `grpc.Call`, to `Refused`."""
    status = rpc_status.from_call(error)
    reason, retry_after = "", None
    for detail in status.details if status else []:
        info, retry = ErrorInfo(), RetryInfo()
        if detail.Unpack(info) and info.domain == "coffer":
            reason = info.reason
        elif detail.Unpack(retry):
            retry_after = retry.retry_delay.ToTimedelta().total_seconds()
    return Refused(error.code(), reason, error.details(), retry_after)
