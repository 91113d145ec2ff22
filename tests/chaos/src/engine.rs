//! Connects the client engine to a test cluster, for tests that need more than the command line.

use anyhow::Result;
use coffer_client::{Authority, Endpoint, Engine, Session, StateDir};

use crate::{Cluster, password};

impl Cluster {
    /// An engine whose state directory is named `client`.
    pub async fn engine(&self, client: &str) -> Result<Engine> {
        let endpoint = Endpoint {
            server: self.address.clone(),
            server_name: None,
            authority: Authority::PemFile(self.authority()),
        };
        let state = StateDir::at(self.work_dir()?.join(client));
        Ok(Engine::connect(&endpoint, state).await?)
    }

    /// Logs in as a registered user, with the state directory `client`.
    pub async fn log_in(&self, user: &str, client: &str) -> Result<Session> {
        let engine = self.engine(client).await?;
        let state = engine.login(&user.parse()?, &password(user)).await?;
        Ok(engine.session(state)?)
    }
}
