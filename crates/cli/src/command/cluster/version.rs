//! `coffer version`

use anyhow::Result;
use coffer_client::{Engine, StateDir};
use serde_json::json;

use crate::context::Console;

pub(crate) async fn run(console: &Console) -> Result<()> {
    let client_version = env!("CARGO_PKG_VERSION");
    let mut text = format!("coffer {client_version}");
    let cluster_version = match known_engine(console).await {
        Ok(Some(engine)) => engine.server_version().await.map_err(anyhow::Error::from).map(Some),
        Ok(None) => Ok(None),
        Err(error) => Err(error),
    };
    match &cluster_version {
        Ok(None) => {}
        Ok(Some(cluster_version)) => text += &format!("\ncluster {cluster_version}"),
        // Print the client's version even if the cluster is unreachable.
        Err(error) => text += &format!("\ncluster unknown: {error}"),
    }
    console.show(
        &json!({ "version": client_version, "cluster": cluster_version.ok().flatten() }),
        &text,
    );
    Ok(())
}

/// Connects to the cluster given by `--server` or the session; `None` if there is neither.
async fn known_engine(console: &Console) -> Result<Option<Engine>> {
    if console.global.server.is_some() {
        return Ok(Some(console.engine().await?));
    }
    match console.file()?.load() {
        Ok(state) => Ok(Some(Engine::from_session(&state, StateDir::standard()?)?)),
        Err(_) => Ok(None),
    }
}
