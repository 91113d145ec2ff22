//! The reason codes of failed calls. Their wire names are part of the API and never change.

use coffer_model::session::ProofError;

macro_rules! reasons {
    (counted { $($counted:ident = $counted_name:literal,)* } other { $($other:ident = $other_name:literal,)* }) => {
        /// A reason code that this release knows. Servers of a later release may send others.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Reason {
            $($counted,)*
            $($other,)*
        }

        impl Reason {
            /// The reasons that indicate an attack, a fault or overload. Each has its own counter, and is listed in the manual.
            /// The others are callers' mistakes or part of normal operation, and are counted together.
            pub const COUNTED: &[&str] = &[$($counted_name,)*];

            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$counted => $counted_name,)*
                    $(Self::$other => $other_name,)*
                }
            }

            /// Parses a wire name; `None` if this release does not know it.
            pub fn parse(name: &str) -> Option<Self> {
                match name {
                    $($counted_name => Some(Self::$counted),)*
                    $($other_name => Some(Self::$other),)*
                    _ => None,
                }
            }
        }
    };
}

impl From<&ProofError> for Reason {
    fn from(error: &ProofError) -> Self {
        match error {
            ProofError::Expired { .. } => Reason::SessionProofExpired,
            _ => Reason::SessionProofInvalid,
        }
    }
}

impl PartialEq<Reason> for String {
    fn eq(&self, reason: &Reason) -> bool {
        self == reason.as_str()
    }
}

