//! `coffer logout`

use anyhow::{Context, Result};
use coffer_client::{FailureKind, Session, StateDir};
use serde_json::json;

use crate::context::Console;

pub(crate) async fn run(console: &Console) -> Result<()> {
    let file = console.file()?;
    let replaced = file.replaced(&file.load()?);
    let session = Session::resume(file.load()?, &StateDir::standard()?)?;
    let closed = async {
        let closed_replaced = session.close_replaced(replaced).await;
        session.close().await.and(closed_replaced)?;
        session.cross_check().await
    };
    let closed = closed.await;
    if let Some(failure) = closed.as_ref().err().and_then(FailureKind::of) {
        session.report(failure).await;
    }
    // Wipe the local keys even if the cluster is unreachable.
    file.wipe()?;
    closed
        .context("local keys were removed, but the session could not be revoked on the cluster")?;
    console.report_status(&json!({ "logged_out": true }), "logged out");
    Ok(())
}
