//! Views for the polls with which storage nodes and peers learn that sessions or shares have ended. Such a poll causes a
//! tick only if the tick changes its answer.

use std::time::Duration;

use coffer_metadata_core::state::meta;
use coffer_metadata_core::{Overlay, Table, query};
use coffer_model::encoding::encode;
use coffer_proto::internal::ServedSession;
use tonic::Status;

use crate::context::status::store_failed;
use crate::context::{MemberContext, reading};
use crate::raft::last_tick::USER_AGE_MAX;
use crate::raft::read_index::{Confirmed, Reads};
use crate::rpc::placement::check_served_sessions;

/// A confirmed view that reflects the expiry of `sessions`, and of their users' access.
pub(super) async fn view_for_sessions(
    context: &MemberContext,
    reads: &Reads,
    sessions: Vec<ServedSession>,
) -> Result<Confirmed, Status> {
    let read_failed = |error| context.read_error_status(error);
    let confirmed = reads.background_view().await.map_err(read_failed)?;
    if sessions.is_empty() {
        return Ok(confirmed);
    }
    let unaffected =
        reading(move || Ok((!is_affected_by_tick(&confirmed, &sessions)?).then_some(confirmed)));
    match unaffected.await? {
        Some(confirmed) => Ok(confirmed),
        None => reads.view().await.map_err(read_failed),
    }
}

fn is_affected_by_tick(confirmed: &Confirmed, sessions: &[ServedSession]) -> Result<bool, Status> {
    let (view, now) = (&confirmed.view, confirmed.estimated_time().map_err(store_failed)?);
    let log_time = query::log_time(view).map_err(store_failed)?;
    if Duration::from_millis(now.unix_ms().saturating_sub(log_time.unix_ms())) < USER_AGE_MAX {
        return Ok(false);
    }
    let mut after_tick = Overlay::new(view);
    after_tick.put(Table::Meta, meta::TIME, encode(&now));
    Ok(check_served_sessions(view, sessions)? != check_served_sessions(&after_tick, sessions)?)
}
