//! The RPC handlers of `FilesService`.

use std::sync::Arc;

use bytes::Bytes;
use coffer_client::{ClientError, PutOptions};
use coffer_model::object::Role;
use coffer_proto::v1::files_service_server::FilesService;
use coffer_proto::{CONTENT_BYTES_MAX, QUERIES_PER_READ, v1 as pb};
use coffer_service::grpc::pace::allow_pauses;
use coffer_service::grpc::status::{Reason, status};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use tonic::{Code, Request, Response, Status, Streaming};

use super::{
    Call, Fault, Files, LINK_TARGET_BYTES_MAX, PAUSE_MAX, PutParams, READ_AHEAD_BYTES,
    check_content_size, derive_write_id, download, make_parents, malformed, page_size, page_token,
    pieces_of, stream_fault, uploads,
};
use crate::convert::{
    entry, error_status, file, invalid, moment_of, remote_path, trash_item, verification_failures,
    version, written,
};
use crate::digest::{StreamingDigest, sha256_of};
use crate::find::{NameFilter, find};
use crate::placement::with_base_directory;
use crate::uploads::Owner;

#[tonic::async_trait]
impl FilesService for Files {
    async fn register(
        &self,
        request: Request<pb::RegisterRequest>,
    ) -> Result<Response<pb::RegisterResponse>, Status> {
        self.register_user(request).await.map(Response::new)
    }

    async fn login(
        &self,
        request: Request<pb::LoginRequest>,
    ) -> Result<Response<pb::LoginResponse>, Status> {
        self.log_in(request).await.map(Response::new)
    }

    async fn logout(
        &self,
        request: Request<pb::LogoutRequest>,
    ) -> Result<Response<pb::LogoutResponse>, Status> {
        self.log_out(request).await.map(Response::new)
    }

    async fn change_password(
        &self,
        request: Request<pb::ChangePasswordRequest>,
    ) -> Result<Response<pb::ChangePasswordResponse>, Status> {
        self.replace_password(request).await.map(Response::new)
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let pb::PutRequest { path: text, content, request_id, .. } = message;
        let path = remote_path(&text)?;
        let start = pb::StartUploadRequest {
            path: String::new(),
            size_hint: 0,
            mode: message.mode,
            if_version: message.if_version,
            if_etag: message.if_etag,
            modified_at: message.modified_at,
            parents: message.parents,
            base: message.base,
        };
        let PutParams { options, parents } = PutParams::of(&start)?;
        let session = with_base_directory(session, start.base.as_ref(), &path)?;
        let bytes = match content {
            Some(pb::put_request::Content::Data(bytes)) => bytes,
            Some(pb::put_request::Content::Text(text)) => Bytes::from(text),
            // A newer client may have sent an unknown kind of content. Treating it as empty would overwrite the file.
            None => {
                let text = "content is missing: set `data` or `text` (empty for an empty file)";
                return Err(invalid(Reason::ContentMissing, text));
            }
        };
        check_content_size(bytes.len())?;
        self.served.take(bytes.len());
        let write_id = derive_write_id(&request_id, &text, &bytes)?;
        let options = PutOptions { write_id, ..options };
        let put = async {
            if parents {
                make_parents(&session, &path).await?;
            }
            session.put_bytes(&bytes, &path, &options).await
        };
        match put.await {
            Ok(report) => {
                let file = Some(written(&report, sha256_of(&bytes)));
                Ok(Response::new(pb::PutResponse { file }))
            }
            Err(error) => {
                Err(self.put_error_status(&hash, &session, &path, options.if_version, &error).await)
            }
        }
    }

