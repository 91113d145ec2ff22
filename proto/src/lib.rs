//! The wire: code generated from `coffer/v1` (the sealed API) and `coffer/internal/v1` (what the
//! processes say to each other), and the one mapping between our errors and gRPC statuses.

/// The sealed API.
#[allow(clippy::all, unreachable_pub)]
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
#[allow(clippy::all, unreachable_pub)]
pub mod internal {
    tonic::include_proto!("coffer.internal.v1");
}

pub mod ask;
mod pieces;
pub mod rpcs;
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
    }
}
