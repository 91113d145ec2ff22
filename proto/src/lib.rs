//! The wire: code generated from `coffer/v1` (the sealed API) and `coffer/internal/v1` (what the
//! processes say to each other), and the one mapping between our errors and gRPC statuses.

/// The sealed API.
#[allow(missing_docs, clippy::all, unreachable_pub)]
pub mod v1 {
    tonic::include_proto!("coffer.v1");
}

/// Messages with passwords, tokens or content in them (`PRIVATE` in build.rs), printed without.
macro_rules! printed_by_name_only {
    ($($message:ident),*) => {$(
        impl std::fmt::Debug for v1::$message {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($message)).finish_non_exhaustive()
            }
        }
    )*};
}

printed_by_name_only!(
    RegisterRequest,
    RegisterResponse,
    LoginRequest,
    LoginResponse,
    ChangePasswordRequest,
    ChangePasswordResponse,
    PurgeRequest,
    SetRetentionRuleRequest,
    SessionToken,
    OpenConsoleRequest,
    OpenConsoleResponse,
    RecoverRequest,
    RecoverResponse,
    CreateDownloadResponse,
    PutRequest,
    GetResponse,
    WriteUploadRequest,
    PutStreamRequest,
    GetStreamResponse,
    SendMessageRequest,
    ListMessagesResponse,
    Message
);

/// What the processes of a cluster say to each other.
#[allow(missing_docs, clippy::all, unreachable_pub)]
pub mod internal {
    tonic::include_proto!("coffer.internal.v1");
}

pub mod ask;
mod pieces;
pub use pieces::InPieces;

/// The encoded descriptors of all files, for reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The largest message either side takes: 4 MiB of payload and what stands around it.
pub const MESSAGE_BYTES_MAX: usize = 6 << 20;
/// The most chunk bytes in one call.
pub const CHUNK_BYTES_PER_CALL: usize = 4 << 20;
/// The most chunks in one call.
pub const CHUNKS_PER_CALL: usize = 256;
/// The most chunk ids in one `RenewReceipts` call.
pub const RENEWALS_PER_CALL: usize = 4096;
/// The most queries in one `Read`.
pub const QUERIES_PER_READ: usize = 64;
/// The most rows of a name's history, or of the trash, in one answer.
pub const PAST_ROWS_PER_QUERY: usize = 256;
/// The most earlier access records that come with the requested one.
pub const EARLIER_RECORDS_MAX: u32 = 1024;
/// The most names in one `EndingsQuery`.
pub const NAMES_PER_ENDINGS: usize = 1024;
/// The most slots in one range of a query.
pub const SLOTS_PER_QUERY: u64 = 1024;
/// The most entries in one page.
pub const PAGE_SIZE_MAX: u32 = 1000;
/// The most sessions a node asks about along with the feed.
pub const SESSIONS_PER_FEED: usize = 1024;
/// The most events in one page.
pub const EVENTS_PER_PAGE: u32 = 1000;
/// The most files, directories or actions that events are asked for by.
pub const EVENT_FILTERS_MAX: usize = 64;
/// The most files that a peer says it has.
pub const FILES_PER_PEER: usize = 1024;
/// The most addresses of one peer.
pub const ADDRESSES_PER_PEER: usize = 8;
/// The most files that sources are asked for in one call.
pub const FILES_PER_FIND: usize = 64;
/// The most bytes one write ticket allows.
pub const TICKET_BYTES_MAX: u64 = 1 << 30;

/// The most bytes of plain content in one call of the files API.
pub const CONTENT_BYTES_MAX: usize = 4 << 20;

/// The reasons of refusals that tell of an attack, a fault or overload. Each has a counter from the start, and
/// stands in docs/operations.md.
pub const REFUSALS: [&str; 58] = [
    "AMBIGUOUS_SEAT",
    "BUNDLE_REJECTED",
    "CAPACITY_FULL",
    "CHUNK_ID_INVALID",
    "CHUNK_TOO_LARGE",
    "CLIENT_TOO_OLD",
    "CLOCKS_DIFFER",
    "DATA_TAMPERED",
    "DENIED",
    "DISK_FAILED",
    "DISK_FULL",
    "DISMISSED",
    "ENROLMENT_DENIED",
    "FOREIGN_VOLUME",
    "GATEWAY_CLOCK",
    "ID_TAKEN",
    "KEY_CHANGED",
    "LOCAL_CUSTODY",
    "LOGIN_EXPIRED",
    "NAME_NOT_ALLOWED",
    "NOT_AN_ADMINISTRATOR",
    "NOT_A_BACKUP",
    "NOT_A_HOLDER",
    "NOT_A_MEMBER",
    "NOT_A_SIBLING",
    "NOT_IN_DESCRIPTOR",
    "NOT_LEADER",
    "NOT_READY",
    "NOT_SILENT",
    "NOT_YOURS",
    "NO_POLICY",
    "NO_QUORUM",
    "OTHER_LOG",
    "OVERLOADED",
    "RESTORED",
    "ROLLED_BACK",
    "SESSION_CLOSED",
    "SESSION_ENDED",
    "SESSION_PROOF_EXPIRED",
    "SESSION_PROOF_INVALID",
    "SESSION_REQUIRED",
    "STORE_DAMAGED",
    "STORE_FAILED",
    "STORE_POISONED",
    "TICKET_BUDGET",
    "TICKET_EXPIRED",
    "TICKET_FOREIGN",
    "TICKET_FORGED",
    "TICKET_NOT_ALLOWED",
    "TOKEN_MALFORMED",
    "TOKEN_REQUIRED",
    "TOKEN_UNKNOWN",
    "TOKEN_WRONG",
    "TOO_FEW_NODES",
    "TOO_MANY_ATTEMPTS",
    "TOO_SLOW",
    "WRONG_PASSWORD",
    "WRONG_TOKEN",
];

