//! Generates code from the `.proto` files. It is checked in, so builds need no protobuf compiler.

use crate::run;
use std::path::Path;

const PROTO_CRATE: &str = "crates/keyspace/api-proto";

/// Regenerates the code and records the checksums of its sources.
pub fn write(root: &Path) -> Result<(), String> {
    let manifest = format!("{PROTO_CRATE}/generate/Cargo.toml");
    let args = ["run", "--quiet", "--locked", "--manifest-path", &manifest, "--target-dir"];
    run(root, "cargo", &[&args[..], &["target/proto"]].concat())?;
    let path = root.join(PROTO_CRATE).join("src/generated/SOURCES");
    std::fs::write(&path, sources(root)?).map_err(|e| format!("{}: {e}", path.display()))
}

/// Checks that the generated code matches the current `.proto` files.
pub fn check(root: &Path) -> Result<(), String> {
    let recorded = std::fs::read_to_string(root.join(PROTO_CRATE).join("src/generated/SOURCES"));
    match recorded.is_ok_and(|recorded| sources(root).is_ok_and(|now| now == recorded)) {
        true => Ok(()),
        false => Err(format!("{PROTO_CRATE}/proto has changed: run `cargo xtask proto`")),
    }
}

/// Returns one line per file, with its checksum and name.
fn sources(root: &Path) -> Result<String, String> {
    let dir = root.join(PROTO_CRATE).join("proto");
    let mut lines = Vec::new();
    for entry in std::fs::read_dir(&dir).map_err(|e| format!("{}: {e}", dir.display()))?.flatten() {
        let text = std::fs::read(entry.path()).map_err(|e| e.to_string())?;
        // FNV-1a is enough to detect changes.
        let hash = text.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
        });
        lines.push(format!("{hash:016x} {}\n", entry.file_name().to_string_lossy()));
    }
    lines.sort_unstable();
    Ok(lines.concat())
}
