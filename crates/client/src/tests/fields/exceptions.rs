//! What a dishonest gateway can still do, as `docs/threat-model.md` describes it. No entry may permit [`Effect::Leaks`].

use super::alter::Mutation::{Damage, Drop, Foreign, Stale, Swap};
use super::alter::{ALL_MUTATIONS, Alteration, Mutation};
use super::run::Effect::{
    self, Continues, Fails, Mislabels, Misreports, Miswrites, Omits, Rotates, SkipsRotation,
    WriteRejected,
};

pub(super) struct Exception {
    pub(super) reason: &'static str,
    /// The altered fields, separated by spaces; empty for all.
    fields: &'static str,
    mutations: &'static [Mutation],
    effects: &'static [Effect],
    /// The affected operations; empty for all.
    operations: &'static [&'static str],
    /// An operation in which the exception is needed.
    pub(super) example: &'static str,
}

impl Exception {
    pub(super) fn covers(&self, it: &Alteration<'_>) -> bool {
        let altered = it.field();
        (self.fields.is_empty() || self.fields.split_whitespace().any(|field| field == altered))
            && self.mutations.contains(&it.mutation)
            && (self.operations.is_empty() || self.operations.contains(&it.scenario.operation.name))
    }

    pub(super) fn permits(&self, it: &Alteration<'_>, effect: Effect) -> bool {
        effect != Effect::Leaks && self.covers(it) && self.effects.contains(&effect)
    }
}

