//! Random IDs and secrets.

use coffer_service::grpc::status::{Reason, status};
use tonic::{Code, Status};

pub(crate) fn random_bytes<const N: usize>() -> Result<[u8; N], Status> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|_| {
        status(Code::Internal, Reason::NoRandomness, "cannot get random bytes from the system", &[])
    })?;
    Ok(bytes)
}
