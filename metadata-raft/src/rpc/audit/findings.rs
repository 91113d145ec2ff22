//! RPCs for findings, alert suppressions (expectations), decoy files and client reports.

use std::cmp::Reverse;
use std::sync::Arc;

use coffer_detect::{Alerts, AlertsError, Finding, Id, Rule, Scope, Subject, marks};
use coffer_metadata_core::query;
use coffer_model::acknowledgement::Acknowledged;
use coffer_model::audit::AlertAction;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::object::Kind;
use coffer_proto::v1 as pb;
use coffer_service::grpc::status::{Reason, status};
use coffer_service::observe::audit::note_of;
use tonic::{Code, Request, Status};

use super::sync::save_alerts;
use super::{Audit, overseen_by};
use crate::cluster::clock::unix_ms;
use crate::context::status::{invalid, store_failed};
use crate::context::{authorised, reading};
use crate::rpc::acts::act_on;
use crate::rpc::directory::queries::inode;
use crate::storage::store::View;
use crate::tasks::detection::push;

const FINDINGS_PER_PAGE: usize = 100;
/// Maximum duration of an alert suppression.
const EXPECT_MS_MAX: u64 = 366 * 24 * 60 * 60 * 1000;

impl Audit {
    pub(super) async fn findings(
        &self,
        request: Request<pb::ListFindingsRequest>,
    ) -> Result<pb::ListFindingsResponse, Status> {
        let note = note_of(&request);
        let proof = match &request.get_ref().administrator {
            Some(signed) => {
                self.authorise(AlertAction::ListFindings, Some(signed), &note).map(|()| None)?
            }
            None => Some(self.context.proof(&request)?),
        };
        let message = request.into_inner();
        let after = parse_token(&message.page_token)?;
        if after.is_none() {
            self.collect_pending(proof.clone()).await;
        }
        let (confirmed, detection) = (self.view().await?, Arc::clone(&self.detection));
        reading(move || {
            let view = &confirmed.view;
            let reader = match proof {
                Some(proof) => Some(Reader::of(view, authorised(view, &proof, &note)?)?),
                None => None,
            };
            let detector = detection.detector();
            let alerts = &detector.alerts;
            let matches_request = |finding: &&Finding| {
                finding.last_ms >= message.since_ms
                    && (message.id.is_empty() || message.id == finding.id)
                    && after.as_ref().is_none_or(|after| position(finding) > *after)
            };
            let visible = alerts.findings().filter(matches_request).filter_map(|finding| {
                let seen = reader
                    .as_ref()
                    .map_or_else(|| Some(finding.clone()), |it| it.visible_part(finding))?;
                Some((seen, alerts.expected_until_ms(finding)))
            });
            let mut findings: Vec<_> = visible.collect();
            let assessment = alerts.assessment().filter(|_| reader.is_none());
            let assessment =
                assessment.and_then(|it| serde_json::to_string(it).ok()).unwrap_or_default();
            drop(detector);
            findings.sort_by_cached_key(|(finding, _)| position(finding));
            let last =
                findings.get(FINDINGS_PER_PAGE - 1).filter(|_| findings.len() > FINDINGS_PER_PAGE);
            let next_page_token = last.map(|(last, _)| format!("{}.{}", last.detected_ms, last.id));
            findings.truncate(FINDINGS_PER_PAGE);
            Ok(pb::ListFindingsResponse {
                findings: findings
                    .into_iter()
                    .map(|(it, until_ms)| describe(view, it, until_ms))
                    .collect(),
                next_page_token: next_page_token.unwrap_or_default(),
                disabled: !detection.config.enabled,
                assessment,
            })
        })
        .await
    }

    pub(super) async fn expect(
        &self,
        request: Request<pb::ExpectFindingRequest>,
    ) -> Result<pb::ExpectFindingResponse, Status> {
        let note = note_of(&request);
        let pb::ExpectFindingRequest { id, until_ms, any_network, administrator, nonce } =
            request.into_inner();
        let action = AlertAction::ExpectFinding { id: id.clone(), until_ms, any_network };
        self.authorise(action.clone(), administrator.as_ref(), &note)?;
        let now_ms = unix_ms();
        if until_ms > now_ms + EXPECT_MS_MAX {
            return Err(invalid(
                Reason::ArgumentInvalid,
                "a finding can be expected for at most 366 days",
            ));
        }
        self.change(|alerts| {
            alerts.expect(&id, until_ms, any_network, now_ms)?;
            note.add(|subject| {
                subject.object = Some(format!("finding {id}"));
                subject.detail = Some(match until_ms > now_ms {
                    true => format!("{}{until_ms}", marks::UNTIL),
                    false => marks::ENDED.to_owned(),
                });
            });
            Ok(())
        })
        .await?;
        let acknowledgement = self.acknowledge(&nonce, &Acknowledged::Alert(&action));
        Ok(pb::ExpectFindingResponse { acknowledgement })
    }

