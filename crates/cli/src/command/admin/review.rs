//! Describes a proposal's changes for review. Administrators sign based on this text, so it must cover every signed
//! field, including unexpected changes.

use std::path::Path;

use anyhow::Result;
use coffer_client::Administration;
use coffer_model::descriptor::{Descriptor, Member, ReplacementPolicy, StorageNode};
use coffer_model::hash::payload_hash;
use coffer_model::id::ClusterId;
use coffer_model::order::{Decision, Order};
use coffer_model::proposal::{Proposal, Proposed, Review};
use coffer_model::recovery::{Recovery, restore_code};
use coffer_model::signing::PublicKey;
use serde_json::{Value, json};

use crate::ui::output::{self, bytes_text, time_text};

/// The current settings with which a proposal is compared.
pub(super) struct CurrentSettings {
    cluster: ClusterId,
    descriptor: Descriptor,
    retention_ms: u64,
    /// The default quota.
    quota_bytes: Option<u64>,
}

impl CurrentSettings {
    pub(super) async fn ask(cluster: &mut Administration, proposal: &Proposal) -> Result<Self> {
        let settings = cluster.refresh_for(proposal).await?;
        if !settings.is_verified {
            output::remark(
                "warning: the gateway reports a restored member, so nobody confirms the descriptor that this proposal is \
                 compared with",
            );
        }
        Ok(Self {
            cluster: cluster.cluster(),
            descriptor: cluster.descriptor().clone(),
            retention_ms: settings.retention_ms,
            quota_bytes: settings.default_quota_bytes,
        })
    }

    /// Describes the proposal, one line per change.
    pub(super) fn changes(&self, review: &Review) -> Vec<String> {
        match &review.proposed {
            Proposed::Descriptor(next) => descriptor_changes(&self.cluster, &self.descriptor, next),
            Proposed::Order { order, user } => {
                vec![self.order_change(order, user.as_ref().map(|user| user.as_str()))]
            }
        }
    }

    fn order_change(&self, order: &Order, user: Option<&str>) -> String {
        match &order.what {
            Decision::Retention { ms } => format!(
                "keep deleted files for {}, then purge them permanently (now: {})",
                time_text(*ms),
                time_text(self.retention_ms)
            ),
            Decision::PurgeHold { ms } => {
                format!(
                    "let purges and changed retention rules take effect after {}",
                    time_text(*ms)
                )
            }
            Decision::DefaultRule { rule: Some(rule) } => format!(
                "in directories without a retention rule, permanently remove history after {} unless the rule {rule} keeps it",
                time_text(self.retention_ms)
            ),
            Decision::DefaultRule { rule: None } => "remove the default retention rule".to_owned(),
            Decision::Quota { home: Some(home), bytes } => {
                let subject = user.map_or_else(
                    || format!("home {home}"),
                    |user| format!("the home of {user} ({home})"),
                );
                let wanted = bytes.map_or_else(
                    || "no longer has an individual quota".to_owned(),
                    |bytes| format!("gets a quota of {}", bytes_text(bytes)),
                );
                format!("{subject} {wanted}")
            }
            Decision::Quota { home: None, bytes } => format!(
                "set the default quota to {} (now: {})",
                quota_text(*bytes),
                quota_text(self.quota_bytes)
            ),
            Decision::Invite { invite, expires } => format!(
                "allow one registration with the invite that has hash {invite}, until {}",
                output::log_time_text(expires.unix_ms())
            ),
            Decision::Suspend { principal, suspended } => {
                let subject = user.map_or_else(|| format!("user {principal}"), str::to_owned);
                if *suspended {
                    format!("suspend {subject} and revoke all sessions of {subject}")
                } else {
                    format!("allow {subject} to log in again")
                }
            }
        }
    }
}

/// Formats a proposal's changes and signatures as text.
pub(super) fn proposal_text(review: &Review, changes: &[String]) -> String {
    let mut text = match &review.proposed {
        Proposed::Descriptor(next) => format!("descriptor {} proposes:", next.number),
        Proposed::Order { order, .. } => format!("order {} proposes:", order.number),
    };
    for change in changes {
        text += &format!("\n  {change}");
    }
    let (signed, quorum) = (review.signed_by.len(), review.quorum);
    text += &format!("\nsigned by {signed} of {quorum} administrators:");
    for key in &review.signed_by {
        text += &format!("\n  {key}");
    }
    for key in &review.not_counted {
        text += &format!("\n  {key} (not an administrator; ignored)");
    }
    text
}

pub(super) fn signatures_json(review: &Review, file: &Path) -> Value {
    let keys = |keys: &[PublicKey]| keys.iter().map(ToString::to_string).collect::<Vec<_>>();
    let (what, number) = match &review.proposed {
        Proposed::Descriptor(next) => ("descriptor", next.number),
        Proposed::Order { order, .. } => ("order", order.number),
    };
    json!({
        "proposal": file.display().to_string(), "record": what, "number": number,
        "signed_by": keys(&review.signed_by), "not_counted": keys(&review.not_counted),
        "quorum": review.quorum, "lacking": review.missing_signatures(),
    })
}

