//! Shows and accepts the keys that this user has pinned for other users.

use coffer_model::name::UserName;
use coffer_model::signing::PublicKey;

use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

impl Session {
    /// The public key pinned for a user: the first one seen, or a successor that it has signed.
    #[boxed]
    pub async fn fingerprint(&self, name: &UserName) -> Result<PublicKey, ClientError> {
        // If the user has rotated their keys, a signature chain leads from the pinned key to the current one.
        match self.metadata.meet(name).await {
            Err(ClientError::Unavailable { .. } | ClientError::ReleaseMismatch) => {
                let known = self.metadata.people().identity(name);
                known.ok_or_else(|| ClientError::not_found(format!("the user {name}")))
            }
            principal => principal.map(|principal| principal.identity),
        }
    }

    /// The key that the cluster reports for a user, and the pinned key if the two conflict.
    #[boxed]
    pub async fn reported_key(
        &self,
        name: &UserName,
    ) -> Result<(PublicKey, Option<PublicKey>), ClientError> {
        match self.metadata.meet(name).await {
            Err(error @ ClientError::KeyChanged { .. }) => {
                let (_, reported) = self.connection().unpinned(name).await?;
                let pinned = self.metadata.people().identity(name).filter(|it| *it != reported);
                Ok((reported, Some(pinned.ok_or(error)?)))
            }
            principal => Ok((principal?.identity, None)),
        }
    }

    /// Pins the key that the cluster reports for a user, replacing any existing pin. Fails if `confirmed` is given and
    /// differs from that key.
    #[boxed]
    pub async fn accept_key(
        &self,
        name: &UserName,
        confirmed: Option<&PublicKey>,
    ) -> Result<PublicKey, ClientError> {
        if name == self.name() {
            return Err(ClientError::Invalid {
                what: "your own key is not in question".to_owned(),
            });
        }
        let (id, key) = self.connection().unpinned(name).await?;
        if confirmed.is_some_and(|confirmed| *confirmed != key) {
            return Err(ClientError::KeyChanged { name: name.to_string() });
        }
        self.metadata.people().accept(name, (id, key))?;
        self.metadata.meet(name).await.map(|principal| principal.identity)
    }

    /// Whether this user's keys are unlocked on a gateway.
    #[boxed]
    pub async fn is_in_gateway_custody(&self) -> Result<bool, ClientError> {
        Ok(self.metadata.meet(self.name()).await?.at_gateway)
    }
}

#[cfg(test)]
mod tests {
    use coffer_model::id::PrincipalId;

    use super::*;
    use crate::local::state_dir::StateDir;
    use crate::testing::FakeCluster;

    /// The two sessions represent a console and the CLI on one machine.
    #[tokio::test]
    async fn pins_are_shared_and_key_change_needs_fingerprint() {
        let (cluster, dir) = (FakeCluster::start(), tempfile::tempdir().unwrap());
        let (ada, bob) = (cluster.register("ada").await, cluster.register("bob").await);
        let (eve, state) = (cluster.register("eve").await, StateDir::at(dir.path()));
        let (console, cli) = (cluster.login(&ada, &state).await, cluster.login(&ada, &state).await);
        let (old_key, new_key) = (PublicKey::from_bytes([7; 32]), bob.leaf.identity);
        cli.metadata
            .people()
            .accept(&bob.name, (PrincipalId::from_bytes([7; 16]), old_key))
            .unwrap();
        console.fingerprint(&eve.name).await.unwrap();
        for session in [&console, &cluster.login(&ada, &state).await] {
            assert_eq!(session.reported_key(&bob.name).await.unwrap(), (new_key, Some(old_key)));
        }
        let mismatch = console.accept_key(&bob.name, Some(&eve.leaf.identity)).await;
        assert!(matches!(mismatch, Err(ClientError::KeyChanged { .. })));
        assert!(matches!(cli.fingerprint(&bob.name).await, Err(ClientError::KeyChanged { .. })));
        console.accept_key(&bob.name, Some(&new_key)).await.unwrap();
        assert_eq!(cli.reported_key(&bob.name).await.unwrap(), (new_key, None));
    }
}