    async fn get(
        &self,
        request: Request<pb::GetRequest>,
    ) -> Result<Response<pb::GetResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let pb::GetRequest { path, version, offset, length, as_text, at, at_revision } = message;
        let at = moment_of(at, at_revision)?;
        let path = remote_path(&path)?;
        let content_max = u64::try_from(CONTENT_BYTES_MAX).unwrap_or(u64::MAX);
        if length > content_max {
            let text = "reads are limited to 4 MiB per call; request less, or use a stream";
            return Err(invalid(Reason::ContentTooLarge, text));
        }
        let version = Some(version).filter(|version| *version > 0);
        let session = self.as_of(&hash, session, at, version.is_some()).await?;
        let to = if length == 0 { u64::MAX } else { offset.saturating_add(length) };
        let reader = session.open_range(&path, version, offset, to).await;
        let mut reader = reader.map_err(|error| self.refused(&hash, &error))?;
        let (version, file_length) = (reader.version(), reader.length());
        if length == 0 && file_length.saturating_sub(offset) > content_max {
            let text = "the rest of the file exceeds 4 MiB; request a range, or use a stream";
            let details = [("file_length", file_length.to_string())];
            return Err(status(Code::OutOfRange, Reason::ContentTooLarge, text, &details));
        }
        let mut bytes = Vec::new();
        while let Some(piece) = reader.next().await.map_err(|error| self.refused(&hash, &error))? {
            bytes.extend_from_slice(&piece);
        }
        self.served.add_sent(bytes.len());
        use pb::get_response::Content;
        let content = match String::from_utf8(bytes) {
            Ok(text) if as_text => Content::Text(text),
            Ok(text) => Content::Data(text.into_bytes().into()),
            Err(error) => Content::Data(error.into_bytes().into()),
        };
        Ok(Response::new(pb::GetResponse { content: Some(content), version, file_length }))
    }

    async fn start_upload(
        &self,
        request: Request<pb::StartUploadRequest>,
    ) -> Result<Response<pb::StartUploadResponse>, Status> {
        let call = self.admit(request).await?;
        let path = remote_path(&call.message.path)?;
        let PutParams { options, parents } = PutParams::of(&call.message)?;
        let owner = Owner { session: call.hash, user: call.session.principal() };
        let session = with_base_directory(call.session, call.message.base.as_ref(), &path)?;
        let name = path.names().last().map(|name| name.as_str().to_owned()).unwrap_or_default();
        let put = |pieces| async move {
            if parents {
                make_parents(&session, &path).await?;
            }
            session.put_pieces(pieces, &path, &options).await
        };
        let upload_id = self.uploads.start(owner, name, put)?;
        let idle = i64::try_from(uploads::IDLE_MAX.as_secs()).unwrap_or_default();
        let idle_timeout = Some(prost_types::Duration { seconds: idle, nanos: 0 });
        Ok(Response::new(pb::StartUploadResponse { upload_id, idle_timeout }))
    }

    async fn write_upload(
        &self,
        request: Request<pb::WriteUploadRequest>,
    ) -> Result<Response<pb::WriteUploadResponse>, Status> {
        let call = self.admit(request).await?;
        let pb::WriteUploadRequest { upload_id, offset, data } = call.message;
        check_content_size(data.len())?;
        self.served.take(data.len());
        let next_offset = self.uploads.write(&call.hash, &upload_id, offset, data).await?;
        Ok(Response::new(pb::WriteUploadResponse { next_offset }))
    }

    async fn finish_upload(
        &self,
        request: Request<pb::FinishUploadRequest>,
    ) -> Result<Response<pb::FinishUploadResponse>, Status> {
        let call = self.admit(request).await?;
        let pb::FinishUploadRequest { upload_id, length } = call.message;
        let (report, sha256) = self.uploads.finish(&call.hash, &upload_id, length).await?;
        let file = Some(written(&report, sha256));
        Ok(Response::new(pb::FinishUploadResponse { file }))
    }

    async fn abort_upload(
        &self,
        request: Request<pb::AbortUploadRequest>,
    ) -> Result<Response<pb::AbortUploadResponse>, Status> {
        let call = self.admit(request).await?;
        self.uploads.abort(&call.hash, &call.message.upload_id)?;
        Ok(Response::new(pb::AbortUploadResponse {}))
    }

    async fn put_stream(
        &self,
        request: Request<Streaming<pb::PutStreamRequest>>,
    ) -> Result<Response<pb::PutStreamResponse>, Status> {
        use pb::put_stream_request::Part;
        allow_pauses(&request, PAUSE_MAX);
        let Call { hash, session, permit: _permit, message: mut parts } =
            self.admit_stream(request).await?;
        let first = parts.message().await.map_err(stream_fault)?;
        let start = match first.and_then(|first| first.part) {
            Some(Part::Start(start)) => start,
            _ => return Err(malformed("the first message must describe the file")),
        };
        let path = remote_path(&start.path)?;
        let PutParams { options, parents } = PutParams::of(&start)?;
        let session = with_base_directory(session, start.base.as_ref(), &path)?;
        let (fault, digest) = (Fault::default(), StreamingDigest::default());
        let pieces = digest.of(pieces_of(parts, &fault, &self.served));
        let put = async {
            if parents {
                make_parents(&session, &path).await?;
            }
            session.put_pieces(pieces, &path, &options).await
        };
        let error = match put.await {
            Ok(report) => {
                let file = Some(written(&report, digest.current_digest()));
                return Ok(Response::new(pb::PutStreamResponse { file }));
            }
            Err(error) => error,
        };
        let fault = fault.lock().take();
        match fault {
            Some(fault) => Err(fault),
            None => {
                Err(self.put_error_status(&hash, &session, &path, options.if_version, &error).await)
            }
        }
    }

    type GetStreamStream = BoxStream<'static, Result<pb::GetStreamResponse, Status>>;

    async fn get_stream(
        &self,
        request: Request<pb::GetStreamRequest>,
    ) -> Result<Response<Self::GetStreamStream>, Status> {
        use pb::get_stream_response::Part;
        let Call { hash, session, permit, message } = self.admit_stream(request).await?;
        let pb::GetStreamRequest { path, version, offset, length, at, at_revision } = message;
        let at = moment_of(at, at_revision)?;
        let path = remote_path(&path)?;
        let version = Some(version).filter(|version| *version > 0);
        let session = self.as_of(&hash, session, at, version.is_some()).await?;
        let to = if length == 0 { u64::MAX } else { offset.saturating_add(length) };
        let reader = session.open_range(&path, version, offset, to).await;
        let reader = reader.map_err(|error| self.refused(&hash, &error))?;
        let start = pb::GetStreamStart { version: reader.version(), file_length: reader.length() };
        let first = Ok(pb::GetStreamResponse { part: Some(Part::Start(start)) });
        let served = Arc::clone(&self.served);
        let rest = download::messages((reader.with_read_ahead(READ_AHEAD_BYTES), session), permit);
        let rest = rest.map_ok(move |bytes| {
            served.add_sent(bytes.len());
            pb::GetStreamResponse { part: Some(Part::Data(bytes)) }
        });
        Ok(Response::new(stream::once(async { first }).chain(rest).boxed()))
    }

    async fn list(
        &self,
        request: Request<pb::FilesServiceListRequest>,
    ) -> Result<Response<pb::FilesServiceListResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let path = remote_path(&message.path)?;
        let (size, token) = (page_size(message.page_size), page_token(&message.page_token));
        if path.home().is_none() && token.is_some() {
            // All homes fit on one page, so no token is valid here.
            return Err(error_status(&ClientError::WrongPageToken));
        }
        let session = self
            .as_of(
                &hash,
                session.tolerant(),
                moment_of(message.at, message.at_revision)?,
                message.deleted,
            )
            .await?;
        let page = session.list_page(&path, message.deleted, size, token).await;
        let page = page.map_err(|error| self.refused(&hash, &error))?;
        let files = page.items.into_iter().map(|item| entry(&path, item));
        Ok(Response::new(pb::FilesServiceListResponse {
            files: files.collect::<Result<_, _>>()?,
            next_page_token: page.next.unwrap_or_default(),
            verification_failures: verification_failures(&session),
        }))
    }

    async fn stat(
        &self,
        request: Request<pb::StatRequest>,
    ) -> Result<Response<pb::StatResponse>, Status> {
        let with_sha256 = request.get_ref().with_sha256;
        let call = match with_sha256 {
            // Hashing reads the whole file, so it counts as a stream.
            true => self.admit_stream(request).await?,
            false => self.admit(request).await?,
        };
        let Call { hash, session, permit: _permit, message } = call;
        let path = remote_path(&message.path)?;
        let at = moment_of(message.at, message.at_revision)?;
        let session = self.as_of(&hash, session, at, false).await?;
        let to_status = |error: ClientError| self.refused(&hash, &error);
        let mut file = file(&path, session.stat(&path).await.map_err(to_status)?);
        if with_sha256 && file.kind() == pb::FileKind::File {
            // A point-in-time session sees exactly one version, and does not accept a version number.
            let version = Some(file.version).filter(|_| at.is_none());
            let reader =
                session.open_range(&path, version, 0, u64::MAX).await.map_err(to_status)?;
            let mut reader = reader.with_read_ahead(READ_AHEAD_BYTES).with_download_of(None);
            let digest = StreamingDigest::default();
            while let Some(piece) = reader.next().await.map_err(to_status)? {
                digest.take(&piece);
            }
            file.sha256 = digest.current_digest();
        }
        let (role, restricted) = match message.with_access {
            true => session.role_at(&path).await.map_err(to_status)?,
            false => (None, false),
        };
        let role = role.filter(|_| at.is_none());
        Ok(Response::new(pb::StatResponse {
            file: Some(file),
            can_write: role >= Some(Role::Writer),
            can_share: role == Some(Role::Admin),
            restricted,
        }))
    }

    async fn make_directory(
        &self,
        request: Request<pb::MakeDirectoryRequest>,
    ) -> Result<Response<pb::MakeDirectoryResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let path = remote_path(&message.path)?;
        let session = with_base_directory(session, message.base.as_ref(), &path)?;
        let result = session.mkdir(&path, message.parents).await;
        result.map_err(|error| self.refused(&hash, &error))?;
        Ok(Response::new(pb::MakeDirectoryResponse {}))
    }

    async fn make_symlink(
        &self,
        request: Request<pb::MakeSymlinkRequest>,
    ) -> Result<Response<pb::MakeSymlinkResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let (path, target) = (remote_path(&message.path)?, message.target.as_bytes());
        if target.is_empty() || target.len() > LINK_TARGET_BYTES_MAX || target.contains(&0) {
            let text = "a symlink target must be 1 to 4,095 bytes and contain no NUL byte";
            return Err(invalid(Reason::ArgumentInvalid, text));
        }
        let session = with_base_directory(session, message.base.as_ref(), &path)?;
        let result = session.symlink(&path, target).await;
        result.map_err(|error| self.refused(&hash, &error))?;
        Ok(Response::new(pb::MakeSymlinkResponse {}))
    }

    async fn r#move(
        &self,
        request: Request<pb::MoveRequest>,
    ) -> Result<Response<pb::MoveResponse>, Status> {
        self.move_item(request).await.map(Response::new)
    }

    async fn copy(
        &self,
        request: Request<pb::CopyRequest>,
    ) -> Result<Response<pb::CopyResponse>, Status> {
        self.copy_item(request).await.map(Response::new)
    }

    async fn remove(
        &self,
        request: Request<pb::RemoveRequest>,
    ) -> Result<Response<pb::RemoveResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let path = remote_path(&message.path)?;
        let removed = match &message.if_etag {
            Some(etag) => session.remove_if(&path, message.recursive, etag).await,
            None => session.remove(&path, message.recursive).await,
        };
        removed.map_err(|error| match error {
            ClientError::IsADirectory { .. } => {
                let text = "the path is a directory; set `recursive` to remove it and its contents";
                status(Code::FailedPrecondition, Reason::IsADirectory, text, &[])
            }
            error => self.refused(&hash, &error),
        })?;
        Ok(Response::new(pb::RemoveResponse {}))
    }

    async fn restore(
        &self,
        request: Request<pb::RestoreRequest>,
    ) -> Result<Response<pb::RestoreResponse>, Status> {
        self.restore_item(request).await.map(Response::new)
    }

    async fn list_trash(
        &self,
        request: Request<pb::ListTrashRequest>,
    ) -> Result<Response<pb::ListTrashResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let path = remote_path(&message.path)?;
        let (size, token) = (page_size(message.page_size), page_token(&message.page_token));
        let page = session.trash_page(&path, message.replaced, size, token).await;
        let page = page.map_err(|error| self.refused(&hash, &error))?;
        let names =
            self.names(&hash, &session, page.items.iter().map(|item| item.by).collect()).await?;
        let (session, names) = (&session, &names);
        // Check whether the path is occupied with a `stat`, because the cluster's `replaced` flag cannot be verified.
        let items = stream::iter(page.items).map(|item| async move {
            let replaced = match session.stat(&item.path).await {
                Ok(_) => true,
                Err(error) if error.is_verification_failure() || error.is_temporary() => {
                    return Err(error);
                }
                Err(_) => false,
            };
            Ok(trash_item(item, replaced, names))
        });
        let items = items.buffered(QUERIES_PER_READ).try_collect().await;
        Ok(Response::new(pb::ListTrashResponse {
            items: items.map_err(|error| self.refused(&hash, &error))?,
            next_page_token: page.next.unwrap_or_default(),
        }))
    }

    async fn list_versions(
        &self,
        request: Request<pb::FilesServiceListVersionsRequest>,
    ) -> Result<Response<pb::FilesServiceListVersionsResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let path = remote_path(&message.path)?;
        let (size, token) = (page_size(message.page_size), page_token(&message.page_token));
        let page = session.versions_page(&path, size, token).await;
        let page = page.map_err(|error| self.refused(&hash, &error))?;
        let users = page.items.iter().flat_map(|it| [Some(it.author), it.gone.map(|gone| gone.by)]);
        let names = self.names(&hash, &session, users.flatten().collect()).await?;
        Ok(Response::new(pb::FilesServiceListVersionsResponse {
            versions: page.items.iter().map(|info| version(info, &names)).collect(),
            next_page_token: page.next.unwrap_or_default(),
        }))
    }

    async fn find(
        &self,
        request: Request<pb::FindRequest>,
    ) -> Result<Response<pb::FindResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let session =
            self.as_of(&hash, session, moment_of(message.at, message.at_revision)?, false).await?;
        let path = remote_path(&message.path)?;
        let filter = NameFilter::parse(message.matching, message.ignore_case)?;
        let limit = usize::try_from(page_size(message.limit)).unwrap_or_default();
        let token = page_token(&message.page_token);
        let (files, next) = find(&session, &path, &filter, limit, token).await?;
        let complete = next.is_none();
        let next_page_token = next.unwrap_or_default();
        Ok(Response::new(pb::FindResponse { files, complete, next_page_token }))
    }

    async fn get_quota(
        &self,
        request: Request<pb::GetQuotaRequest>,
    ) -> Result<Response<pb::GetQuotaResponse>, Status> {
        let Call { hash, session, permit: _permit, .. } = self.admit(request).await?;
        // Usage is not signed by the cluster, so it is only advisory.
        let usage = session.usage().await.map_err(|error| self.refused(&hash, &error))?;
        let (used_bytes, limit_bytes) = (usage.used_bytes, usage.quota_bytes);
        Ok(Response::new(pb::GetQuotaResponse { used_bytes, limit_bytes }))
    }

    async fn get_history_size(
        &self,
        request: Request<pb::GetHistorySizeRequest>,
    ) -> Result<Response<pb::GetHistorySizeResponse>, Status> {
        self.measure_history(request).await.map(Response::new)
    }

    async fn purge(
        &self,
        request: Request<pb::PurgeRequest>,
    ) -> Result<Response<pb::PurgeResponse>, Status> {
        self.request_purge(request).await.map(Response::new)
    }

    async fn cancel_purge(
        &self,
        request: Request<pb::CancelPurgeRequest>,
    ) -> Result<Response<pb::CancelPurgeResponse>, Status> {
        self.cancel_purges(request).await.map(Response::new)
    }

    async fn set_retention_rule(
        &self,
        request: Request<pb::SetRetentionRuleRequest>,
    ) -> Result<Response<pb::SetRetentionRuleResponse>, Status> {
        self.set_rule(request).await.map(Response::new)
    }

    async fn list_retention(
        &self,
        request: Request<pb::ListRetentionRequest>,
    ) -> Result<Response<pb::ListRetentionResponse>, Status> {
        self.retention(request).await.map(Response::new)
    }
}
