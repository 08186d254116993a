//! Builds images that look like the official ones from Debian's programs, and pushes them.

use crate::common::http::try_http;
use crate::common::postgres;
use crate::common::shell::text;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use synod_testkit::require_peer;

const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

/// Returns the path of a file in an unpacked Debian package, or skips the test.
pub fn package_file(package: &str, path: &str) -> PathBuf {
    let peers = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/peers/deb");
    let file = peers.join(package).join(path);
    require_peer(&file);
    file.canonicalize().unwrap()
}

fn output(command: &mut Command) -> Vec<u8> {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", text(&output.stderr));
    output.stdout
}

/// An image with one layer. The layer is not compressed, which a debug build unpacks faster.
pub struct Image {
    layer: Vec<u8>,
    config: Value,
}

/// A root file system that starts out with BusyBox.
struct Root(tempfile::TempDir);

impl Root {
    fn new() -> Root {
        let root = Root(tempfile::tempdir().unwrap());
        let busybox = package_file("busybox-static", "bin/busybox");
        root.copy(&busybox, "bin/busybox");
        let applets = text(&output(Command::new(&busybox).arg("--list")));
        for applet in applets.lines().filter(|applet| *applet != "busybox") {
            symlink("busybox", root.path(&format!("bin/{applet}"))).unwrap();
        }
        root.write("etc/passwd", "root:x:0:0::/:/bin/sh\npostgres:x:70:70::/:/bin/sh\n");
        root.write("etc/group", "root:x:0:\npostgres:x:70:\n");
        root
    }

    /// Returns the path of a file, and creates its directory.
    fn path(&self, inside: &str) -> PathBuf {
        let path = self.0.path().join(inside.trim_start_matches('/'));
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        path
    }

    fn copy(&self, from: &Path, to: &str) {
        output(Command::new("cp").arg("-rL").arg(from).arg(self.path(to)));
    }

    fn write(&self, to: &str, content: &str) {
        std::fs::write(self.path(to), content).unwrap();
        std::fs::set_permissions(self.path(to), PermissionsExt::from_mode(0o755)).unwrap();
    }

    /// Copies a program and the shared libraries that it needs.
    fn install(&self, program: &Path, to: &str, library_path: &str) {
        self.copy(program, to);
        let listed = output(Command::new("ldd").arg(program).env("LD_LIBRARY_PATH", library_path));
        let listed = text(&listed);
        assert!(!listed.contains("not found"), "{listed}");
        for line in listed.lines() {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                [name, "=>", path, _] => self.copy(Path::new(path), &format!("lib/{name}")),
                [loader, _] if loader.starts_with('/') => self.copy(Path::new(loader), loader),
                _ => {}
            }
        }
    }

    fn into_image(self, config: Value) -> Image {
        let mut tar = Command::new("tar");
        tar.args(["--mode=go+rX", "-cf", "-", "-C"]).arg(self.0.path()).arg(".");
        Image { layer: output(&mut tar), config }
    }
}

/// BusyBox's web server, with a script at `/cgi-bin/visit`.
pub fn web() -> Image {
    let root = Root::new();
    root.write("www/cgi-bin/visit", include_str!("../../scenarios/compose/visit.sh"));
    root.into_image(json!({ "Cmd": ["httpd", "-f", "-p", "80", "-h", "/www"] }))
}

pub fn redis() -> Image {
    let root = Root::new();
    let directory = format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    let libraries = ["liblzf1", "libjemalloc2", "libatomic1"]
        .map(|package| package_file(package, &directory).display().to_string());
    // Debian's `redis-server` is a link to this program, which behaves according to its name.
    let program = package_file("redis-tools", "usr/bin/redis-check-rdb");
    root.install(&program, "bin/redis-server", &libraries.join(":"));
    root.into_image(json!({ "Cmd": ["redis-server"], "ExposedPorts": { "6379/tcp": {} } }))
}

pub fn postgres() -> Image {
    let root = Root::new();
    let bin = postgres::programs();
    let install_dir = bin.parent().unwrap();
    let version = install_dir.file_name().unwrap().to_string_lossy();
    for program in ["postgres", "initdb", "pg_isready"].map(|name| bin.join(name)) {
        root.install(&program, &program.to_string_lossy(), "");
    }
    let share = PathBuf::from(format!("/usr/share/postgresql/{version}"));
    for path in
        [install_dir.join("lib/plpgsql.so"), install_dir.join("lib/dict_snowball.so"), share]
    {
        root.copy(&path, &path.to_string_lossy());
    }
    root.write("entrypoint", include_str!("../../scenarios/compose/postgres.sh"));
    root.into_image(json!({
        "Entrypoint": ["/entrypoint"],
        "Env": [format!("PATH=/bin:{}", bin.display()), "PGDATA=/var/lib/postgresql/data"],
        "ExposedPorts": { "5432/tcp": {} },
        "Volumes": { "/var/lib/postgresql/data": {} },
        "StopSignal": "SIGINT",
    }))
}

impl Image {
    /// Pushes the image. `login` is the value of the `Authorization` header.
    pub fn push(&self, registry: &str, login: &str, name: &str, tag: &str) {
        let send = |method: &str, path: &str, kind: &str, body: &[u8]| {
            let headers = format!("Authorization: {login}\r\nContent-Type: {kind}\r\n");
            let response =
                try_http(registry, method, &format!("/v2/{name}/{path}"), &headers, body);
            assert!(matches!(response, Ok((201, _))), "{method} {name}/{path}: {response:?}");
        };
        let blob = |kind: &str, content: &[u8]| {
            let hex: String = Sha256::digest(content).iter().map(|b| format!("{b:02x}")).collect();
            let digest = format!("sha256:{hex}");
            let path = format!("blobs/uploads/?digest={digest}");
            send("POST", &path, "application/octet-stream", content);
            json!({ "mediaType": kind, "digest": digest, "size": content.len() })
        };
        let layer = blob("application/vnd.oci.image.layer.v1.tar", &self.layer);
        let rootfs = json!({ "type": "layers", "diff_ids": [layer["digest"]] });
        let config = json!({ "os": "linux", "config": self.config, "rootfs": rootfs });
        let config =
            blob("application/vnd.oci.image.config.v1+json", config.to_string().as_bytes());
        let manifest = json!({ "schemaVersion": 2, "config": config, "layers": [layer] });
        send("PUT", &format!("manifests/{tag}"), MANIFEST_TYPE, manifest.to_string().as_bytes());
    }
}