pub(super) const EXCEPTIONS: &[Exception] = &[
    Exception {
        reason: "Hiding: nothing proves that a listing is complete or that an item is absent.",
        fields: "Answer.walk Answer.content Answer.holdings Answer.trash Answer.shared \
                 Answer.vaults_below WalkAnswer.steps ListResponse.entries ListResponse.digests \
                 ListVersionsResponse.versions ContentAnswer.head HoldingsAnswer.holdings \
                 HoldingsAnswer.more TrashAnswer.items TrashAnswer.next SharedAnswer.shared \
                 SharedVault.vault",
        mutations: &[Drop, Foreign, Swap, Stale],
        effects: &[Fails, Omits, WriteRejected],
        operations: &[],
        example: "list",
    },
    Exception {
        reason: "Hiding: an account can be denied, and a share can be presented as closed to a \
                 user who does not own it.",
        fields: "UserAnswer.user Entry.vault Vault.sealed_key",
        mutations: &[Drop],
        effects: &[Fails, Omits],
        operations: &[],
        example: "fingerprint",
    },
    Exception {
        reason: "Hiding: cursors and the positions of nested shares are unsigned.",
        fields: "SharedAnswer.next TrashPlace.since_ms TrashPlace.inode VaultsBelowAnswer.vaults \
                 PathAnswer.root",
        mutations: ALL_MUTATIONS,
        effects: &[Fails, Omits],
        operations: &[],
        example: "unshare",
    },
    Exception {
        reason: "Hiding: a removed file can be listed as purged or as not yet removed, and a \
                 share as closed.",
        fields: "Entry.entry Entry.attrs Entry.head Entry.vault SignedOp.sequence",
        mutations: ALL_MUTATIONS,
        effects: &[Misreports],
        operations: &["list", "list again", "list past", "shared", "shared by me", "shared with"],
        example: "list",
    },
    Exception {
        reason: "Hiding: restoring a tree treats a hidden name as removed, or as added since.",
        fields: "ListResponse.entries",
        mutations: &[Drop, Swap],
        effects: &[Rotates, Miswrites],
        operations: &["restore tree"],
        example: "restore tree",
    },
    Exception {
        reason: "Hiding: restoring a version of a hidden file replaces that file with a copy of the version.",
        fields: "Answer.walk",
        mutations: &[Swap],
        effects: &[Miswrites],
        operations: &["restore version"],
        example: "restore version",
    },
    Exception {
        reason: "Hiding: a version that is placed after the end of its name is left out.",
        fields: "Version.head SignedOp.sequence ListVersionsResponse.proofs Proofs.ops",
        mutations: ALL_MUTATIONS,
        effects: &[Omits],
        operations: &["versions of removed"],
        example: "versions of removed",
    },
    Exception {
        reason: "Hiding: nothing proves that a list of rules and purge requests is complete.",
        fields: "Answer.retention RetentionAnswer.ops RetentionAnswer.next RetentionOp.op ProvenLeaf.op",
        mutations: ALL_MUTATIONS,
        effects: &[Omits, Misreports],
        operations: &["retention"],
        example: "retention",
    },
    Exception {
        reason: "Hiding: a removal can be withheld, so that `verify` reports the entry as missing.",
        fields: "Answer.endings EndingsAnswer.ops",
        mutations: &[Drop, Foreign, Swap, Stale],
        effects: &[Omits],
        operations: &["endings"],
        example: "endings",
    },
    Exception {
        reason: "The size of history is unsigned, like usage.",
        fields: "Answer.history_size HistorySizeAnswer.version_bytes HistorySizeAnswer.trash_bytes \
                 HistorySizeAnswer.directories HistorySizeAnswer.deleted_directories HistorySizeAnswer.next",
        mutations: ALL_MUTATIONS,
        effects: &[Mislabels],
        operations: &["history size"],
        example: "history size",
    },
    Exception {
        reason: "Denial of service: tickets, tokens and hints that the cluster rejects, or that \
                 claim another release.",
        fields: "Entry.ticket ContentAnswer.ticket ListResponse.next_page_token ListResponse.at \
                 ListResponse.purged WalkAnswer.at MomentAnswer.history_since Vault.kind Vault.group \
                 Vault.group_epoch Vault.cited_group",
        mutations: ALL_MUTATIONS,
        effects: &[Fails, Omits, WriteRejected],
        operations: &[],
        example: "stat",
    },
    Exception {
        reason: "Backdating: log positions, counts and the retention period are unsigned; times \
                 are bounded only by an op's deadline.",
        fields: "SignedOp.sequence Entry.versions_before Version.log_time_ms Holding.began_ms \
                 Holding.ended_ms Trashed.since_ms TrashAnswer.retention_ms SharedVault.since_ms \
                 RetentionAnswer.hold_ms RetentionOp.log_time_ms",
        mutations: ALL_MUTATIONS,
        effects: &[Mislabels],
        operations: &[],
        example: "versions",
    },
    Exception {
        reason: "Backdating: which revision a time or a version number stands for is unsigned.",
        fields: "Answer.moment MomentAnswer.revision Entry.versions_before",
        mutations: ALL_MUTATIONS,
        effects: &[Fails, Omits, Misreports, Miswrites],
        operations: &[
            "list past",
            "read version",
            "restore version",
            "restore on older server",
            "restore tree",
        ],
        example: "list past",
    },
    Exception {
        reason: "Backdating: a removal can be withheld, or presented as older than the kept \
                 history, where its author and time are unknown.",
        fields: "Holding.ended Trashed.ended",
        mutations: ALL_MUTATIONS,
        effects: &[Fails, Omits, Misreports],
        operations: &[
            "trash",
            "versions",
            "versions of removed",
            "undelete",
            "restore version",
            "restore on older server",
            "restore tree",
        ],
        example: "versions of removed",
    },
    Exception {
        reason: "Outcomes are unsigned: a gateway can misreport whether and when a change was \
                 applied.",
        fields: "Answer.request RequestAnswer.outcomes RequestAnswer.revision",
        mutations: ALL_MUTATIONS,
        effects: &[Fails, Misreports, Miswrites],
        operations: &["repeat put"],
        example: "repeat put",
    },
    Exception {
        reason: "Stale state: this machine has not seen these entries superseded.",
        fields: "Entry.entry Holding.entry Trashed.steps Answer.path PathAnswer.steps",
        mutations: &[Stale],
        effects: &[Fails, WriteRejected],
        operations: &[],
        example: "stat",
    },
    Exception {
        reason: "Stale state: whether a file is still removed is unsigned, so a restore may copy \
                 it instead of moving it.",
        fields: "PathAnswer.is_live PathAnswer.is_linked WhereaboutsAnswer.is_live",
        mutations: &[Drop, Damage],
        effects: &[Fails, Omits, WriteRejected, Miswrites],
        operations: &["undelete", "restore version", "restore on older server", "restore tree"],
        example: "undelete",
    },
    Exception {
        reason: "Stale state: a gateway can withhold that a key needs rotation.",
        fields: "Vault.must_renew SharedVault.vault SharedAnswer.shared Answer.shared",
        mutations: &[Drop, Stale],
        effects: &[SkipsRotation],
        operations: &["write shared file"],
        example: "write shared file",
    },
    Exception {
        reason: "Denial of service: a gateway can ask for a needless rotation.",
        fields: "Vault.must_renew",
        mutations: &[Damage],
        effects: &[Fails, WriteRejected, Rotates],
        operations: &[],
        example: "create",
    },
    Exception {
        reason: "A command on many items reports the one that failed verification, and completes \
                 the others.",
        fields: "",
        mutations: ALL_MUTATIONS,
        effects: &[Continues],
        operations: &["put tree", "sync to remote", "restore tree", "publish"],
        example: "sync to remote",
    },
    Exception {
        reason: "FIXME: an access record does not sign whether a file that is shared by itself is \
                 a symbolic link.",
        fields: "Vault.kind",
        mutations: &[Damage],
        effects: &[Misreports],
        operations: &["stat shared file", "shared", "shared by me"],
        example: "stat shared file",
    },
];