    pub(super) async fn add_decoy(
        &self,
        request: Request<pb::WatchFileRequest>,
    ) -> Result<pb::WatchFileResponse, Status> {
        let (note, proof) = (note_of(&request), self.context.proof(&request)?);
        let file = inode(&request.get_ref().inode)?;
        note.acts(vec![act_on("watch_file", Some(&file))]);
        let confirmed = self.view().await?;
        let checked = reading(move || {
            let view = &confirmed.view;
            let user = authorised(view, &proof, &note)?;
            let (_, homes) = overseen_by(view, user)?;
            let found = query::belongs_to(view, &file).map_err(store_failed)?;
            match found.filter(|(home, _)| homes.contains(home)) {
                Some((home, Kind::File)) => Ok((user, home)),
                Some(_) => Err(status(
                    Code::FailedPrecondition,
                    Reason::NotAFile,
                    "a decoy must be a regular file",
                    &[],
                )),
                None => {
                    let text = "a decoy must be in your home, or in the home of a group that you administer";
                    Err(status(Code::PermissionDenied, Reason::Denied, text, &[]))
                }
            }
        });
        let (user, home) = checked.await?;
        let subject = Acknowledged::Decoy(file);
        let (file, home, user) = (Id(*file.as_bytes()), Id(*home.as_bytes()), Id(*user.as_bytes()));
        self.change(|alerts| alerts.add_decoy(file, home, user, unix_ms())).await?;
        let acknowledgement = self.acknowledge(&request.get_ref().nonce, &subject);
        Ok(pb::WatchFileResponse { acknowledgement })
    }

    pub(super) async fn decoys(
        &self,
        request: Request<pb::ListWatchedFilesRequest>,
    ) -> Result<pb::ListWatchedFilesResponse, Status> {
        let signed = request.get_ref().administrator.as_ref();
        self.authorise(AlertAction::ListWatchedFiles, signed, &note_of(&request))?;
        let confirmed = self.view().await?;
        let decoys: Vec<_> = self.detection.detector().alerts.decoys().cloned().collect();
        reading(move || {
            let files = decoys.into_iter().map(|decoy| pb::WatchedFile {
                inode: decoy.inode.0.to_vec().into(),
                user: name_of(&confirmed.view, decoy.user),
                since_ms: decoy.since_ms,
            });
            Ok(pb::ListWatchedFilesResponse { files: files.collect() })
        })
        .await
    }

    pub(super) async fn remove_decoy(
        &self,
        request: Request<pb::UnwatchFileRequest>,
    ) -> Result<pb::UnwatchFileResponse, Status> {
        let (note, message) = (note_of(&request), request.into_inner());
        let file = inode(&message.inode)?;
        let action = AlertAction::UnwatchFile(file);
        self.authorise(action.clone(), message.administrator.as_ref(), &note)?;
        note.acts(vec![act_on("unwatch_file", Some(&file))]);
        self.change(|alerts| {
            alerts.remove_decoy(Id(*file.as_bytes()), unix_ms())?;
            note.add(|subject| subject.detail = Some(marks::ENDED.to_owned()));
            Ok(())
        })
        .await?;
        let acknowledgement = self.acknowledge(&message.nonce, &Acknowledged::Alert(&action));
        Ok(pb::UnwatchFileResponse { acknowledgement })
    }

    /// Records a client's report as an audit event, from which the detector raises a finding.
    pub(super) async fn report(
        &self,
        request: Request<pb::ReportFindingRequest>,
    ) -> Result<pb::ReportFindingResponse, Status> {
        let (note, proof) = (note_of(&request), self.context.proof(&request)?);
        let pb::ReportFindingRequest { rule, files, revision } = request.into_inner();
        if !Rule::named(&rule).is_some_and(Rule::is_reported_by_clients) {
            return Err(invalid(
                Reason::ArgumentInvalid,
                "clients cannot report findings of this rule",
            ));
        }
        let confirmed = self.view().await?;
        reading(move || {
            authorised(&confirmed.view, &proof, &note)?;
            note.add(|subject| subject.detail = Some(rule));
            let mut act = act_on("report_finding", None);
            (act.objects.files, act.objects.revision) = (files, revision);
            note.acts(vec![act]);
            Ok(pb::ReportFindingResponse {})
        })
        .await
    }

