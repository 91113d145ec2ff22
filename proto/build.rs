//! Generates the gRPC code from the `.proto` files, without `protoc`.

use std::path::PathBuf;

const PROTO_FILES: [&str; 17] = [
    "coffer/v1/directory.proto",
    "coffer/v1/chunk.proto",
    "coffer/v1/login.proto",
    "coffer/v1/cluster.proto",
    "coffer/v1/admin.proto",
    "coffer/v1/inquiry.proto",
    "coffer/v1/audit.proto",
    "coffer/v1/files.proto",
    "coffer/v1/account.proto",
    "coffer/v1/transfers.proto",
    "coffer/v1/permissions.proto",
    "coffer/v1/peers.proto",
    "coffer/internal/v1/audit.proto",
    "coffer/internal/v1/authority.proto",
    "coffer/internal/v1/backup.proto",
    "coffer/internal/v1/member.proto",
    "coffer/internal/v1/storage.proto",
];

/// Messages that contain passwords, tokens or content. Their `Debug` output omits all fields.
const PRIVATE: [&str; 22] = [
    "coffer.v1.RegisterRequest",
    "coffer.v1.RegisterResponse",
    "coffer.v1.LoginRequest",
    "coffer.v1.LoginResponse",
    "coffer.v1.ChangePasswordRequest",
    "coffer.v1.ChangePasswordResponse",
    "coffer.v1.PurgeRequest",
    "coffer.v1.SetRetentionRuleRequest",
    "coffer.v1.SessionToken",
    "coffer.v1.OpenConsoleRequest",
    "coffer.v1.OpenConsoleResponse",
    "coffer.v1.RecoverRequest",
    "coffer.v1.RecoverResponse",
    "coffer.v1.CreateDownloadResponse",
    "coffer.v1.PutRequest",
    "coffer.v1.GetResponse",
    "coffer.v1.WriteUploadRequest",
    "coffer.v1.PutStreamRequest",
    "coffer.v1.GetStreamResponse",
    "coffer.v1.SendMessageRequest",
    "coffer.v1.ListMessagesResponse",
    "coffer.v1.Message",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=coffer");
    let mut compiler = protox::Compiler::new(["."])?;
    compiler.include_imports(true).include_source_info(true).open_files(PROTO_FILES)?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        .skip_debug(PRIVATE)
        .compile_fds(compiler.file_descriptor_set())?;
    Ok(())
}
