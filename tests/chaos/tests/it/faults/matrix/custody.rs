//! The files API workload, for a user in gateway custody.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use coffer_history::entries::Act;
use coffer_proto::MESSAGE_BYTES_MAX;
use coffer_proto::v1::files_service_client::FilesServiceClient;
use coffer_proto::v1::get_response::Content;
use coffer_proto::v1::{self as pb, get_stream_response, put_request, put_stream_request};
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::status::is_retryable;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use super::content::{Size, piece, value_of};
use super::ledger::{ClientRoute, FailureCause, Ledger, Recorder, Task};

/// Maximum attempts of a put with one request ID.
const PUTS_MAX: usize = 4;
const STREAMED_BYTES: usize = 1 << 20;
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Offset and length of the range read.
const RANGE: (usize, usize) = (70_000, 9000);

/// Registers the user, and returns a session token.
pub(crate) async fn register(channel: Channel) -> Result<String> {
    let request = pb::RegisterRequest {
        name: "bob".to_owned(),
        password: "a password of five words".to_owned(),
        invite: String::new(),
    };
    let response = FilesServiceClient::new(channel).register(request).await?.into_inner();
    Ok(response.session.context("a session is begun")?.token)
}

pub(crate) struct FilesApiClient {
    channel: Channel,
    token: String,
    recorder: Recorder,
}

/// The history key for a path.
fn entry(path: &str) -> String {
    format!("bob:{path}")
}

impl FilesApiClient {
    pub(crate) fn new(
        channel: Channel,
        token: String,
        client: usize,
        ledger: &Arc<Ledger>,
    ) -> Self {
        Self { channel, token, recorder: Recorder { client, ledger: Arc::clone(ledger) } }
    }

    /// Runs tasks until the run is over.
    pub(crate) async fn run(self) {
        while !self.recorder.ledger.is_over.load(Ordering::Relaxed) {
            match self.recorder.ledger.take(ClientRoute::Files) {
                Some(task @ Task::Files(size)) => {
                    if self.file_lifecycle(size).await.is_some() {
                        self.recorder.ledger.done.fetch_add(1, Ordering::Relaxed);
                    }
                    self.recorder.ledger.ended(task);
                }
                _ => tokio::time::sleep(IDLE_POLL_INTERVAL).await,
            }
        }
    }