    /// Changes an alert setting, and returns once a majority of the members has saved it.
    async fn change(
        &self,
        change: impl FnOnce(&mut Alerts) -> Result<(), AlertsError>,
    ) -> Result<(), Status> {
        let before = {
            let mut detector = self.detection.detector();
            let before = detector.sequence(Scope::Alerts);
            change(&mut detector.alerts).map_err(rejected)?;
            before
        };
        let mut records = Vec::new();
        self.detection.export(Scope::Alerts, before, &mut records);
        let detection = Arc::clone(&self.detection);
        reading(move || save_alerts(&detection)).await?;
        let copies = 1 + push(&self.context, records).await;
        if copies * 2 <= self.context.group.descriptor().members.len() {
            let text = "too few metadata members saved the change; they may be unreachable or not upgraded yet";
            return Err(status(Code::Unavailable, Reason::NoQuorum, text, &[]));
        }
        Ok(())
    }
}

/// A user who lists findings.
struct Reader {
    user: Subject,
    homes: Vec<InodeId>,
}

impl Reader {
    fn of(view: &View, user: PrincipalId) -> Result<Self, Status> {
        Ok(Self { user: Subject::User(Id(*user.as_bytes())), homes: overseen_by(view, user)?.1 })
    }

    /// The part of a finding that this user may see.
    fn visible_part(&self, finding: &Finding) -> Option<Finding> {
        let is_in_home =
            finding.home.is_some_and(|home| self.homes.contains(&InodeId::from_bytes(home.0)));
        let is_about_files =
            matches!(finding.rule, Rule::Watched | Rule::MassRead | Rule::MassChange);
        if finding.subject == self.user {
            // A guest who opens a decoy must not learn that it is one.
            return (is_in_home || finding.rule != Rule::Watched).then(|| finding.clone());
        }
        // Hide the count of a mass read or change, because it includes files in other homes.
        let count = if finding.rule == Rule::Watched { finding.count } else { 0 };
        (is_in_home && is_about_files).then(|| Finding {
            count,
            network: None,
            traces: Vec::new(),
            ..finding.clone()
        })
    }
}

/// The sort key of a finding: newest first.
fn position(finding: &Finding) -> (Reverse<u64>, String) {
    (Reverse(finding.detected_ms), finding.id.clone())
}

fn parse_token(token: &str) -> Result<Option<(Reverse<u64>, String)>, Status> {
    if token.is_empty() {
        return Ok(None);
    }
    let parsed = token
        .split_once('.')
        .and_then(|(time, id)| Some((Reverse(time.parse().ok()?), id.to_owned())));
    parsed
        .map(Some)
        .ok_or_else(|| invalid(Reason::PageToken, "the page token belongs to a different listing"))
}

fn name_of(view: &View, user: Id) -> String {
    let found = query::principal(view, &PrincipalId::from_bytes(user.0));
    found.ok().flatten().map_or_else(|| user.to_string(), |found| found.name)
}

fn describe(view: &View, finding: Finding, expected_until_ms: Option<u64>) -> pb::Finding {
    let now_ms = unix_ms();
    pb::Finding {
        rule: finding.rule.name().to_owned(),
        summary: finding.rule.summary().to_owned(),
        severity: finding.severity.name().to_owned(),
        subject: match finding.subject {
            Subject::User(user) => format!("user {}", name_of(view, user)),
            other => other.to_string(),
        },
        network: finding.network.map(|network| network.to_string()).unwrap_or_default(),
        first_ms: finding.first_ms,
        detected_ms: finding.detected_ms,
        last_ms: finding.last_ms,
        count: finding.count,
        inodes: finding.inodes.iter().map(|inode| inode.0.to_vec().into()).collect(),
        paths: Vec::new(),
        trace_ids: finding.traces.iter().map(ToString::to_string).collect(),
        revision: finding.revision,
        active: finding.is_active(now_ms),
        expected: finding.expected,
        expected_until_ms: expected_until_ms.filter(|until_ms| *until_ms > now_ms).unwrap_or(0),
        id: finding.id,
    }
}

fn rejected(error: AlertsError) -> Status {
    let text = error.to_string();
    match error {
        AlertsError::NoFinding => status(Code::NotFound, Reason::FindingUnknown, &text, &[]),
        AlertsError::NoDecoy => status(Code::NotFound, Reason::DecoyUnknown, &text, &[]),
        AlertsError::NotExpectable => invalid(Reason::ArgumentInvalid, &text),
        AlertsError::TooManyDecoys | AlertsError::TooManyExpectations => {
            status(Code::FailedPrecondition, Reason::TooManyAlertSettings, &text, &[])
        }
    }
}
