//! `TransferService`, and the content behind download links.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use coffer_client::{ClientError, Moment, Session};
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::Kind;
use coffer_proto::v1 as pb;
use coffer_proto::v1::transfer::State;
use coffer_proto::v1::transfer_service_server::TransferService;
use coffer_service::grpc::status::{Reason, status};
use coffer_service::observe::audit::note;
use futures_util::stream::{self, BoxStream, StreamExt};
use tonic::{Code, Request, Response, Status};

use crate::convert::{invalid, moment_of, remote_path};
use crate::links::{Link, Target};
use crate::uploads::Owner;
use crate::{Call, Files, READ_AHEAD_BYTES, archive, download};

const PATHS_MAX: usize = 10_000;

/// The byte stream of a download. An error means that the content is incomplete.
pub type Content = BoxStream<'static, Result<Bytes, Status>>;

/// A resolved download link.
pub struct Download {
    /// The file name to save under.
    pub name: String,
    /// Whether the browser should display the file, if that is safe.
    pub is_inline: bool,
    /// The length and the etag of a file; none for an archive.
    pub file: Option<(u64, String)>,
    link: Arc<Link>,
    session: Session,
}

/// Marks the transfer as cancelled if its stream is dropped early.
struct TransferGuard(Arc<Link>);

impl Drop for TransferGuard {
    fn drop(&mut self) {
        self.0.end(State::Cancelled);
    }
}

fn name_of(path: &RemotePath) -> String {
    let name = path.names().last().map(|name| name.as_str().to_owned());
    name.or_else(|| path.home().map(ToString::to_string)).unwrap_or_default()
}

fn archive_name(paths: &[RemotePath]) -> String {
    let named = match paths {
        [first, _, ..] => first.split().map(|(parent, _)| parent),
        _ => paths.first().cloned(),
    };
    format!("{}.zip", named.map_or_else(|| "files".to_owned(), |path| name_of(&path)))
}

impl Files {
    /// Finds the link with this secret.
    pub async fn download(&self, request: &Request<()>, secret: &str) -> Result<Download, Status> {
        let text = "this link has expired; start the download again";
        let unknown = || status(Code::NotFound, Reason::LinkUnknown, text, &[]);
        let link = self.links.find(secret).ok_or_else(unknown)?;
        let session = self.sessions.touch(&link.owner.session).await.ok_or_else(unknown)?;
        note(request, |subject| {
            subject.session = Some(link.owner.session.as_hash().to_string());
            subject.principal = Some(session.principal().to_string());
        });
        let file = match &link.target {
            Target::File(_, stat) => Some((stat.length, stat.etag.clone().unwrap_or_default())),
            Target::Archive(_) => None,
        };
        Ok(Download { name: link.transfer().name, is_inline: link.is_inline, file, link, session })
    }

    /// Starts to send a download, or a range of a file.
    pub async fn send(
        &self,
        download: Download,
        range: Option<Range<u64>>,
    ) -> Result<Content, Status> {
        let Download { link, session, .. } = download;
        let (before, offset) = (session.ways(), range.as_ref().map_or(0, |range| range.start));
        let content =
            self.open(&link, &session, range).await.inspect_err(|error| link.fail(error))?;
        link.advance(offset, &before, &before);
        let state = (content, offset, TransferGuard(link), session, Arc::clone(&self.served));
        let counted = stream::try_unfold(
            state,
            move |(mut content, offset, guard, session, served)| async move {
                let link = &guard.0;
                let next = tokio::select! {
                    biased;
                    () = link.cancel.cancelled() => {
                        return Err(status(Code::Cancelled, Reason::TransferCancelled, "the download was cancelled", &[]));
                    }
                    next = content.next() => next,
                };
                let Some(bytes) = next.transpose().inspect_err(|error| link.fail(error))? else {
                    link.end(State::Done);
                    return Ok(None);
                };
                let offset = offset + bytes.len() as u64;
                served.add_sent(bytes.len());
                link.advance(offset, &before, &session.ways());
                Ok(Some((bytes, (content, offset, guard, session, served))))
            },
        );
        Ok(counted.boxed())
    }

