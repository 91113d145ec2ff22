//! What a member opens before it runs: records, identity, certificates, store.

use std::sync::Arc;

use coffer_login::Opaque;
use coffer_metadata_core::state::CORE_VERSION_SIGNED;
use coffer_metadata_core::{TableError, query};
use coffer_service::tls::identity::ProcessIdentity;
use coffer_service::tls::process_id::process_of_certificate;
use coffer_service::tls::{ClientAuth, LiveTls, read_certificates};

use super::MemberError;
use crate::cluster::group::{Group, ROLE, Records, latest_descriptor, member_id};
use crate::config::Config;
use crate::storage::integrity::Integrity;
use crate::storage::log::LogStore;
use crate::storage::store::{Store, StoreError};
use crate::threads::blocking;

/// What stands on the disk, opened and checked.
pub(super) struct Opened {
    pub(super) group: Arc<Group>,
    pub(super) store: Arc<Store>,
    pub(super) log: LogStore,
    pub(super) opaque: Arc<Opaque>,
    pub(super) tls: Arc<LiveTls>,
    pub(super) integrity: Arc<Integrity>,
    /// Whether the store is from before signed answers, so that gateways of its release may still be running.
    pub(super) is_upgraded: bool,
}

impl Opened {
    /// As [`Self::open`], on a thread that may wait for the disk.
    pub(super) async fn open_blocking(config: &Config) -> Result<Self, MemberError> {
        let setup = config.clone();
        let opened = blocking(move || Self::open(&setup)).await;
        opened.map_err(|error| MemberError::Task(error.to_string()))?
    }

    pub(super) fn open(config: &Config) -> Result<Self, MemberError> {
        let records = Records::read(config)?;
        let cluster = records.cluster;
        let identity = ProcessIdentity::load_or_create(&config.data_dir, ROLE, None)?;
        let path = config.store_dir();
        if identity.cluster() == Some(cluster) && !Store::exists(&path) {
            return Err(MemberError::StoreLost { path, cluster });
        }
        if identity.cluster().is_some() {
            // Refuses the volume of another cluster.
            identity.bind(&cluster)?;
        }
        let tls = LiveTls::load(config.tls.clone(), ClientAuth::Required)?;
        let own = process_of_certificate(&read_certificates(&config.tls.certificate)?);
        if own.as_ref() != Some(identity.process_id()) {
            let path = config.tls.certificate.clone();
            return Err(MemberError::Certificate { path, expected: identity.process_id().clone() });
        }
        let opaque = Opaque::read(&config.opaque_setup, &cluster)?;
        tracing::info!(fingerprint = %opaque.fingerprint(), "the secrets for login are read");
        if !Store::exists(&path) {
            // Nothing is written for a cluster this volume does not belong to.
            records.check_named(&identity)?;
        }
        let store = Store::open(&path, &cluster, member_id(&identity))?;
        let unread = |error: TableError| StoreError::Read {
            what: "the cluster's settings",
            reason: error.to_string(),
        };
        let latest = latest_descriptor(&*store).map_err(unread)?;
        let version = query::core_version(&*store).map_err(unread)?;
        let is_upgraded = (1..CORE_VERSION_SIGNED).contains(&version);
        let integrity = Arc::new(Integrity::open(&config.data_dir, records.was_alone()));
        let group = Group::new(records, latest, identity)?;
        let log = LogStore::new(Arc::clone(&store))?;
        // Only now: a volume that is bound has a store, or has lost it.
        group.identity.bind(&cluster)?;
        opaque.stays_the_same(&config.opaque_setup, &config.data_dir)?;
        Ok(Self {
            group: Arc::new(group),
            store,
            log,
            opaque: Arc::new(opaque),
            tls,
            integrity,
            is_upgraded,
        })
    }
}
