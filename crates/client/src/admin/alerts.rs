//! Attack detection findings and decoy files. Findings come from the metadata leader and are not verified. A change of
//! the settings succeeds only with the leader's signed acknowledgement.

use coffer_crypto::random::random_bytes;
use coffer_model::acknowledgement::{Acknowledged, Nonce};
use coffer_model::audit::{AlertAction, AlertRequest, EVENT_QUERY_MS_MAX};
use coffer_model::id::InodeId;
use coffer_model::name::RemotePath;
use coffer_model::object::Kind;
use coffer_model::signing::Signer;
use coffer_proto::v1 as pb;
use coffer_service::grpc::status::{Reason, known_reason};
use tonic::Status;

use crate::admin::{Administration, signature_message};
use crate::session::Session;
use crate::transport::Transport;
use crate::types::clock::wall_clock_ms;
use crate::types::error::ClientError;
use crate::util::boxed;

impl Session {
    /// A page of the findings about this user and their files.
    #[boxed]
    pub async fn findings(
        &self,
        request: pb::ListFindingsRequest,
    ) -> Result<pb::ListFindingsResponse, ClientError> {
        let connection = self.connection();
        let request = pb::ListFindingsRequest { administrator: None, ..request };
        connection
            .transport
            .list_findings(Some(&connection.login().credentials), request)
            .await
            .map_err(rejected)
    }

    /// Fills in the paths of the findings' files, as far as the user can see them.
    #[boxed]
    pub async fn add_paths(&self, findings: &mut [pb::Finding]) -> Result<(), ClientError> {
        let inodes = |finding: &pb::Finding| -> Vec<InodeId> {
            finding.inodes.iter().filter_map(|id| InodeId::try_from(id.as_ref()).ok()).collect()
        };
        let paths = self.paths_of(&findings.iter().flat_map(inodes).collect()).await?;
        for finding in findings {
            finding.paths = inodes(finding)
                .iter()
                .filter_map(|id| paths.get(id))
                .map(RemotePath::exact)
                .collect();
        }
        Ok(())
    }

    /// Marks a file as a decoy: access to it raises a finding.
    #[boxed]
    pub async fn watch_file(&self, path: &RemotePath) -> Result<(), ClientError> {
        let stat = self.stat(path).await?;
        let inode = stat.inode.filter(|_| stat.kind == Kind::File);
        let inode = inode.ok_or_else(|| ClientError::NotAFile { what: path.to_string() })?;
        let nonce: Nonce = random_bytes();
        let request = pb::WatchFileRequest {
            inode: inode.as_bytes().to_vec().into(),
            nonce: nonce.to_vec().into(),
            ..Default::default()
        };
        let (connection, login) = (self.connection(), self.connection().login());
        let response = connection.transport.watch_file(Some(&login.credentials), request).await;
        let response = response.map_err(|status| match rejected(status) {
            ClientError::Denied { .. } => ClientError::Denied {
                what: "a decoy must be in your home, or in the home of a group that you administer"
                    .to_owned(),
            },
            error => error,
        })?;
        let expected = (&nonce, &Acknowledged::Decoy(inode));
        connection.members.check_acknowledgement(&response.acknowledgement, expected, None).await
    }
}

impl Administration {
    /// A page of all findings.
    #[boxed]
    pub async fn findings(
        &self,
        administrator: &(dyn Signer + Sync),
        request: pb::ListFindingsRequest,
    ) -> Result<pb::ListFindingsResponse, ClientError> {
        let administrator = self.sign_alert(administrator, AlertAction::ListFindings);
        let request = pb::ListFindingsRequest { administrator, ..request };
        self.transport.list_findings(None, request).await.map_err(rejected)
    }

    /// Marks a finding, and similar later ones, as expected until `until_ms`. Zero clears the mark.
    #[boxed]
    pub async fn expect_finding(
        &self,
        administrator: &(dyn Signer + Sync),
        id: &str,
        until_ms: u64,
        any_network: bool,
    ) -> Result<(), ClientError> {
        let action = AlertAction::ExpectFinding { id: id.to_owned(), until_ms, any_network };
        let nonce: Nonce = random_bytes();
        let request = pb::ExpectFindingRequest {
            id: id.to_owned(),
            until_ms,
            any_network,
            administrator: self.sign_alert(administrator, action.clone()),
            nonce: nonce.to_vec().into(),
        };
        let response = self.transport.expect_finding(None, request).await.map_err(rejected)?;
        let expected = (&nonce, &Acknowledged::Alert(&action));
        self.members.check_acknowledgement(&response.acknowledgement, expected, None).await
    }

    /// Lists all decoy files.
    #[boxed]
    pub async fn watched_files(
        &self,
        administrator: &(dyn Signer + Sync),
    ) -> Result<Vec<pb::WatchedFile>, ClientError> {
        let administrator = self.sign_alert(administrator, AlertAction::ListWatchedFiles);
        let response = self
            .transport
            .list_watched_files(None, pb::ListWatchedFilesRequest { administrator })
            .await;
        Ok(response.map_err(rejected)?.files)
    }

    /// Makes a decoy an ordinary file again.
    #[boxed]
    pub async fn unwatch_file(
        &self,
        administrator: &(dyn Signer + Sync),
        file: InodeId,
    ) -> Result<(), ClientError> {
        let (action, nonce): (_, Nonce) = (AlertAction::UnwatchFile(file), random_bytes());
        let request = pb::UnwatchFileRequest {
            inode: file.as_bytes().to_vec().into(),
            administrator: self.sign_alert(administrator, action.clone()),
            nonce: nonce.to_vec().into(),
        };
        let response = self.transport.unwatch_file(None, request).await.map_err(rejected)?;
        let expected = (&nonce, &Acknowledged::Alert(&action));
        self.members.check_acknowledgement(&response.acknowledgement, expected, None).await
    }

    fn sign_alert(
        &self,
        administrator: &(dyn Signer + Sync),
        action: AlertAction,
    ) -> Option<pb::AlertSignature> {
        let signed_until_ms = wall_clock_ms().saturating_add(EVENT_QUERY_MS_MAX / 2);
        let signed = AlertRequest { action, signed_until_ms }.sign(&self.cluster(), administrator);
        Some(pb::AlertSignature { signed_until_ms, signature: Some(signature_message(&signed)) })
    }
}

fn rejected(status: Status) -> ClientError {
    match known_reason(&status) {
        Some(Reason::FindingUnknown) => ClientError::not_found("this finding"),
        Some(Reason::DecoyUnknown) => ClientError::not_found("this decoy"),
        Some(Reason::PageToken) => ClientError::WrongPageToken,
        Some(Reason::ArgumentInvalid | Reason::TooManyAlertSettings) => ClientError::Invalid {
            what: coffer_model::text::one_line(status.message()).into_owned(),
        },
        _ => ClientError::of_status(&status),
    }
}
