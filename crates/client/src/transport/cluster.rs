//! The cluster transport: uses a gateway, but sends chunks directly to the storage nodes if they are reachable.
//!
//! With the automatic route, a failed direct call falls back to the gateway, whose response is authoritative. Direct
//! failures therefore never reach the caller.

use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use coffer_model::answer::Method;
use coffer_model::descriptor::DescriptorChain;
use coffer_model::id::ChunkId;
use coffer_proto::v1 as pb;
use futures_util::future::BoxFuture;

use crate::transport::direct::{Direct, DirectOutcome, WaitPolicy};
use crate::transport::gateway::GatewayTransport;
use crate::transport::pinning::Pinned;
use crate::transport::retry::{CHUNK_TIMEOUT, RetryPolicy};
use crate::transport::{
    Answer, Credentials, PeersTransport, Reach, RouteStats, Traffic, Transport,
};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ChunkRoute {
    /// Directly to the storage nodes if they are reachable, otherwise through a gateway.
    #[default]
    Auto,
    Gateway,
    Direct,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected auto, gateway or direct")]
pub struct UnknownRoute;

impl FromStr for ChunkRoute {
    type Err = UnknownRoute;

    fn from_str(text: &str) -> Result<Self, UnknownRoute> {
        match text {
            "auto" => Ok(Self::Auto),
            "gateway" => Ok(Self::Gateway),
            "direct" => Ok(Self::Direct),
            _ => Err(UnknownRoute),
        }
    }
}

/// A transport that combines the gateway and direct routes.
pub struct ClusterTransport {
    gateway: Arc<GatewayTransport>,
    direct: Arc<Direct>,
    route: ChunkRoute,
    retry: RetryPolicy,
    counts: Counts,
}

#[derive(Default)]
struct Counts {
    direct: Count,
    gateway: Count,
    fallbacks: AtomicU64,
}

#[derive(Default)]
struct Count {
    calls: AtomicU64,
    bytes: AtomicU64,
}

impl Count {
    fn add(&self, bytes: usize) {
        self.calls.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(u64::try_from(bytes).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    fn traffic(&self) -> Traffic {
        Traffic {
            calls: self.calls.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
        }
    }
}

impl ClusterTransport {
    /// `followed` is the verified descriptor chain of the cluster `pinned`.
    pub(crate) fn new(
        gateway: GatewayTransport,
        pinned: &Pinned,
        followed: DescriptorChain,
        route: ChunkRoute,
    ) -> Self {
        let gateway = Arc::new(gateway);
        let authorities = pinned.authorities.clone();
        let direct = Direct::new(Arc::clone(&gateway), pinned.cluster, authorities, followed);
        let direct = Arc::new(direct);
        Self { gateway, direct, route, retry: RetryPolicy::default(), counts: Counts::default() }
    }

    /// Makes a chunk call over the configured route. `bytes` returns the payload size for the traffic counters.
    async fn route_call<T, D, G>(
        &self,
        direct: impl Fn() -> D,
        gateway: impl FnOnce() -> G,
        bytes: impl Fn(&T) -> usize,
    ) -> Result<T, tonic::Status>
    where
        D: Future<Output = DirectOutcome<T>>,
        G: Future<Output = Result<T, tonic::Status>>,
    {
        if self.route == ChunkRoute::Direct {
            let direct_attempt = || async {
                match direct().await {
                    DirectOutcome::Done(response) => Ok(response),
                    DirectOutcome::Failed(failure) => Err(failure),
                    DirectOutcome::Unreachable => Err(Direct::unreachable_status()),
                }
            };
            let response = self.retry.call_with_timeout(CHUNK_TIMEOUT, direct_attempt).await?;
            self.counts.direct.add(bytes(&response));
            return Ok(response);
        }
        // On a slow link, uploading one copy to a gateway is faster than three to the nodes.
        if self.route == ChunkRoute::Auto && !self.gateway.servers.is_slow() {
            match direct().await {
                DirectOutcome::Done(response) => {
                    self.counts.direct.add(bytes(&response));
                    return Ok(response);
                }
                DirectOutcome::Failed(failure) => {
                    tracing::debug!(code = ?failure.code(), "direct call failed; falling back to the gateway");
                    self.counts.fallbacks.fetch_add(1, Ordering::Relaxed);
                }
                DirectOutcome::Unreachable => {}
            }
        }
        let response = gateway().await?;
        self.counts.gateway.add(bytes(&response));
        Ok(response)
    }

    fn wait_policy(&self) -> WaitPolicy {
        if self.route == ChunkRoute::Direct { WaitPolicy::UntilKnown } else { WaitPolicy::Short }
    }
}

fn total_bytes(chunks: &[Bytes]) -> usize {
    chunks.iter().map(Bytes::len).sum()
}

impl Transport for ClusterTransport {
    fn delegate(&self) -> Option<&dyn Transport> {
        Some(&*self.gateway)
    }

    fn ask<'a>(
        &'a self,
        session: Option<&'a Credentials>,
        method: Method,
        request: pb::AskRequest,
    ) -> Answer<'a, pb::AskResponse> {
        self.gateway.ask(session, method, request)
    }

    fn change_gateway(&self) {
        self.gateway.change_gateway();
    }

    fn put_chunks<'a>(
        &'a self,
        session: &'a Credentials,
        ids: &'a [ChunkId],
        request: pb::PutChunksRequest,
    ) -> Answer<'a, pb::PutChunksResponse> {
        let bytes = total_bytes(&request.chunks);
        Box::pin(async move {
            let wait = self.wait_policy();
            let direct = || self.direct.put(session, ids, &request, wait);
            let gateway = || self.gateway.put_chunks(session, ids, request.clone());
            self.route_call(direct, gateway, |_| bytes).await
        })
    }

    fn get_chunks<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::GetChunksRequest,
    ) -> Answer<'a, pb::GetChunksResponse> {
        Box::pin(async move {
            let wait = self.wait_policy();
            let direct = || self.direct.get(session, &request, wait);
            let gateway = || self.gateway.get_chunks(session, request.clone());
            let bytes = |response: &pb::GetChunksResponse| {
                response.fetched.iter().map(|fetched| fetched.data.len()).sum()
            };
            self.route_call(direct, gateway, bytes).await
        })
    }

    fn renew_receipts<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::RenewReceiptsRequest,
    ) -> Answer<'a, pb::RenewReceiptsResponse> {
        Box::pin(async move {
            let wait = self.wait_policy();
            let direct = || self.direct.renew(session, &request, wait);
            let gateway = || self.gateway.renew_receipts(session, request.clone());
            self.route_call(direct, gateway, |_| 0).await
        })
    }

    fn peers(&self) -> Option<&dyn PeersTransport> {
        self.gateway.peers()
    }

    fn takes_from_peers(&self) -> bool {
        self.route == ChunkRoute::Auto
    }

    fn doubt(&self) {
        self.direct.doubt();
    }

    fn settle(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.direct.settle())
    }

    fn ways(&self) -> RouteStats {
        RouteStats {
            direct: self.counts.direct.traffic(),
            gateway: self.counts.gateway.traffic(),
            fallbacks: self.counts.fallbacks.load(Ordering::Relaxed),
            peers: Traffic::default(),
        }
    }

    fn reach(&self) -> BoxFuture<'_, Option<Reach>> {
        Box::pin(async move {
            match self.route {
                ChunkRoute::Gateway => None,
                ChunkRoute::Auto | ChunkRoute::Direct => self.direct.reach().await,
            }
        })
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn parses_route_names() {
        for (text, path) in [
            ("auto", ChunkRoute::Auto),
            ("gateway", ChunkRoute::Gateway),
            ("direct", ChunkRoute::Direct),
        ] {
            assert_eq!(text.parse(), Ok(path));
        }
        assert_eq!("Direct".parse::<ChunkRoute>(), Err(UnknownRoute));
        assert_eq!(ChunkRoute::default(), ChunkRoute::Auto);
    }
}
