//! Audits an accepted recovery. A waiting member has no audit log, so it leaves the file `unaudited-recovery`, a
//! Borsh-encoded [`Acceptance`], which the running member removes once the events are in the cluster's log.

use std::path::{Path, PathBuf};
use std::{fs, io};

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_model::descriptor::{Descriptor, SignedDescriptor};
use coffer_model::encoding::{decode, encode};
use coffer_model::id::ClusterId;
use coffer_model::recovery::Recovery;
use coffer_model::signing::{Domain, PublicKey};
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use coffer_service::observe::audit::{AuditLog, Event, Subject};
use tokio_util::sync::CancellationToken;

use crate::cluster::clock::unix_ms;
use crate::cluster::group::ROLE;
use crate::rpc::acts::ACCEPT_RECOVERY;

const FILE: &str = "unaudited-recovery";

#[derive(BorshSerialize, BorshDeserialize)]
pub(crate) struct Acceptance {
    time_ms: u64,
    timeline: u64,
    /// The last revision that the new timeline shares with the previous one.
    revision: u64,
    /// Those whose signatures are valid.
    administrators: Vec<PublicKey>,
}

impl Acceptance {
    /// Describes `signed`, the verified recovery that follows `previous`.
    pub(super) fn of(
        cluster: &ClusterId,
        previous: &Descriptor,
        signed: &SignedDescriptor,
        recovery: &Recovery,
    ) -> Self {
        let has_signed = |administrator: &PublicKey| {
            signed.signatures.iter().any(|(key, signature)| {
                key == administrator
                    && key.verify(Domain::Descriptor, cluster, &signed.bytes, signature).is_ok()
            })
        };
        Self {
            time_ms: unix_ms(),
            timeline: previous.number.saturating_add(1),
            revision: recovery.common,
            administrators: previous.administrators.iter().copied().filter(has_signed).collect(),
        }
    }

    /// Call this before the recovery is durable, so that a crash cannot lose the events.
    pub(super) fn save(&self, data_dir: &Path) -> io::Result<()> {
        write_atomically(&data_dir.join(FILE), &encode(self), PRIVATE_FILE)
    }

    /// Logs a saved acceptance, with one event for each administrator. A crash may repeat the events.
    pub(crate) async fn audit(data_dir: PathBuf, log: AuditLog, stop: CancellationToken) {
        let path = data_dir.join(FILE);
        let saved = fs::read(&path)
            .and_then(|bytes| decode::<Self>("acceptance", &bytes).map_err(io::Error::other));
        match saved {
            Ok(acceptance) => {
                acceptance.events().for_each(|event| log.write(event));
                if stop.run_until_cancelled(log.flush()).await.is_some() {
                    // If this fails, the next start repeats the events.
                    let _ = fs::remove_file(&path);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "cannot audit the accepted recovery");
            }
        }
    }

    fn events(&self) -> impl Iterator<Item = Event> {
        self.administrators.iter().map(|key| {
            let subject = Subject {
                principal: Some(key.to_string()),
                object: Some(format!("timeline {} from revision {}", self.timeline, self.revision)),
                ..Subject::default()
            };
            Event { time_ms: self.time_ms, subject, ..Event::of_process(ROLE, ACCEPT_RECOVERY) }
        })
    }
}
