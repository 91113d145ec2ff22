//! The gateway and CA that an administrator's command uses.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use coffer_client::{Administration, Authority, ClientError, Endpoint, StateDir};
use tokio::time::timeout;

use crate::provision::bootstrap;
use crate::provision::machines::record::Record;
use crate::ui::args::Global;
use crate::ui::output;

/// How long the cluster's gateways may take to respond before those that are prepared for a restore are used.
const RESTORE_FALLBACK_AFTER: Duration = Duration::from_secs(10);

/// Connects to the cluster. Gateways that are prepared for a restore are used only if the cluster's own are unreachable.
pub(crate) async fn connect(
    global: &Global,
    dir: Option<&Path>,
    state: &StateDir,
) -> Result<Administration> {
    let machines = dir.filter(|dir| global.server.is_none() && Record::is_in(dir));
    let record = machines.map(Record::load).transpose()?.unwrap_or_default();
    let Some(restore_server) = record.restore_server() else {
        return Ok(connect_to(global, &endpoint(global, dir)?, state).await?);
    };
    if record.server().is_some() {
        let endpoint = endpoint(global, dir)?;
        match timeout(RESTORE_FALLBACK_AFTER, connect_to(global, &endpoint, state)).await {
            Ok(Err(error)) if error.is_temporary() => {}
            Ok(connected) => return Ok(connected?),
            Err(_) => {}
        }
    }
    output::remark(&format!(
        "using the gateways that are prepared for a restore: {restore_server}"
    ));
    let global = Global { server: Some(restore_server), ..global.clone() };
    Ok(connect_to(&global, &endpoint(&global, dir)?, state).await?)
}

async fn connect_to(
    global: &Global,
    endpoint: &Endpoint,
    state: &StateDir,
) -> Result<Administration, ClientError> {
    match global.allow_unsigned {
        true => Administration::connect_allowing_unsigned(endpoint, state).await,
        false => Administration::connect(endpoint, state).await,
    }
}

pub(crate) fn endpoint(global: &Global, dir: Option<&Path>) -> Result<Endpoint> {
    let (mut server, mut authority) = (global.server.clone(), global.ca.clone());
    if let Some(dir) = dir.filter(|dir| Record::is_in(dir)) {
        server = server.or(Record::load(dir)?.server());
        authority = authority.or_else(|| Some(bootstrap::authority_file(dir)));
    } else if let Some(dir) = dir {
        server = bootstrap::load(dir)?.gateway().map(|gateway| gateway.to_string());
        authority = Some(bootstrap::authority_file(dir));
    }
    let Some(server) = server else {
        bail!("no server specified; pass --server HOST:PORT or set COFFER_SERVER");
    };
    let authority = authority.map_or(Authority::Pinned, Authority::PemFile);
    Ok(Endpoint { server, server_name: global.server_name.clone(), authority })
}
