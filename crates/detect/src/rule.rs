//! Rule names and severities. The names are metric labels and API values, so they must never change.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Suspicious; harmless causes are common.
    Warning,
    /// Probably an attack.
    Critical,
}

impl Severity {
    pub const ALL: [Self; 2] = [Self::Warning, Self::Critical];

    /// The name in metrics and JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

macro_rules! rules {
    ($($variant:ident $name:literal $summary:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum Rule {
            $(#[doc = $summary] #[serde(rename = $name)] $variant,)*
        }

        impl Rule {
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The name in metrics and JSON.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// One sentence that explains a finding of this rule.
            pub const fn summary(self) -> &'static str {
                match self { $(Self::$variant => $summary,)* }
            }
        }
    };
}

rules! {
    Guessing "guessing" "Many logins to one account failed.",
    Guessed "guessed" "A login from a new network succeeded after several failures.",
    ManyAccounts "many_accounts" "One network tried to log in to many accounts.",
    Takeover "takeover" "A password, recovery code or key was changed from a new network.",
    Revoked "revoked" "A revoked session or a suspended account was used from a new network.",
    Probing "probing" "Many requests were denied.",
    Flood "flood" "Many requests were rejected because of overload.",
    MassRead "mass_read" "Unusually many files were read.",
    MassChange "mass_change" "Unusually many old files were overwritten or deleted.",
    Encrypted "encrypted" "A client replaced readable files with random data, as ransomware does.",
    Watched "watched" "A decoy file was read or changed.",
    SharingBurst "sharing_burst" "Access to many files or groups was changed.",
    ProtectionLowered "protection_lowered" "An administrator weakened a protection.",
    Forged "forged" "A client rejected a response that failed verification.",
    RolledBack "rolled_back" "A client received an older state than it had already seen.",
    ChangedKey "changed_key" "A client received a key that differs from the one it pinned.",
    WrongChunk "wrong_chunk" "A server or peer returned data that does not match its hash.",
    OtherLog "other_log" "A server has a different metadata log or state than a member.",
    AuditGap "audit_gap" "Audit events of a server are missing without explanation.",
}

impl Rule {
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|rule| rule.name() == name)
    }

    /// Whether clients report findings of this rule, because only they can see the evidence.
    pub const fn is_reported_by_clients(self) -> bool {
        matches!(
            self,
            Self::Encrypted | Self::Forged | Self::RolledBack | Self::ChangedKey | Self::WrongChunk
        )
    }

    /// The audit actions that can trigger the rule; empty if any action can.
    pub const fn actions(self) -> &'static [&'static str] {
        match self {
            Self::Guessing | Self::Guessed | Self::ManyAccounts => {
                &["login_unfinished", "finish_login", "get_keyring", "open_session"]
            }
            Self::Takeover => &["open_session", "update_user", "renew_user"],
            Self::Revoked | Self::Probing | Self::Flood => &[],
            Self::MassRead => &["read", "list"],
            Self::MassChange => &["commit", "remove", "rename", "move"],
            Self::Encrypted => &["create", "commit", "remove", "rename", "move", "report_finding"],
            Self::Watched => &["read", "commit", "remove"],
            Self::SharingBurst => &["share", "revoke", "create_group"],
            Self::ProtectionLowered => {
                &["give_order", "change_descriptor", "expect_finding", "unwatch_file"]
            }
            Self::Forged | Self::RolledBack | Self::ChangedKey => &["report_finding"],
            Self::WrongChunk => &["report_finding", "wrong_chunk"],
            Self::OtherLog => &["other_log"],
            Self::AuditGap => &["audit_gap"],
        }
    }
}
