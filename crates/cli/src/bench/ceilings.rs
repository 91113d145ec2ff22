//! Hardware limits (ceilings), measured in the same run as the workloads: cipher, hash, disk, name decryption, and gRPC
//! over TLS to a no-op loopback server.

use std::fs::File;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::thread::{available_parallelism, scope};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use coffer_crypto::chunk::{ChunkContext, seal_chunk};
use coffer_crypto::keys::DirectorySecret;
use coffer_crypto::names::NameContext;
use coffer_crypto::plaintext::Plaintext;
use coffer_model::chunk::SealedChunk;
use coffer_model::id::{ClusterId, InodeId, WriteId};
use coffer_model::name::FileName;
use coffer_proto::v1::chunk_service_client::ChunkServiceClient;
use coffer_proto::v1::chunk_service_server::{ChunkService, ChunkServiceServer};
use coffer_proto::{InPieces, MESSAGE_BYTES_MAX, v1 as pb};
use coffer_service::grpc::channel::{Channel, ChannelOptions, connect_lazy};
use coffer_service::grpc::pieces::{self, attach};
use coffer_service::grpc::server::{GrpcServer, ServerLimits};
use coffer_service::tls::ca::BuiltinCa;
use coffer_service::tls::process_id::ProcessId;
use coffer_service::tls::{
    ClientAuth, LiveTls, client_config_without_certificate, read_certificates,
};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::table::median;
use super::workloads::tree_mib_per_file;
use super::{MIB, SMALL_BYTES};

/// Bytes that each thread encrypts or hashes.
const COMPUTED_BYTES: usize = 256 * MIB;
/// Bytes written in the sequential disk test.
const WRITTEN_BYTES: usize = 256 * MIB;
/// Number of small writes, each followed by a sync.
const SYNCS: usize = 100;
/// Names that each thread decrypts.
const NAMES: usize = 100_000;
const MESSAGE_BYTES: usize = 4 * MIB;
/// Large messages to send, in total and concurrently.
const MESSAGES: usize = 128;
const MESSAGE_CONCURRENCY: usize = 4;
/// Empty calls to make, sequentially and concurrently.
const SEQUENTIAL_CALLS: usize = 500;
const CALLS: usize = 16_000;
const CALL_CONCURRENCY: usize = 64;

const REPLICAS: f64 = 3.0;
/// Sequential RPCs per write: client to gateway, gateway to leader, leader to follower. A read takes as many, because
/// the leader confirms its leadership.
const SERIAL_HOPS: f64 = 3.0;
/// RPCs per operation under concurrency: client to gateway, and gateway to leader.
const CALLS_PER_OP: f64 = 2.0;

const CIPHER_ONE: &str = "cipher, one core";
const CIPHER: &str = "cipher, all cores";
const HASH_ONE: &str = "BLAKE3, one core";
const HASH: &str = "BLAKE3, all cores";
const DISK: &str = "disk, written and synced once";
const SYNC: &str = "disk, 4 KiB and a sync each";
const TLS_UP: &str = "gRPC over TLS on loopback, to the server";
const TLS_DOWN: &str = "gRPC over TLS on loopback, from the server";
const CALL_SEQUENTIAL: &str = "gRPC calls without content, one at a time";
const CALL: &str = "gRPC calls without content, 64 at a time";
const NAME: &str = "names opened, all cores";

/// One measurement: name, unit and value.
pub(super) struct Sample(&'static str, &'static str, f64);

/// The name, unit and values of each ceiling across all runs.
#[derive(Default)]
pub(super) struct Ceilings(Vec<(&'static str, &'static str, Vec<f64>)>);

impl Ceilings {
    pub(super) fn add(&mut self, samples: Vec<Sample>) {
        for Sample(name, unit, value) in samples {
            match self.0.iter_mut().find(|(known, ..)| *known == name) {
                Some((.., values)) => values.push(value),
                None => self.0.push((name, unit, vec![value])),
            }
        }
    }

    fn get(&self, name: &str) -> Option<f64> {
        self.0.iter().find(|(known, ..)| *known == name).and_then(|(.., values)| median(values))
    }

