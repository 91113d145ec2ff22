//! The oracle: invariants that must hold after every run, whatever the faults.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use coffer_chaos::wait_for;
use coffer_client::{ChunkRoute, ClientError};
use coffer_history::entries::check;
use coffer_model::chunk::SealedChunk;
use coffer_model::id::ChunkId;
use coffer_proto::MESSAGE_BYTES_MAX;
use coffer_proto::internal::member_service_client::MemberServiceClient;
use coffer_proto::internal::sibling_service_client::SiblingServiceClient;
use coffer_proto::internal::{FeedRow, PullChunksRequest, ReadRowsRequest};
use coffer_service::grpc::channel::{Channel, ChannelOptions, connect_lazy};
use coffer_service::grpc::status::{is_retryable, reason_of};
use coffer_service::tls::{TlsFiles, client_config};

use super::ledger::{ClientRoute, FailedOp, FailureCause, Ledger};
use super::net::PROXY;
use super::testbed::Testbed;
use super::workload::{CLIENTS, Client};

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Chunks per call, whose response is limited to 4 MiB.
const CHUNKS_PER_PULL: usize = 3;
/// With three nodes, every chunk is on all of them.
const REPLICAS: usize = 3;

/// Checks all invariants, after the cluster has recovered and the clients have stopped.
pub(crate) fn check_invariants(testbed: &Testbed, ledger: &Arc<Ledger>, seed: u64) -> Result<()> {
    for FailedOp { client, why, .. } in ledger.failed() {
        ensure!(is_expected(&why), "client {client} met an error that no fault explains: {why:?}");
    }
    // A running process may detect a corruption only after its step has ended.
    testbed.wait_until_healthy()?;
    let session = testbed.session("last", ChunkRoute::Auto)?;
    let last = Client::new(session, ClientRoute::Nodes, CLIENTS + 1, seed, ledger)?;
    let custody = testbed.custody(CLIENTS + 1, ledger);
    testbed
        .runtime
        .block_on(async {
            last.read_all().await?;
            custody.read_all().await
        })
        .context("some data is unreadable after recovery")?;
    ensure!(ledger.violations().is_empty(), "invalid responses: {:#?}", ledger.violations());
    let violations = check(&ledger.events());
    if !violations.is_empty() {
        let messages: Vec<String> = violations.iter().map(ToString::to_string).collect();
        let about: Vec<String> = ledger
            .events()
            .iter()
            .filter(|event| messages[0].contains(&format!("{:?}", event.entry)))
            .map(|event| format!("{event:?}"))
            .collect();
        bail!(
            "{} guarantees are violated:\n{}\n{}",
            messages.len(),
            messages.join("\n"),
            about.join("\n")
        );
    }
    no_panics(testbed)?;
    check_replicas(testbed)
}

/// Whether a fault may cause this error: only temporary errors are allowed.
fn is_expected(why: &FailureCause) -> bool {
    let error = match why {
        FailureCause::Engine(error) => error,
        FailureCause::Files(failure) => {
            let reason = reason_of(failure).map(|reason| reason.code);
            return is_retryable(failure) || reason.is_some_and(|it| it == "GATEWAY_CLOCK");
        }
    };
    matches!(
        error,
        ClientError::Unavailable { .. }
            | ClientError::NotDurable { .. }
            | ClientError::DataMissing { .. }
            | ClientError::Connect { .. }
            | ClientError::Clock { .. }
            | ClientError::Conflict { .. }
    )
}

/// No process may panic. Running out of memory aborts without a panic.
fn no_panics(testbed: &Testbed) -> Result<()> {
    for process in &testbed.processes {
        let log = testbed.cluster.log(&process.name)?;
        let panicked = log.lines().find(|line| line.contains("panicked at"));
        if let Some(line) = panicked {
            let rest: Vec<&str> = log.lines().skip_while(|it| *it != line).take(4).collect();
            bail!("{} panicked: {rest:#?}", process.name);
        }
    }
    Ok(())
}