    fn files(&self) -> FilesServiceClient<Channel> {
        FilesServiceClient::new(self.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        let value: MetadataValue<_> = format!("Bearer {}", self.token).parse().expect("plain text");
        request.metadata_mut().insert("authorization", value);
        request
    }

    fn record_result<T>(&self, began: u64, result: Result<T, Status>) -> Option<(u64, T)> {
        self.recorder.record_result(began, result, FailureCause::Files)
    }

    fn now(&self) -> u64 {
        self.recorder.ledger.now()
    }

    fn record_write<T>(
        &self,
        path: &str,
        value: u64,
        began: u64,
        result: Result<T, Status>,
    ) -> Option<T> {
        let (ended, result) = self.record_result(began, result).unzip();
        self.recorder.note(&entry(path), began, ended, Act::Write(value));
        result
    }

    /// One file's lifecycle: put, read, copy, move, find, remove and restore.
    async fn file_lifecycle(&self, size: Size) -> Option<()> {
        let value = self.recorder.ledger.value(size);
        let folder = format!("/bob/{value}");
        let (began, request) = (
            self.now(),
            pb::MakeDirectoryRequest { path: folder.clone(), parents: true, base: None },
        );
        let response = self.files().make_directory(self.request(request)).await;
        self.record_result(began, response)?;
        let [first, copied, moved] =
            ["first", "copied", "moved"].map(|it| format!("{folder}/{it}"));
        match size {
            Size::Large => self.put_stream(&first, value).await?,
            _ => self.put(&first, value).await?,
        }
        self.read_and_record(&first).await?;
        self.range(&first, value).await?;
        self.versions(&first).await?;

        let (from, to, began) = (first.clone(), copied.clone(), self.now());
        let request = pb::CopyRequest { from, to, recursive: false, ..pb::CopyRequest::default() };
        let copy = self.files().copy(self.request(request)).await;
        self.record_write(&copied, value, began, copy)?;

        let (from, to, began) = (first.clone(), moved.clone(), self.now());
        let renamed = self
            .files()
            .r#move(self.request(pb::MoveRequest { from, to, ..pb::MoveRequest::default() }))
            .await;
        let ended = self.record_result(began, renamed).map(|it| it.0);
        let existed = ended.map(|_| true);
        self.recorder.note(&entry(&first), began, ended, Act::Remove { existed });
        self.recorder.note(&entry(&moved), began, ended, Act::Write(value));
        ended?;
        self.find(&folder, &[&copied, &moved]).await?;

        let began = self.now();
        let request = pb::RemoveRequest {
            path: copied.clone(),
            recursive: false,
            ..pb::RemoveRequest::default()
        };
        let removed = self.files().remove(self.request(request)).await;
        let ended = self.record_result(began, removed).map(|it| it.0);
        let existed = ended.map(|_| true);
        self.recorder.note(&entry(&copied), began, ended, Act::Remove { existed });
        ended?;
        let (began, request) = (
            self.now(),
            pb::RestoreRequest {
                path: copied.clone(),
                version: 0,
                ..pb::RestoreRequest::default()
            },
        );
        let restored = self.files().restore(self.request(request)).await;
        self.record_write(&copied, value, began, restored)?;
        let began = self.now();
        let quota = self.files().get_quota(self.request(pb::GetQuotaRequest {})).await;
        self.record_result(began, quota)?;
        for path in [&copied, &moved] {
            self.recorder.ledger.keep(&entry(path), value);
        }
        Some(())
    }

    /// Retries a put with one request ID until it succeeds, then repeats it, which must not create a second version.
    async fn put(&self, path: &str, value: u64) -> Option<()> {
        let request = pb::PutRequest {
            path: path.to_owned(),
            content: Some(put_request::Content::Data(piece(value).into())),
            request_id: format!("put-{value}"),
            ..Default::default()
        };
        let (began, mut versions) = (self.now(), Vec::new());
        for attempt in 1..=PUTS_MAX {
            let put = self.files().put(self.request(request.clone())).await;
            match put {
                Err(failure) if is_retryable(&failure) && attempt < PUTS_MAX => {
                    self.record_result::<()>(began, Err(failure));
                }
                put => {
                    let file = self.record_write(path, value, began, put)?.into_inner().file;
                    versions.extend(file.map(|it| it.version));
                }
            }
            if versions.len() == 2 {
                break;
            }
        }
        if versions.iter().any(|version| *version != 1) {
            self.recorder
                .ledger
                .record_violation(format!("one put of {path} became versions {versions:?}"));
        }
        Some(())
    }

    async fn put_stream(&self, path: &str, value: u64) -> Option<()> {
        let start = pb::StartUploadRequest { path: path.to_owned(), ..Default::default() };
        let bytes = Bytes::from(piece(value));
        let pieces: Vec<Bytes> = (0..bytes.len())
            .step_by(STREAMED_BYTES)
            .map(|at| bytes.slice(at..bytes.len().min(at + STREAMED_BYTES)))
            .collect();
        let parts = std::iter::once(put_stream_request::Part::Start(start))
            .chain(pieces.into_iter().map(put_stream_request::Part::Data))
            .map(|part| pb::PutStreamRequest { part: Some(part) });
        let (began, parts) = (self.now(), futures_util::stream::iter(parts.collect::<Vec<_>>()));
        let put = self.files().put_stream(self.request(parts)).await;
        self.record_write(path, value, began, put).map(drop)
    }

    /// Reads a file, and records its value.
    async fn read_and_record(&self, path: &str) -> Option<()> {
        let began = self.now();
        let (ended, bytes) = self.record_result(began, self.read(path).await)?;
        let value = value_of(&bytes).unwrap_or(0);
        let observed = if bytes == piece(value) { Act::Read(Some(value)) } else { Act::WrongBytes };
        self.recorder.note(&entry(path), began, Some(ended), observed);
        Some(())
    }

    async fn read(&self, path: &str) -> Result<Vec<u8>, Status> {
        let request = pb::GetStreamRequest { path: path.to_owned(), ..Default::default() };
        let mut stream = self.files().get_stream(self.request(request)).await?.into_inner();
        let mut bytes = Vec::new();
        while let Some(message) = stream.message().await? {
            if let Some(get_stream_response::Part::Data(piece)) = message.part {
                bytes.extend_from_slice(&piece);
            }
        }
        Ok(bytes)
    }

    async fn range(&self, path: &str, value: u64) -> Option<()> {
        let (from, count) = RANGE;
        let request = pb::GetRequest {
            path: path.to_owned(),
            offset: from as u64,
            length: count as u64,
            ..Default::default()
        };
        let began = self.now();
        let got = self.files().get(self.request(request)).await;
        let (_, got) = self.record_result(began, got)?;
        let is_right = matches!(got.into_inner().content, Some(Content::Data(bytes))
            if bytes == piece(value)[from..from + count]);
        if !is_right {
            self.recorder.ledger.record_violation(format!("a part of {path} has other bytes"));
        }
        Some(())
    }

    async fn versions(&self, path: &str) -> Option<()> {
        let request =
            pb::FilesServiceListVersionsRequest { path: path.to_owned(), ..Default::default() };
        let began = self.now();
        let listed = self.files().list_versions(self.request(request)).await;
        let (_, listed) = self.record_result(began, listed)?;
        let numbers: Vec<u64> = listed.into_inner().versions.iter().map(|it| it.version).collect();
        if numbers != [1] {
            self.recorder.ledger.record_violation(format!("{path} has the versions {numbers:?}"));
        }
        Some(())
    }

    /// Lists and searches a directory; both must return `expected`.
    async fn find(&self, folder: &str, expected: &[&str]) -> Option<()> {
        let (began, path) = (self.now(), folder.to_owned());
        let list = pb::FilesServiceListRequest { path: path.clone(), ..Default::default() };
        let listed = self.files().list(self.request(list)).await;
        let (_, listed) = self.record_result(began, listed)?;
        let matching = Some(pb::find_request::Matching::Glob("*ed".to_owned()));
        let request = pb::FindRequest { path, matching, limit: 0, ..pb::FindRequest::default() };
        let found = self.files().find(self.request(request)).await;
        let (_, found) = self.record_result(began, found)?;
        for files in [listed.into_inner().files, found.into_inner().files] {
            let mut paths: Vec<String> = files.into_iter().map(|file| file.path).collect();
            paths.sort();
            if paths != expected {
                self.recorder.ledger.record_violation(format!("{folder} has {paths:?}"));
            }
        }
        Some(())
    }

    /// Reads every file that is no longer modified, and fails on any error.
    pub(crate) async fn read_all(&self) -> Result<()> {
        for kept in self.recorder.ledger.kept() {
            let Some(path) = kept.strip_prefix("bob:") else { continue };
            self.read_and_record(path).await.with_context(|| format!("{path} cannot be read"))?;
        }
        Ok(())
    }
}