    /// The highest possible rate of a workload and a description of its bottleneck: CPU across all cores, or the disk.
    pub(super) fn of(&self, work: &str) -> Option<(f64, String)> {
        match work {
            "put_large_gateway" => self.put_bytes(1.0 + REPLICAS, "cipher and TLS over 4 hops"),
            "get_large_gateway" => self.get_bytes(2.0, "cipher and TLS over 2 hops"),
            _ if work.starts_with("put_large") => self.put_direct(),
            _ if work.starts_with("get_large") => self.get_direct(),
            "create_4k_1" => {
                let seconds = SERIAL_HOPS / self.get(CALL_SEQUENTIAL)? + 1.0 / self.get(SYNC)?;
                Some((1.0 / seconds, "3 calls and a sync, one after the other".to_owned()))
            }
            "read_4k_1" => {
                let rate = self.get(CALL_SEQUENTIAL)? / SERIAL_HOPS;
                Some((rate, "3 calls, one after the other".to_owned()))
            }
            "ls_10k_cold" | "ls_10k_warm" => {
                Some((self.get(NAME)?, "opening the names".to_owned()))
            }
            // One node reads, hashes and sends; the other hashes and writes.
            "repair" => {
                let cpu_limit =
                    combined_rate(&[(self.get(TLS_DOWN)?, 1.0), (self.get(HASH)?, 2.0)]);
                let disk_limit = self.get(DISK)?;
                Some(if disk_limit < cpu_limit {
                    (disk_limit, "the disk".to_owned())
                } else {
                    (cpu_limit, "TLS and hashes".to_owned())
                })
            }
            "sync_local_walk" | "sync_unchanged" => None,
            "tree_put" => self.tree(self.put_direct()?),
            "tree_get" => self.tree(self.get_direct()?),
            _ => Some((self.get(CALL)? / CALLS_PER_OP, "2 calls each".to_owned())),
        }
    }

    fn put_direct(&self) -> Option<(f64, String)> {
        self.put_bytes(REPLICAS, "cipher and TLS to 3 nodes")
    }

    fn get_direct(&self) -> Option<(f64, String)> {
        self.get_bytes(1.0, "cipher and TLS from a node")
    }

    fn put_bytes(&self, hops: f64, bottleneck: &str) -> Option<(f64, String)> {
        let cpu_limit = combined_rate(&[(self.get(CIPHER)?, 1.0), (self.get(TLS_UP)?, hops)]);
        let disk_limit = self.get(DISK)? / REPLICAS;
        Some(if disk_limit < cpu_limit {
            (disk_limit, "the disk, 3 copies".to_owned())
        } else {
            (cpu_limit, bottleneck.to_owned())
        })
    }

    fn get_bytes(&self, hops: f64, bottleneck: &str) -> Option<(f64, String)> {
        let cpu_limit = combined_rate(&[(self.get(CIPHER)?, 1.0), (self.get(TLS_DOWN)?, hops)]);
        Some((cpu_limit, bottleneck.to_owned()))
    }

    fn tree(&self, (bytes, bottleneck): (f64, String)) -> Option<(f64, String)> {
        let seconds = tree_mib_per_file() / bytes + CALLS_PER_OP / self.get(CALL)?;
        Some((1.0 / seconds, format!("2 calls each; {bottleneck}")))
    }

    pub(super) fn text(&self) -> String {
        let mut text =
            format!("{:<44} {:>9} {:>9} {:>9}", "ceilings", "median", "lowest", "highest");
        for (name, unit, values) in &self.0 {
            let of = |share| super::table::quantile(values, share).unwrap_or_default();
            text +=
                &format!("\n{name:<44} {:>9.1} {:>9.1} {:>9.1} {unit}", of(0.5), of(0.0), of(1.0));
        }
        text
    }

    pub(super) fn json(&self) -> serde_json::Value {
        let one = |(name, unit, values): &(&str, &str, Vec<f64>)| json!({ "name": name, "unit": unit, "median": median(values), "values": values });
        self.0.iter().map(one).collect()
    }
}

/// The combined rate of sequential stages, each given as (rate, repetitions).
fn combined_rate(parts: &[(f64, f64)]) -> f64 {
    1.0 / parts.iter().map(|(rate, times)| times / rate).sum::<f64>()
}

/// Measures every ceiling once. `dir` must be on the cluster's disk.
pub(super) async fn measure(dir: &Path) -> Result<Vec<Sample>> {
    let threads = available_parallelism().map_or(2, usize::from);
    let mut samples = vec![
        Sample(CIPHER_ONE, "MiB/s", encrypt_rate(1)?),
        Sample(CIPHER, "MiB/s", encrypt_rate(threads)?),
        Sample(HASH_ONE, "MiB/s", hash_rate(1)),
        Sample(HASH, "MiB/s", hash_rate(threads)),
        Sample(NAME, "names/s", name_decrypt_rate(threads)?),
    ];
    let (write, sync) = disk(dir)?;
    samples.push(Sample(DISK, "MiB/s", write));
    samples.push(Sample(SYNC, "writes/s", sync));
    let loopback = Loopback::start(dir).await?;
    samples.push(Sample(TLS_UP, "MiB/s", loopback.bytes(Loopback::send).await?));
    samples.push(Sample(TLS_DOWN, "MiB/s", loopback.bytes(Loopback::receive).await?));
    samples.push(Sample(CALL_SEQUENTIAL, "calls/s", loopback.calls(SEQUENTIAL_CALLS, 1).await?));
    samples.push(Sample(CALL, "calls/s", loopback.calls(CALLS, CALL_CONCURRENCY).await?));
    loopback.stop().await?;
    Ok(samples)
}

