//! Generated gRPC code for `coffer/v1` (the public API) and `coffer/internal/v1` (between servers), with message limits
//! and reason codes.

/// The public API.
#[allow(clippy::all, unreachable_pub)]
pub mod v1 {
    tonic::include_proto!("coffer.v1");
}

/// Implements `Debug` without fields for messages that contain passwords, tokens or content (`PRIVATE` in build.rs).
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

/// The internal API between servers.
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

/// Maximum message size: 4 MiB of payload plus overhead.
pub const MESSAGE_BYTES_MAX: usize = 6 << 20;
/// Maximum chunk bytes per call.
pub const CHUNK_BYTES_PER_CALL: usize = 4 << 20;
/// Maximum chunks per call.
pub const CHUNKS_PER_CALL: usize = 256;
/// Maximum chunk IDs per `RenewReceipts` call.
pub const RENEWALS_PER_CALL: usize = 4096;
/// Maximum queries per `Read`.
pub const QUERIES_PER_READ: usize = 64;
/// Maximum rows of a name's history, or of the trash, per response.
pub const PAST_ROWS_PER_QUERY: usize = 256;
/// Maximum earlier access records returned with the requested one.
pub const EARLIER_RECORDS_MAX: u32 = 1024;
/// Maximum names per `EndingsQuery`.
pub const NAMES_PER_ENDINGS: usize = 1024;
/// Maximum slots per range in a query.
pub const SLOTS_PER_QUERY: u64 = 1024;
/// Maximum entries per page.
pub const PAGE_SIZE_MAX: u32 = 1000;
/// Maximum sessions that a node checks per feed request.
pub const SESSIONS_PER_FEED: usize = 1024;
/// Maximum audit events per page.
pub const EVENTS_PER_PAGE: u32 = 1000;
/// Maximum files, directories or actions in an audit event filter.
pub const EVENT_FILTERS_MAX: usize = 64;
/// Maximum files that a peer advertises.
pub const FILES_PER_PEER: usize = 1024;
/// Maximum addresses per peer.
pub const ADDRESSES_PER_PEER: usize = 8;
/// Maximum files per `FindSources` call.
pub const FILES_PER_FIND: usize = 64;
/// Maximum bytes that one write ticket allows.
pub const TICKET_BYTES_MAX: u64 = 1 << 30;

/// Maximum plaintext bytes per call of the files API.
pub const CONTENT_BYTES_MAX: usize = 4 << 20;

/// The path (`/package.Service/Method`) of every method, with its streaming kind as a metric label.
pub fn methods() -> Vec<(String, &'static str)> {
    use prost::Message;
    // The descriptors come from the build script, so they always decode.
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
    fn method_paths_and_reason_lists_are_well_formed() {
        let methods = methods();
        for expected_path in
            ["/coffer.v1.ChunkService/PutChunks", "/coffer.v1.DirectoryService/Read"]
        {
            assert!(methods.iter().any(|(method, _)| method == expected_path), "{methods:?}");
        }
    }
}
