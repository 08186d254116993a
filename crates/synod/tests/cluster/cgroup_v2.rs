//! Task limits with cgroup v2. Many test machines have v1, so this runs in a user-mode Linux guest
//! that shares the host's root file system.

use crate::common::synod_binary;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use synod_testkit::{require_peer, scaled};

/// The guest normally needs about 30 seconds.
const WITHIN: Duration = Duration::from_secs(180);

#[test]
fn cgroup_v2_enforces_task_limits() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR"));
    let linux = source.join("../../target/peers/deb/user-mode-linux/usr/bin/linux.uml");
    require_peer(&linux);
    let dir = tempfile::tempdir().unwrap();
    let script = source.join("tests/cluster/common/guest.sh");
    let peer = |path: &str| source.join("../../target/peers/deb").join(path);
    let set = |name: &str, value: &Path| format!("{name}={}", value.display());
    let mut guest = Command::new(linux)
        .args(["mem=1500M", "rootfstype=hostfs", "rootflags=/", "rw", "con=null", "con0=null,null"])
        .args([set("init", &script), set("FOLDER", dir.path())])
        .args([
            set("RUNC", &peer("runc/usr/sbin")),
            set("BUSYBOX", &peer("busybox-static/bin/busybox")),
        ])
        .arg(set("PUSH", &source.join("tests/cluster/common/push.py")))
        .arg(set("PROGRAM", Path::new(synod_binary())))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()
        .unwrap();
    let started = Instant::now();
    while guest.try_wait().unwrap().is_none() {
        if started.elapsed() > scaled(WITHIN) {
            // Kill the whole process group, or the guest's helper processes would remain.
            let _ = Command::new("kill").args(["-9", "--", &format!("-{}", guest.id())]).status();
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    let reported = std::fs::read_to_string(dir.path().join("told")).unwrap_or_default();
    for words in [
        r#""limits":"cgroup2""#,
        "large/0 on default: out of memory: its limit is 100 MiB",
        "it fits\nsmall ends with 0",
        "daemons left: 0",
        "it sees 104857600",
        "image ends with 3",
    ] {
        assert!(reported.contains(words), "no {words:?} in:\n{reported}");
    }
    // The weights are 1 and 9.
    let ticks = reported.lines().find_map(|line| line.strip_prefix("cpu ticks ")?.split_once(' '));
    let ticks = ticks.and_then(|(a, b)| a.parse::<u32>().ok().zip(b.parse::<u32>().ok()));
    assert!(ticks.is_some_and(|(tenth, rest)| tenth > 0 && rest > 4 * tenth), "{reported}");
}