/// Runs `work` on `threads` threads and returns the elapsed seconds.
fn on_threads(threads: usize, work: impl Fn() + Sync) -> f64 {
    let started = Instant::now();
    scope(|scope| {
        for _ in 0..threads {
            scope.spawn(&work);
        }
    });
    started.elapsed().as_secs_f64()
}

#[allow(clippy::cast_precision_loss)]
fn per_second(count: usize, seconds: f64) -> f64 {
    count as f64 / seconds
}

fn mib_per_second(bytes: usize, elapsed: Duration) -> f64 {
    per_second(bytes, elapsed.as_secs_f64()) / per_second(MIB, 1.0)
}

fn encrypt_rate(threads: usize) -> Result<f64> {
    let write = WriteId::from_bytes([1; 16]);
    let key = DirectorySecret::generate().file_key_for(&write);
    let context = ChunkContext {
        cluster: ClusterId::from_bytes([2; 32]),
        inode: InodeId::from_bytes([3; 16]),
        write,
        slot: 0,
    };
    let plaintext = Plaintext::from(vec![5; MIB]);
    seal_chunk(&key, &context, &plaintext)?;
    let seconds = on_threads(threads, || {
        for slot in 0..COMPUTED_BYTES / MIB {
            let context = ChunkContext { slot: slot as u64, ..context };
            let _ = std::hint::black_box(seal_chunk(&key, &context, &plaintext));
        }
    });
    Ok(per_second(threads * COMPUTED_BYTES / MIB, seconds))
}

fn hash_rate(threads: usize) -> f64 {
    let bytes = vec![5; MIB];
    let seconds = on_threads(threads, || {
        for _ in 0..COMPUTED_BYTES / MIB {
            let _ = std::hint::black_box(SealedChunk::hash(bytes.as_slice()));
        }
    });
    per_second(threads * COMPUTED_BYTES / MIB, seconds)
}

fn name_decrypt_rate(threads: usize) -> Result<f64> {
    let secret = DirectorySecret::generate();
    let context = NameContext {
        cluster: ClusterId::from_bytes([2; 32]),
        directory: InodeId::from_bytes([3; 16]),
        inode: InodeId::from_bytes([4; 16]),
    };
    let name: FileName = "a name of a usual length.txt".parse()?;
    let sealed = secret.seal_name(&context, &[5; 16], &name);
    let tag = secret.name_tag(&name);
    secret.open_name(&context, &sealed, &tag)?;
    let seconds = on_threads(threads, || {
        for _ in 0..NAMES {
            let _ = std::hint::black_box(secret.open_name(&context, &sealed, &tag));
        }
    });
    Ok(per_second(threads * NAMES, seconds))
}

/// Returns the sequential write rate in MiB/s, and synced small writes per second.
fn disk(dir: &Path) -> Result<(f64, f64)> {
    let path = dir.join("disk");
    let block = vec![5; 4 * MIB];
    let started = Instant::now();
    let mut file = File::create(&path).context("cannot write the disk benchmark file")?;
    for _ in 0..WRITTEN_BYTES / block.len() {
        file.write_all(&block)?;
    }
    file.sync_data()?;
    let write = mib_per_second(WRITTEN_BYTES, started.elapsed());
    let started = Instant::now();
    for _ in 0..SYNCS {
        file.write_all(&block[..SMALL_BYTES])?;
        file.sync_data()?;
    }
    let sync = per_second(SYNCS, started.elapsed().as_secs_f64());
    std::fs::remove_file(&path)?;
    Ok((write, sync))
}

/// A no-op chunk service: discards uploads and returns fixed data.
struct Sink(Bytes);

#[tonic::async_trait]
impl ChunkService for Sink {
    async fn put_chunks(
        &self,
        _: Request<pb::PutChunksRequest>,
    ) -> Result<Response<pb::PutChunksResponse>, Status> {
        Ok(Response::new(pb::PutChunksResponse::default()))
    }