fn descriptor_changes(cluster: &ClusterId, current: &Descriptor, next: &Descriptor) -> Vec<String> {
    // Destructure exhaustively, so that a new field cannot be overlooked. The number and the link to the previous
    // descriptor have already been checked.
    let Descriptor {
        suite,
        number: _,
        previous: _,
        nonce,
        authority,
        administrators,
        quorum,
        members,
        nodes,
        cosigners,
        replacement,
        open_registration,
    } = next;
    let mut lines = Vec::new();
    let recovery = Recovery::between(current, next);
    if let Some(recovery) = recovery {
        let codes: Vec<String> =
            members.iter().map(|member| restore_code(cluster, member, &recovery)).collect();
        lines.push(format!("RECOVERY: continue from revision {} of {}, and lose all later changes (restore code {})", recovery.common, output::log_time_text(recovery.time_ms()), codes.join(", ")));
    }
    let (before, after) = (&current.administrators, administrators);
    lines.extend(difference(before, after).map(|key| format!("remove administrator {key}")));
    lines.extend(difference(after, before).map(|key| format!("add administrator {key}")));
    if *quorum != current.quorum || before.len() != after.len() {
        lines.push(format!(
            "{quorum} of {} administrators must sign (now: {} of {})",
            after.len(),
            current.quorum,
            before.len()
        ));
    }
    members_changes(&current.members, members, &mut lines);
    nodes_changes(&current.nodes, nodes, &mut lines);
    let (before, after) = (&current.cosigners, cosigners);
    lines.extend(difference(before, after).map(|key| format!("remove cosigner {key}")));
    lines.extend(difference(after, before).map(|key| format!("add cosigner {key}")));
    if *replacement != current.replacement {
        let (wanted, old) = (policy_text(replacement), policy_text(&current.replacement));
        lines.push(format!("replace lost volumes automatically: {wanted} (now: {old})"));
    }
    if *open_registration != current.open_registration {
        lines.push(if *open_registration {
            "allow anyone to register (now: invite only)".to_owned()
        } else {
            "require an invite to register (now: open)".to_owned()
        });
    }
    if *authority != current.authority {
        lines.push(format!(
            "change the certificate authority to {} (now: {})",
            fingerprint(authority),
            fingerprint(&current.authority)
        ));
    }
    if *suite != current.suite || *nonce != current.nonce && recovery.is_none() {
        lines.push(
            "change the cipher suite or nonce (warning: no coffer command proposes this)"
                .to_owned(),
        );
    }
    if lines.is_empty() {
        lines.push("no changes except the descriptor number or the order of entries".to_owned());
    }
    lines
}

fn members_changes(current: &[Member], next: &[Member], lines: &mut Vec<String>) {
    for Member { id, key, address } in current {
        if next.iter().all(|member| member.id != *id) {
            lines.push(format!("remove member {id} at {address:?} (key {key})"));
        }
    }
    for Member { id, key, address } in next {
        match current.iter().find(|member| member.id == *id) {
            None => lines.push(format!("add member {id} at {address:?} (key {key})")),
            Some(before) if before.address != *address => {
                lines.push(format!("move member {id} to {address:?} (now: {:?})", before.address));
            }
            Some(_) => {}
        }
    }
}

fn nodes_changes(current: &[StorageNode], next: &[StorageNode], lines: &mut Vec<String>) {
    let zone_text =
        |zone: &str| if zone.is_empty() { "none".to_owned() } else { format!("{zone:?}") };
    for StorageNode { id, key, zone, weight } in current {
        if next.iter().all(|node| node.id != *id) {
            let zone = zone_text(zone);
            lines.push(format!(
                "remove storage node {id} (zone {zone}, weight {weight}, key {key})"
            ));
        }
    }
    for StorageNode { id, key, zone, weight } in next {
        let Some(before) = current.iter().find(|node| node.id == *id) else {
            let zone = zone_text(zone);
            lines.push(format!("add storage node {id} (zone {zone}, weight {weight}, key {key})"));
            continue;
        };
        if before.zone != *zone {
            let (zone, old) = (zone_text(zone), zone_text(&before.zone));
            lines.push(format!("move storage node {id} to zone {zone} (now: {old})"));
        }
        if before.weight != *weight {
            let old = before.weight;
            lines.push(format!("set the weight of storage node {id} to {weight} (now: {old})"));
        }
    }
}

fn difference<'a, T: PartialEq>(from: &'a [T], to: &'a [T]) -> impl Iterator<Item = &'a T> {
    from.iter().filter(|item| !to.contains(item))
}

fn policy_text(policy: &Option<ReplacementPolicy>) -> String {
    match policy {
        None => "never".to_owned(),
        Some(ReplacementPolicy { silent_ms_min, join_token }) => format!(
            "when unreachable for {}, using the join token with hash {join_token}",
            time_text(*silent_ms_min)
        ),
    }
}

fn fingerprint(certificate: &[u8]) -> String {
    payload_hash(certificate).to_string()
}

fn quota_text(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "unlimited".to_owned(), bytes_text)
}

#[cfg(test)]
mod tests;
