//! Tests of the release packages: `cargo xtask qualify packages` builds them and runs these tests.

mod container;
mod deb;
mod image;
mod machine;
mod net;

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use synod_testkit::{require_program, require_root, scaled};

/// Returns the workspace directory.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

/// A package that `cargo xtask package` made.
fn package(name: &str) -> PathBuf {
    let path = root().join("target/package").join(name);
    assert!(path.exists(), "{} is missing: run `cargo xtask package`", path.display());
    path
}

fn static_binary() -> PathBuf {
    package(if cfg!(target_arch = "x86_64") { "synod-linux-amd64" } else { "synod-linux-arm64" })
}

#[test]
fn names_resolve_whatever_nsswitch_lists() {
    require_root("enter other distributions");
    require_program("mmdebstrap", "apt install mmdebstrap");

    let status = Command::new("python3")
        .args(["-B", "xtask/tests/debian/names.py"])
        .arg(static_binary())
        .arg("target/debian/names")
        .current_dir(root())
        .status();
    assert!(status.unwrap().success());
}

/// Flags must behave the same in every build, and only this suite runs a release build.
#[test]
fn node_creates_its_cluster_file() {
    let dir = tempfile::tempdir().unwrap();
    let ports = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [clients, peers] = ports.map(|port| port.local_addr().unwrap());
    let mut node = Command::new(static_binary())
        .args(["server", "--cluster-file=cluster.pem", "--listen-http-urls="])
        .arg(format!("--listen-client-urls=https://{clients}"))
        .arg(format!("--advertise-client-urls=https://{clients}"))
        .arg(format!("--listen-peer-urls=https://{peers}"))
        .arg(format!("--initial-advertise-peer-urls=https://{peers}"))
        .arg(format!("--initial-cluster=default=https://{peers}"))
        .current_dir(&dir)
        .spawn()
        .unwrap();
    let started = Instant::now();
    while !dir.path().join("cluster.pem").exists() {
        let ended = node.try_wait().unwrap();
        assert!(
            ended.is_none() && started.elapsed() < scaled(Duration::from_secs(20)),
            "{ended:?}"
        );
        std::thread::sleep(Duration::from_millis(50));
    }
    node.kill().and_then(|()| node.wait()).unwrap();
}
