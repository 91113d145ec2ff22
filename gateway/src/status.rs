//! The client-facing cluster service: the members' status, plus that of this gateway.

use std::sync::Arc;

use coffer_proto::v1 as pb;
use coffer_proto::v1::cluster_service_server::ClusterService;
use coffer_service::process::status::{ProcessStatus, StatusMonitor};
use tonic::{Request, Response, Status};

use crate::members::Members;

pub(crate) struct ClusterCalls {
    members: Arc<Members>,
    process: Arc<StatusMonitor>,
}

impl ClusterCalls {
    pub(crate) fn new(members: Arc<Members>, process: Arc<StatusMonitor>) -> Self {
        Self { members, process }
    }
}

#[tonic::async_trait]
impl ClusterService for ClusterCalls {
    async fn get_descriptor(
        &self,
        request: Request<pb::GetDescriptorRequest>,
    ) -> Result<Response<pb::GetDescriptorResponse>, Status> {
        self.members.get_descriptor(request).await
    }

    async fn get_status(
        &self,
        request: Request<pb::GetStatusRequest>,
    ) -> Result<Response<pb::GetStatusResponse>, Status> {
        let mut response = self.members.get_status(request).await?;
        let status = response.get_mut();
        status.gateway = Some(status_to_proto(&self.process.latest(), status.clock_ms));
        Ok(response)
    }

    async fn get_health(
        &self,
        request: Request<pb::GetHealthRequest>,
    ) -> Result<Response<pb::GetHealthResponse>, Status> {
        let status = self.get_status(request.map(|_| pb::GetStatusRequest {})).await?;
        Ok(status.map(coffer_health::report))
    }
}

/// Converts a process status, with its clock as an offset from the leader's. The offset is 0 if `leader_clock_ms` is 0
/// (unknown).
fn status_to_proto(process: &ProcessStatus, leader_clock_ms: u64) -> pb::ProcessStatus {
    let ahead_ms = match leader_clock_ms {
        0 => 0,
        leader => i128::from(process.clock_ms) - i128::from(leader),
    };
    pb::ProcessStatus {
        certificate_expiry_ms: process.certificate_expiry_ms,
        certificate_start_ms: process.certificate_start_ms,
        volume_size_bytes: process.volume_size_bytes,
        volume_free_bytes: process.volume_free_bytes,
        clock_offset_ms: i64::try_from(ahead_ms).unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_offset_is_relative_to_leader() {
        let process = ProcessStatus {
            certificate_start_ms: 1,
            certificate_expiry_ms: 2,
            volume_size_bytes: 3,
            volume_free_bytes: 4,
            clock_ms: 10_000,
        };
        for (leader, offset) in [(0, 0), (4_000, 6_000), (12_000, -2_000), (u64::MAX, 0)] {
            let reported = status_to_proto(&process, leader);
            assert_eq!(reported.clock_offset_ms, offset, "{leader}");
            assert_eq!((reported.certificate_start_ms, reported.certificate_expiry_ms), (1, 2));
            assert_eq!((reported.volume_size_bytes, reported.volume_free_bytes), (3, 4));
        }
    }
}