/// Reads every committed chunk from every node that should hold it.
fn check_replicas(testbed: &Testbed) -> Result<()> {
    let mut last_error = String::new();
    let all = wait_for("every copy of every chunk to be good", || {
        let result = testbed.runtime.block_on(lacking(testbed));
        match result {
            Ok((chunks, lacking)) if lacking.is_empty() => return Ok(Some(chunks)),
            Ok((_, lacking)) => last_error = lacking.join(", "),
            Err(error) => last_error = format!("{error:#}"),
        }
        Ok(None)
    });
    let chunks = all.with_context(|| format!("what is lacking: {last_error}"))?;
    println!("  {chunks} chunks are on {REPLICAS} nodes each");
    Ok(())
}

/// The number of chunks, and the replicas that are missing or corrupt.
async fn lacking(testbed: &Testbed) -> Result<(usize, Vec<String>)> {
    let nodes: Vec<String> = testbed
        .processes
        .iter()
        .filter(|it| it.name.starts_with("storage"))
        .map(|it| it.name.clone())
        .collect();
    ensure!(nodes.len() == REPLICAS, "the cluster has {REPLICAS} nodes");
    let members = testbed.processes.iter().filter(|it| it.name.starts_with("metadata"));
    let mut chunks = Err(anyhow!("there are no members"));
    for member in members {
        chunks = committed(testbed, &nodes[0], &member.name).await;
        if chunks.is_ok() {
            break;
        }
    }
    let chunks = chunks?;
    let mut lacking = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        // Authenticate as another node.
        let caller = &nodes[(index + 1) % nodes.len()];
        let channel = channel(testbed, caller, node)?;
        let mut client =
            SiblingServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        for part in chunks.chunks(CHUNKS_PER_PULL) {
            let chunk_ids = part.iter().map(|id| Bytes::copy_from_slice(id.as_bytes())).collect();
            let response = client
                .pull_chunks(PullChunksRequest { chunk_ids, ..Default::default() })
                .await?
                .into_inner();
            ensure!(response.chunks.len() == part.len(), "{node} answers for other chunks");
            for (id, bytes) in part.iter().zip(response.chunks) {
                if SealedChunk::check(*id, bytes).is_err() {
                    lacking.push(format!("{id} of {node}"));
                }
            }
        }
    }
    Ok((chunks.len(), lacking))
}

/// Lists the committed chunks from a member, authenticated as a storage node.
async fn committed(testbed: &Testbed, node: &str, member: &str) -> Result<Vec<ChunkId>> {
    let mut after = Bytes::new();
    let mut chunks = Vec::new();
    let node_id = hex(&testbed.process(node).id)?;
    let channel = channel(testbed, node, member)?;
    let mut client = MemberServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    loop {
        let request =
            ReadRowsRequest { node_id: node_id.clone(), after_chunk: after.clone(), limit: 1024 };
        let response = client.read_rows(request).await?.into_inner();
        for FeedRow { chunk_id, .. } in &response.rows {
            chunks.push(ChunkId::try_from(chunk_id.as_ref()).context("a chunk id")?);
        }
        if response.next_chunk.is_empty() {
            return Ok(chunks);
        }
        after = response.next_chunk;
    }
}

fn hex(text: &str) -> Result<Bytes> {
    let digit = |at| u8::from_str_radix(&text[at..at + 2], 16);
    let bytes: Result<Vec<u8>, _> = (0..text.len() / 2).map(|byte| digit(byte * 2)).collect();
    Ok(bytes.context("an id is hexadecimal")?.into())
}

/// A channel from one process to another, with the certificate of the first.
fn channel(testbed: &Testbed, from: &str, to: &str) -> Result<Channel> {
    let tls = testbed.folder(from).join("tls");
    let files = TlsFiles {
        ca: tls.join("ca.pem"),
        certificate: tls.join("certificate.pem"),
        key: tls.join("key.pem"),
    };
    let address = format!("{PROXY}:{}", testbed.process(to).port);
    let options =
        ChannelOptions { request_timeout: Some(CALL_TIMEOUT), ..ChannelOptions::standard() };
    Ok(connect_lazy(&address, "127.0.0.1", Arc::new(client_config(&files)?), &options)?)
}
