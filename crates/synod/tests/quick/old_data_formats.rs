//! Data written by the first release opens intact on each protocol: versioned keys, a lease and a
//! file. The Raft data also has series in blocks, packed blocks and the write-ahead log.

use crate::common::{free_ports, output};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use synod_base::Version;
use synod_testkit::{scaled, wait_until};

/// The time of the last write, in Unix seconds.
const WRITTEN: i64 = 1_797_803_853;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn data_from_first_release_opens_intact() {
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/quick/data/e67fc11.tar.gz");
    let dir = tempfile::tempdir().unwrap();
    let to = dir.path().display().to_string();
    let unpack = ["-xzf", &data.display().to_string(), "-C", &to];
    assert!(output(Path::new("tar"), &unpack).0);
    for protocol in ["raft", "paxos", "zab"] {
        let ports = free_ports(2);
        let at = format!("127.0.0.1:{}", ports[0]);
        let peer = format!("127.0.0.1:{}", ports[1]);
        let log = std::fs::File::create(dir.path().join("log")).unwrap();
        let node = Command::new(env!("CARGO_BIN_EXE_synod"))
            .current_dir(dir.path())
            .args(["server", "--name", "n1", "--data-dir", protocol, "--listen-http-urls", ""])
            .args(["--listen-client-urls", &format!("http://{at}")])
            .args(["--listen-peer-urls", &format!("http://{peer}")])
            .args(["--initial-cluster-token", "old", "--monitor-retention-s", "999999999"])
            .stdin(Stdio::null())
            .stderr(log)
            .spawn();
        let _node = Node(node.unwrap());
        let run = |args: &[&str]| {
            let args = [args, &["--endpoints", &at]].concat();
            output(Path::new(env!("CARGO_BIN_EXE_synod")), &args).1
        };
        let started = Instant::now();
        while run(&["get", "k/1"]) != "value 4\n" {
            let log = || std::fs::read_to_string(dir.path().join("log")).unwrap_or_default();
            assert!(started.elapsed() < scaled(WAIT_TIMEOUT), "{protocol}: {}", log());
            std::thread::sleep(Duration::from_millis(50));
        }
        assert_eq!(run(&["get", "k/", "--prefix"]).lines().count(), 29, "{protocol}");
        assert_eq!(run(&["get", "k/1", "--rev", "33"]), "value 3\n", "{protocol}");
        assert_eq!(run(&["file", "get", "notes/a"]), "hello\n", "{protocol}");
        let leases = run(&["lease", "list"]);
        assert_eq!((run(&["get", "leased"]), leases.lines().count()), ("yes\n".into(), 1));

        // The data is migrated, but only after a snapshot.
        wait_until("the migrations", || !run(&["status"]).contains("upgrade is not finished"));
        let upgrade = output(Path::new("curl"), &["-s", &format!("http://{at}/synod/upgrade")]).1;
        assert!(upgrade.contains(&format!(r#""migrated":{}"#, Version::CURRENT)), "{upgrade}");
        assert!(dir.path().join(protocol).join("before-upgrade/main.db").exists(), "{protocol}");

        let samples = |before: i64| {
            let time = WRITTEN - before;
            let query = "query=count_over_time(queue_depth%5B50s%5D)";
            let page = format!("http://{at}/api/v1/query?{query}&time={time}");
            output(Path::new("curl"), &["-s", &page]).1
        };
        if protocol == "raft" {
            for (before, count) in [(0, "9"), (60, "8"), (120, "8")] {
                let reported = samples(before);
                assert!(
                    reported.contains(&format!("\"{count}\"]")),
                    "{before} s before: {reported}"
                );
            }
        }
    }
}
