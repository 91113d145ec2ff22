//! Opens and validates a member's descriptors, identity, certificates and store at startup.

use std::sync::Arc;

use coffer_login::Opaque;
use coffer_metadata_core::state::CORE_VERSION_SESSIONS;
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

/// A member's opened and validated on-disk state.
pub(super) struct Opened {
    pub(super) group: Arc<Group>,
    pub(super) store: Arc<Store>,
    pub(super) log: LogStore,
    pub(super) opaque: Arc<Opaque>,
    pub(super) tls: Arc<LiveTls>,
    pub(super) integrity: Arc<Integrity>,
    /// Whether the store predates signed answers, so that gateways of that release may still be running.
    pub(super) is_upgraded: bool,
}

impl Opened {
    /// Runs [`Self::open`] on a blocking thread.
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
            // Rejects another cluster's volume.
            identity.bind(&cluster)?;
        }
        let tls = LiveTls::load(config.tls.clone(), ClientAuth::Required)?;
        let certificate_id = process_of_certificate(&read_certificates(&config.tls.certificate)?);
        if certificate_id.as_ref() != Some(identity.process_id()) {
            let path = config.tls.certificate.clone();
            return Err(MemberError::Certificate { path, expected: identity.process_id().clone() });
        }
        let opaque = Opaque::read(&config.opaque_setup, &cluster)?;
        tracing::info!(fingerprint = %opaque.fingerprint(), "loaded the login secret");
        if !Store::exists(&path) {
            // Do not create a store unless the descriptor lists this member.
            records.check_listed(&identity)?;
        }
        let store = Store::open(&path, &cluster, member_id(&identity))?;
        let read_error = |error: TableError| StoreError::Read {
            what: "the cluster's settings",
            reason: error.to_string(),
        };
        let latest = latest_descriptor(&*store).map_err(read_error)?;
        let version = query::core_version(&*store).map_err(read_error)?;
        let is_upgraded = (1..CORE_VERSION_SESSIONS).contains(&version);
        let integrity = Arc::new(Integrity::open(&config.data_dir, records.was_alone()));
        let group = Group::new(records, latest, identity)?;
        let log = LogStore::new(Arc::clone(&store))?;
        // Bind the volume to the cluster last, so that a bound volume without a store is known to have lost its store.
        group.identity.bind(&cluster)?;
        opaque.check_fingerprint(&config.opaque_setup, &config.data_dir)?;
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