    async fn open(
        &self,
        link: &Link,
        session: &Session,
        range: Option<Range<u64>>,
    ) -> Result<Content, Status> {
        let to_status = |error| self.refused(&link.owner.session, &error);
        let permit = self.limits.streams.try_acquire(link.owner.user)?;
        let session = match link.revision {
            Some(revision) => session.as_of(Moment::Revision(revision)).await.map_err(to_status)?,
            None => session.clone(),
        };
        let (path, stat) = match &link.target {
            Target::File(path, stat) => (path, stat),
            Target::Archive(paths) => {
                let permits = (permit, self.limits.archives.try_acquire(link.owner.user)?);
                session.stat(&paths[0]).await.map_err(to_status)?;
                return Ok(download::messages(archive::start(session, paths.clone()), permits));
            }
        };
        let reader = match range {
            Some(range) => session.open_range(path, None, range.start, range.end).await,
            None => session.open(path, None).await,
        };
        let reader = reader.map_err(to_status)?.with_read_ahead(READ_AHEAD_BYTES);
        // Etags are never reused, so a match now means that the file was unchanged when opened.
        if link.revision.is_none() && session.stat(path).await.map_err(to_status)?.etag != stat.etag
        {
            return Err(to_status(ClientError::Conflict { what: String::new() }));
        }
        Ok(download::messages((reader, session), permit))
    }
}

#[tonic::async_trait]
impl TransferService for Files {
    async fn create_download(
        &self,
        request: Request<pb::CreateDownloadRequest>,
    ) -> Result<Response<pb::CreateDownloadResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        if !self.serves_links {
            let text = "this gateway serves no links; set `console = true`, or use `GetStream`";
            return Err(status(Code::FailedPrecondition, Reason::ConsoleDisabled, text, &[]));
        }
        let paths = message.paths.iter().take(PATHS_MAX + 1).map(|path| remote_path(path));
        let paths = paths.collect::<Result<Vec<_>, _>>()?;
        let names: BTreeSet<String> = paths.iter().map(name_of).collect();
        if !(1..=PATHS_MAX).contains(&paths.len())
            || names.len() < paths.len()
            || names.contains("")
        {
            return Err(invalid(
                Reason::ArgumentInvalid,
                "`paths` must be 1 to 10,000 items with different names",
            ));
        }
        let name = Some(&message.name).filter(|name| !name.is_empty());
        let name = name.map(|name| FileName::from_bytes(name.as_bytes())).transpose();
        let name = name.map_err(|why| invalid(Reason::PathInvalid, &why.to_string()))?;
        let (owner, to_status) = (Owner { session: hash, user: session.principal() }, |error| {
            self.refused(&hash, &error)
        });
        let session =
            self.as_of(&hash, session, moment_of(message.at, message.at_revision)?, false).await?;
        let session = session.snapshot(&paths[0]).await.map_err(to_status)?;
        let stat = session.stat(&paths[0]).await.map_err(to_status)?;
        let (default_name, target) = match (&paths[..], stat.kind) {
            ([path], Kind::File) => (name_of(path), Target::File(path.clone(), stat)),
            ([_], Kind::Directory) | ([_, _, ..], _) => {
                (archive_name(&paths), Target::Archive(paths))
            }
            _ => return Err(to_status(ClientError::NotAFile { what: String::new() })),
        };
        let name = name.map_or(default_name, |name| name.as_str().to_owned());
        let link = Link::new(owner, session.revision(), target, name, message.inline)?;
        let transfer = Some(link.transfer());
        let url = format!("/content/{}", self.links.insert(link)?);
        Ok(Response::new(pb::CreateDownloadResponse { url, transfer }))
    }

    async fn list_transfers(
        &self,
        request: Request<pb::ListTransfersRequest>,
    ) -> Result<Response<pb::ListTransfersResponse>, Status> {
        let call = self.admit(request).await?;
        let transfers =
            [self.uploads.transfers_of(&call.hash), self.links.transfers_of(&call.hash)].concat();
        Ok(Response::new(pb::ListTransfersResponse { transfers }))
    }

    async fn cancel_transfer(
        &self,
        request: Request<pb::CancelTransferRequest>,
    ) -> Result<Response<pb::CancelTransferResponse>, Status> {
        let Call { hash, permit: _permit, message, .. } = self.admit(request).await?;
        let revoked = self
            .links
            .revoke(|link| link.owner.session == hash && link.transfer().id == message.id);
        if revoked == 0 && self.uploads.abort(&hash, &message.id).is_err() {
            return Err(status(
                Code::NotFound,
                Reason::TransferUnknown,
                "this session has no such transfer",
                &[],
            ));
        }
        Ok(Response::new(pb::CancelTransferResponse {}))
    }
}