reasons! {
    counted {
        AmbiguousSeat = "AMBIGUOUS_SEAT",
        BundleRejected = "BUNDLE_REJECTED",
        CapacityFull = "CAPACITY_FULL",
        ChunkIdInvalid = "CHUNK_ID_INVALID",
        ChunkTooLarge = "CHUNK_TOO_LARGE",
        ClientTooOld = "CLIENT_TOO_OLD",
        ClocksDiffer = "CLOCKS_DIFFER",
        DataTampered = "DATA_TAMPERED",
        Denied = "DENIED",
        DiskFailed = "DISK_FAILED",
        DiskFull = "DISK_FULL",
        Dismissed = "DISMISSED",
        EnrolmentDenied = "ENROLMENT_DENIED",
        ForeignVolume = "FOREIGN_VOLUME",
        GatewayClock = "GATEWAY_CLOCK",
        IdTaken = "ID_TAKEN",
        KeyChanged = "KEY_CHANGED",
        LocalCustody = "LOCAL_CUSTODY",
        LoginExpired = "LOGIN_EXPIRED",
        NameNotAllowed = "NAME_NOT_ALLOWED",
        NotAnAdministrator = "NOT_AN_ADMINISTRATOR",
        NotABackup = "NOT_A_BACKUP",
        NotAHolder = "NOT_A_HOLDER",
        NotAMember = "NOT_A_MEMBER",
        NotASibling = "NOT_A_SIBLING",
        NotInDescriptor = "NOT_IN_DESCRIPTOR",
        NotLeader = "NOT_LEADER",
        NotReady = "NOT_READY",
        NotSilent = "NOT_SILENT",
        NotYours = "NOT_YOURS",
        NoPolicy = "NO_POLICY",
        NoQuorum = "NO_QUORUM",
        OtherLog = "OTHER_LOG",
        Overloaded = "OVERLOADED",
        Restored = "RESTORED",
        RolledBack = "ROLLED_BACK",
        SessionClosed = "SESSION_CLOSED",
        SessionEnded = "SESSION_ENDED",
        SessionProofExpired = "SESSION_PROOF_EXPIRED",
        SessionProofInvalid = "SESSION_PROOF_INVALID",
        SessionRequired = "SESSION_REQUIRED",
        StoreDamaged = "STORE_DAMAGED",
        StoreFailed = "STORE_FAILED",
        StorePoisoned = "STORE_POISONED",
        TicketBudget = "TICKET_BUDGET",
        TicketExpired = "TICKET_EXPIRED",
        TicketForeign = "TICKET_FOREIGN",
        TicketForged = "TICKET_FORGED",
        TicketNotAllowed = "TICKET_NOT_ALLOWED",
        TokenMalformed = "TOKEN_MALFORMED",
        TokenRequired = "TOKEN_REQUIRED",
        TokenUnknown = "TOKEN_UNKNOWN",
        TokenWrong = "TOKEN_WRONG",
        TooFewNodes = "TOO_FEW_NODES",
        TooManyAttempts = "TOO_MANY_ATTEMPTS",
        TooManyRejections = "TOO_MANY_REJECTIONS",
        TooSlow = "TOO_SLOW",
        WrongPassword = "WRONG_PASSWORD",
        WrongToken = "WRONG_TOKEN",
    }
    other {
        AnswerTooLarge = "ANSWER_TOO_LARGE",
        AnswerUnreadable = "ANSWER_UNREADABLE",
        ArchiveTooLarge = "ARCHIVE_TOO_LARGE",
        ArgumentInvalid = "ARGUMENT_INVALID",
        AuthorityFailed = "AUTHORITY_FAILED",
        Behind = "BEHIND",
        Busy = "BUSY",
        CatchingUp = "CATCHING_UP",
        ChunkEmpty = "CHUNK_EMPTY",
        ClusterUnavailable = "CLUSTER_UNAVAILABLE",
        ConsoleDisabled = "CONSOLE_DISABLED",
        ContentMissing = "CONTENT_MISSING",
        ContentTooLarge = "CONTENT_TOO_LARGE",
        CoreVersion = "CORE_VERSION",
        DeadlinePassed = "DEADLINE_PASSED",
        DecoyUnknown = "DECOY_UNKNOWN",
        DescriptorTooLarge = "DESCRIPTOR_TOO_LARGE",
        DirectoryNotEmpty = "DIRECTORY_NOT_EMPTY",
        EngineFailed = "ENGINE_FAILED",
        EnrolmentInvalid = "ENROLMENT_INVALID",
        FileExists = "FILE_EXISTS",
        FileNotFound = "FILE_NOT_FOUND",
        FindingUnknown = "FINDING_UNKNOWN",
        HashInvalid = "HASH_INVALID",
        Inode = "INODE",
        IntoItself = "INTO_ITSELF",
        Invalid = "INVALID",
        InviteMalformed = "INVITE_MALFORMED",
        InviteRequired = "INVITE_REQUIRED",
        IsADirectory = "IS_A_DIRECTORY",
        LayoutsPending = "LAYOUTS_PENDING",
        LayoutChanged = "LAYOUT_CHANGED",
        LayoutUnsigned = "LAYOUT_UNSIGNED",
        LinkUnknown = "LINK_UNKNOWN",
        ListingExpired = "LISTING_GONE",
        LoginMessage = "LOGIN_MESSAGE",
        Malformed = "MALFORMED",
        MemberRunning = "MEMBER_RUNNING",
        Name = "NAME",
        NameInvalid = "NAME_INVALID",
        NameTaken = "NAME_TAKEN",
        Node = "NODE",
        NodeInUse = "NODE_IN_USE",
        NotApplied = "NOT_APPLIED",
        NotADirectory = "NOT_A_DIRECTORY",
        NotAFile = "NOT_A_FILE",
        NotAReplacement = "NOT_A_REPLACEMENT",
        NotCompared = "NOT_COMPARED",
        NotFound = "NOT_FOUND",
        NotIndexed = "NOT_INDEXED",
        NotNamed = "NOT_NAMED",
        NotNext = "NOT_NEXT",
        NotRestored = "NOT_RESTORED",
        NotTrusted = "NOT_TRUSTED",
        NoCluster = "NO_CLUSTER",
        NoConnection = "NO_CONNECTION",
        NoHistory = "NO_HISTORY",
        NoMember = "NO_MEMBER",
        NoRandomness = "NO_RANDOMNESS",
        NoSnapshots = "NO_SNAPSHOTS",
        NoSuchSeat = "NO_SUCH_SEAT",
        Object = "OBJECT",
        OrderTooLarge = "ORDER_TOO_LARGE",
        OtherHome = "OTHER_HOME",
        PageSize = "PAGE_SIZE",
        PageToken = "PAGE_TOKEN",
        PageTokenInvalid = "PAGE_TOKEN_INVALID",
        PasswordInvalid = "PASSWORD_INVALID",
        PathInvalid = "PATH_INVALID",
        PatternTooLong = "PATTERN_TOO_LONG",
        PeerUnreachable = "PEER_UNREACHABLE",
        ProofRefused = "PROOF_REFUSED",
        Purged = "PURGED",
        Queries = "QUERIES",
        QuotaExceeded = "QUOTA_EXCEEDED",
        ReadFailed = "READ_FAILED",
        RecordRefused = "RECORD_REFUSED",
        Refused = "REFUSED",
        Reply = "REPLY",
        Report = "REPORT",
        RequestIdTooLong = "REQUEST_ID_TOO_LONG",
        SessionUnknown = "SESSION_UNKNOWN",
        SignatureInvalid = "SIGNATURE_INVALID",
        SlotRange = "SLOT_RANGE",
        SnapshotDamaged = "SNAPSHOT_DAMAGED",
        SnapshotForeign = "SNAPSHOT_FOREIGN",
        SnapshotGone = "SNAPSHOT_GONE",
        SnapshotStalled = "SNAPSHOT_STALLED",
        SnapshotUnderWay = "SNAPSHOT_UNDER_WAY",
        SnapshotVersion = "SNAPSHOT_VERSION",
        StaleReport = "STALE_REPORT",
        StateGone = "STATE_GONE",
        Stopping = "STOPPING",
        StreamMalformed = "STREAM_MALFORMED",
        Tags = "TAGS",
        TicketBytes = "TICKET_BYTES",
        TooDeep = "TOO_DEEP",
        TooManyAlertSettings = "TOO_MANY_ALERT_SETTINGS",
        TooManyChunks = "TOO_MANY_CHUNKS",
        TooManyClaims = "TOO_MANY_CLAIMS",
        TooManyPeers = "TOO_MANY_PEERS",
        TransferCancelled = "TRANSFER_CANCELLED",
        TransferUnknown = "TRANSFER_UNKNOWN",
        Unsupported = "UNSUPPORTED",
        UploadFinished = "UPLOAD_FINISHED",
        UploadGap = "UPLOAD_GAP",
        UploadIncomplete = "UPLOAD_INCOMPLETE",
        UploadUnknown = "UPLOAD_UNKNOWN",
        UserUnknown = "USER_UNKNOWN",
        VersionConflict = "VERSION_CONFLICT",
        WrongRecoveryCode = "WRONG_RECOVERY_CODE",
    }
}