/// The other reasons: mistakes of callers, and answers that belong to normal work. They are counted together.
pub const OTHER_REASONS: [&str; 108] = [
    "ANSWER_TOO_LARGE",
    "ANSWER_UNREADABLE",
    "ARCHIVE_TOO_LARGE",
    "ARGUMENT_INVALID",
    "AUTHORITY_FAILED",
    "BEHIND",
    "BUSY",
    "CATCHING_UP",
    "CHUNK_EMPTY",
    "CLUSTER_UNAVAILABLE",
    "CONSOLE_DISABLED",
    "CONTENT_MISSING",
    "CONTENT_TOO_LARGE",
    "CORE_VERSION",
    "DEADLINE_PASSED",
    "DECOY_UNKNOWN",
    "DESCRIPTOR_TOO_LARGE",
    "DIRECTORY_NOT_EMPTY",
    "ENGINE_FAILED",
    "ENROLMENT_INVALID",
    "FILE_EXISTS",
    "FILE_NOT_FOUND",
    "FINDING_UNKNOWN",
    "HASH_INVALID",
    "INODE",
    "INTO_ITSELF",
    "INVALID",
    "INVITE_MALFORMED",
    "INVITE_REQUIRED",
    "IS_A_DIRECTORY",
    "LAYOUTS_PENDING",
    "LAYOUT_CHANGED",
    "LAYOUT_UNSIGNED",
    "LINK_UNKNOWN",
    "LISTING_GONE",
    "LOGIN_MESSAGE",
    "MALFORMED",
    "MEMBER_RUNNING",
    "NAME",
    "NAME_INVALID",
    "NAME_TAKEN",
    "NODE",
    "NODE_IN_USE",
    "NOT_APPLIED",
    "NOT_A_DIRECTORY",
    "NOT_A_FILE",
    "NOT_A_REPLACEMENT",
    "NOT_COMPARED",
    "NOT_FOUND",
    "NOT_INDEXED",
    "NOT_NEXT",
    "NOT_RESTORED",
    "NO_CLUSTER",
    "NO_HISTORY",
    "NO_MEMBER",
    "NO_RANDOMNESS",
    "NO_SNAPSHOTS",
    "NO_SUCH_SEAT",
    "OBJECT",
    "ORDER_TOO_LARGE",
    "OTHER_HOME",
    "PAGE_SIZE",
    "PAGE_TOKEN",
    "PAGE_TOKEN_INVALID",
    "PASSWORD_INVALID",
    "PATH_INVALID",
    "PATTERN_TOO_LONG",
    "PEER_UNREACHABLE",
    "PROOF_REFUSED",
    "PURGED",
    "QUERIES",
    "QUOTA_EXCEEDED",
    "READ_FAILED",
    "RECORD_REFUSED",
    "REFUSED",
    "REPLY",
    "REPORT",
    "REQUEST_ID_TOO_LONG",
    "SESSION_UNKNOWN",
    "SIGNATURE_INVALID",
    "SLOT_RANGE",
    "SNAPSHOT_DAMAGED",
    "SNAPSHOT_FOREIGN",
    "SNAPSHOT_GONE",
    "SNAPSHOT_STALLED",
    "SNAPSHOT_UNDER_WAY",
    "SNAPSHOT_VERSION",
    "STALE_REPORT",
    "STATE_GONE",
    "STOPPING",
    "STREAM_MALFORMED",
    "TAGS",
    "TICKET_BYTES",
    "TOO_DEEP",
    "TOO_MANY_ALERT_SETTINGS",
    "TOO_MANY_CHUNKS",
    "TOO_MANY_CLAIMS",
    "TOO_MANY_PEERS",
    "TRANSFER_CANCELLED",
    "TRANSFER_UNKNOWN",
    "UNSUPPORTED",
    "UPLOAD_FINISHED",
    "UPLOAD_GAP",
    "UPLOAD_INCOMPLETE",
    "UPLOAD_UNKNOWN",
    "USER_UNKNOWN",
    "VERSION_CONFLICT",
    "WRONG_RECOVERY_CODE",
];

/// Every method there is, as it stands in a call (`/package.Service/Method`), with its kind as metrics call it.
pub fn methods() -> Vec<(String, &'static str)> {
    use prost::Message;
    // The bytes are made by our own build.
    let files = prost_types::FileDescriptorSet::decode(DESCRIPTORS).unwrap_or_default();
    let mut methods = vec![("/grpc.health.v1.Health/Check".to_owned(), "unary")];
    for file in &files.file {
        for service in &file.service {
            for method in &service.method {
                let kind = match (method.client_streaming(), method.server_streaming()) {
                    (false, false) => "unary",
                    (true, false) => "client_stream",
                    (false, true) => "server_stream",
                    (true, true) => "bidi_stream",
                };
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                methods.push((path, kind));
            }
        }
    }
    methods
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn methods_are_named_as_calls_name_them() {
        let methods = methods();
        for wanted in ["/coffer.v1.ChunkService/PutChunks", "/coffer.v1.DirectoryService/Read"] {
            assert!(methods.iter().any(|(method, _)| method == wanted), "{methods:?}");
        }
        assert!(REFUSALS.is_sorted() && OTHER_REASONS.is_sorted());
        assert!(OTHER_REASONS.iter().all(|reason| !REFUSALS.contains(reason)));
    }
}
