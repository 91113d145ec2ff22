//! `coffer logout`

use anyhow::{Context, Result};
use coffer_client::{Session, StateDir};
use serde_json::json;

use crate::context::Console;

pub(crate) async fn run(console: &Console) -> Result<()> {
    let file = console.file()?;
    let session = Session::resume(file.load()?, &StateDir::standard()?)?;
    // Wipe the local keys even if the cluster is unreachable.
    let closed = session.close().await;
    file.wipe()?;
    closed
        .context("local keys were removed, but the session could not be revoked on the cluster")?;
    console.report_status(&json!({ "logged_out": true }), "logged out");
    Ok(())
}