    async fn get_chunks(
        &self,
        _: Request<pb::GetChunksRequest>,
    ) -> Result<Response<pb::GetChunksResponse>, Status> {
        let fetched = vec![pb::Fetched { chunk_id: Bytes::new(), data: self.0.clone() }];
        let mut response = Response::new(pb::GetChunksResponse { fetched });
        let pieces = response.get_ref().in_pieces();
        attach(response.extensions_mut(), pieces);
        Ok(response)
    }

    async fn renew_receipts(
        &self,
        _: Request<pb::RenewReceiptsRequest>,
    ) -> Result<Response<pb::RenewReceiptsResponse>, Status> {
        Ok(Response::new(pb::RenewReceiptsResponse::default()))
    }
}

type Client = ChunkServiceClient<Channel>;

/// An in-process `Sink` server and its client.
struct Loopback {
    client: Client,
    block: Bytes,
    stop: CancellationToken,
    serving: tokio::task::JoinHandle<Result<(), tonic::transport::Error>>,
}

impl Loopback {
    async fn start(dir: &Path) -> Result<Self> {
        let authority = BuiltinCa::ephemeral()?;
        let files = authority.issue_into(
            &dir.join("loopback"),
            &["127.0.0.1"],
            &ProcessId::new("bench", [1; 16])?,
        )?;
        let tls = LiveTls::load(files.clone(), ClientAuth::None)?;
        let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await?;
        let address = listener.local_addr()?.to_string();
        let stop = CancellationToken::new();
        let block = Bytes::from(vec![5; MESSAGE_BYTES]);
        let service = ChunkServiceServer::new(Sink(block.clone()))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let serving = GrpcServer::new(tls, ServerLimits::standard()).serve(
            listener,
            Routes::new(pieces::InPieces::new(service)),
            stop.clone(),
        );
        let serving = tokio::spawn(serving);
        let authority = read_certificates(&files.ca)?;
        let tls = Arc::new(client_config_without_certificate(&authority)?);
        let channel = connect_lazy(&address, "127.0.0.1", tls, &ChannelOptions::standard())?;
        let client = ChunkServiceClient::new(channel)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
            .max_decoding_message_size(MESSAGE_BYTES_MAX);
        let loopback = Self { client, block, stop, serving };
        // Warm up, to exclude connection setup.
        loopback.calls(1, 1).await?;
        Ok(loopback)
    }

    async fn send(mut client: Client, block: Bytes) -> Result<(), Status> {
        let message =
            pb::PutChunksRequest { ticket: Bytes::new(), chunks: vec![block], layout_version: 0 };
        let pieces = message.in_pieces();
        let mut request = Request::new(message);
        attach(request.extensions_mut(), pieces);
        client.put_chunks(request).await.map(drop)
    }

    async fn receive(mut client: Client, _: Bytes) -> Result<(), Status> {
        client.get_chunks(pb::GetChunksRequest::default()).await.map(drop)
    }

    /// Throughput of large messages in MiB/s.
    async fn bytes<F>(&self, transfer: fn(Client, Bytes) -> F) -> Result<f64>
    where
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let started = Instant::now();
        let mut workers = JoinSet::new();
        for _ in 0..MESSAGE_CONCURRENCY {
            let (client, block) = (self.client.clone(), self.block.clone());
            workers.spawn(async move {
                for _ in 0..MESSAGES / MESSAGE_CONCURRENCY {
                    transfer(client.clone(), block.clone()).await?;
                }
                Ok::<_, Status>(())
            });
        }
        while let Some(joined) = workers.join_next().await {
            joined??;
        }
        Ok(mib_per_second(MESSAGES * MESSAGE_BYTES, started.elapsed()))
    }

    /// Calls per second at the given concurrency.
    async fn calls(&self, count: usize, concurrency: usize) -> Result<f64> {
        let started = Instant::now();
        let mut workers = JoinSet::new();
        for _ in 0..concurrency {
            let mut client = self.client.clone();
            workers.spawn(async move {
                for _ in 0..count / concurrency {
                    client.renew_receipts(pb::RenewReceiptsRequest::default()).await?;
                }
                Ok::<_, Status>(())
            });
        }
        while let Some(joined) = workers.join_next().await {
            joined??;
        }
        Ok(per_second(count, started.elapsed().as_secs_f64()))
    }

    async fn stop(self) -> Result<()> {
        self.stop.cancel();
        drop(self.client);
        self.serving.await??;
        Ok(())
    }
}
