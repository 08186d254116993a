//! Writes `src/generated` from the `.proto` files, without protoc: `cargo xtask proto`. It is
//! outside the workspace, so that building Synod does not build a protobuf compiler.

use prost::Message;
use std::path::Path;

const FILES: [&str; 10] = [
    "mvccpb",
    "authpb",
    "etcdserverpb",
    "v3lockpb",
    "v3electionpb",
    "health",
    "synod",
    "synod_file",
    "synod_cells",
    "synod_resource",
];

/// Messages with a password or a token. `src/lib.rs` says how they are printed.
const SECRET: [&str; 5] = [
    ".authpb.User",
    ".etcdserverpb.AuthenticateRequest",
    ".etcdserverpb.AuthenticateResponse",
    ".etcdserverpb.AuthUserAddRequest",
    ".etcdserverpb.AuthUserChangePasswordRequest",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let crate_dir = Path::new(env!("CARGO_MANIFEST_DIR")).parent().ok_or("no parent")?;
    let proto = crate_dir.join("proto");
    let files = FILES.map(|name| proto.join(format!("{name}.proto")));
    let descriptors = protox::compile(&files, [&proto])?;
    let out = crate_dir.join("src/generated");
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    tonic_prost_build::configure()
        .bytes(".")
        .skip_debug(SECRET)
        .out_dir(out)
        .compile_fds(descriptors)?;
    Ok(())
}
