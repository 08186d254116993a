//! Builds a container image for `docker load`: a tar archive with one layer and two JSON files.

use super::tar::Tar;
use super::{Program, SourceRevision, sha256};
use serde_json::json;

/// The UID that the binary runs as, normally unused on a host.
pub const USER: u32 = 65_532;
/// The image's data directory.
const DATA: &str = "data";
const PROGRAM: &str = "usr/bin/synod";
const SECOND: u64 = 1_000_000_000;

/// Builds the archive. `authorities` is the CA bundle for outgoing TLS, and `copyright` holds the
/// licence notices for the binary.
pub fn pack(
    program: &Program,
    authorities: &[u8],
    copyright: &str,
    source: &SourceRevision,
) -> Vec<u8> {
    let mut layer = Tar::new(source.time);
    layer.file(PROGRAM, 0o755, &program.bytes);
    layer.file("etc/ssl/certs/ca-certificates.crt", 0o644, authorities);
    layer.file("usr/share/doc/synod/copyright", 0o644, copyright.as_bytes());
    layer.dir("tmp", 0o1777, 0);
    layer.dir(DATA, 0o700, USER);
    let layer = layer.finish();
    let config = config(&sha256(&layer), program.arch.name, source).to_string();

    let layer_name = format!("{}.tar", sha256(&layer));
    let config_name = format!("{}.json", sha256(config.as_bytes()));
    let tags = [format!("synod:{}", source.version), "synod:latest".to_owned()];
    let manifest = json!([{ "Config": config_name, "RepoTags": tags, "Layers": [layer_name] }]);
    let mut image = Tar::new(source.time);
    image.file("manifest.json", 0o644, manifest.to_string().as_bytes());
    image.file(&config_name, 0o644, config.as_bytes());
    image.file(&layer_name, 0o644, &layer);
    image.finish()
}

/// Returns the image configuration.
fn config(layer: &str, arch: &str, source: &SourceRevision) -> serde_json::Value {
    let program = format!("/{PROGRAM}");
    json!({
        "architecture": arch,
        "os": "linux",
        "created": source.created_at(),
        "config": {
            "User": format!("{USER}:{USER}"),
            "Env": ["PATH=/usr/bin"],
            "Entrypoint": [program],
            "Cmd": ["server"],
            // A node stores its data under its working directory.
            "WorkingDir": format!("/{DATA}"),
            "Volumes": { format!("/{DATA}"): {} },
            "ExposedPorts": { "2379/tcp": {}, "2380/tcp": {}, "7070/tcp": {} },
            "StopSignal": "SIGTERM",
            "Healthcheck": {
                "Test": ["CMD", program, "status", "--ready"],
                "Interval": 10 * SECOND,
                "Timeout": 10 * SECOND,
                "StartPeriod": 60 * SECOND,
                "StartInterval": SECOND,
                "Retries": 3,
            },
            "Labels": {
                "org.opencontainers.image.title": "synod",
                "org.opencontainers.image.description": "Coordination of distributed systems in one binary",
                "org.opencontainers.image.licenses": "MIT OR Apache-2.0",
                "org.opencontainers.image.version": source.version,
                "org.opencontainers.image.revision": source.revision,
                "org.opencontainers.image.created": source.created_at(),
            },
        },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{layer}")] },
        "history": [{ "created": source.created_at(), "created_by": "cargo xtask package" }],
    })
}
