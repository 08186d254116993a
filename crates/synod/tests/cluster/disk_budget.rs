//! Three voters on small disks survive chatty jobs, image pushes and uploads.

use crate::common::load::{Load, check};
use crate::common::shell::{run, text};
use crate::common::{Cluster, Mounted, fault_time, peers};
use crate::storage_client::{Reply, Storage, WITHIN};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use synod_testkit::{require_root, wait_for};

/// Writes 20 MB to each stream, which is more than a node keeps of a task.
const CHATTY: &str = "yes | head -c 20000000; yes | head -c 20000000 >&2";
const PAUSE: Duration = Duration::from_millis(20);

fn free_mib(dir: &Path) -> u64 {
    synod_kv_runtime::machine::disk(dir).unwrap().1 >> 20
}

/// Runs a chatty task on each node.
fn write_job_output(cluster: &Cluster, round: usize) {
    let name = |node: usize| format!("chatty-{round}-{node}");
    for node in 0..3 {
        let (name, place) = (name(node), format!("node=n{node}"));
        let job = ["job", "run", "--detach", "--anyway", "--name", &name, "--where", &place];
        let job_args = ["--cores", "0.5", "--memory", "128MiB", "--command", "sh", "-c", CHATTY];
        let output = run(&cluster.endpoints(), &[&job[..], &job_args].concat());
        assert!(output.status.success(), "{}", text(&output.stderr));
    }
    for node in 0..3 {
        wait_for("the end of a job", WITHIN, || {
            let status = text(&run(&cluster.endpoints(), &["job", "status", &name(node)]).stdout);
            // A node takes no tasks once its journal has grown into the reserve.
            let is_settled = status.contains("task 0  done") || status.contains("with a full disk");
            is_settled.then_some(()).ok_or(status)
        });
    }
}

/// Writes until the test is over and a full disk has rejected a write.
fn fill(write: impl Fn(usize) -> Reply, is_over: impl Fn() -> bool) {
    let (mut accepted, mut refused) = (0, 0);
    // 200 writes are more than a disk holds.
    while !is_over() || refused == 0 {
        match write(accepted + refused) {
            Ok(_) => accepted += 1,
            Err(error) => {
                assert!(error.starts_with("503") && error.contains("the disk is full"), "{error}");
                refused += 1;
            }
        }
        assert!(accepted < 200, "nothing is refused");
        std::thread::sleep(PAUSE);
    }
    assert!(accepted > 0, "job output is evicted to make room for objects");
}

#[test]
fn other_disk_users_leave_space_for_the_journal() {
    require_root("mount small disks");
    let mut cluster = Cluster::prepare(3, &["--jobs", "--auto-compaction-s", "10"]);
    let _disks: Vec<Mounted> = cluster.nodes.iter().map(|n| Mounted::new(&n.dir, "250m")).collect();
    let storage = Storage::start(&mut cluster);
    storage.put("/files", "").unwrap();
    let load = Load::start(&cluster, PAUSE);
    // Jobs alone write more than the disks hold. The oldest output is evicted first.
    (0..9).for_each(|round| write_job_output(&cluster, round));
    let output = |round: usize| {
        let tasks = std::fs::read_dir(cluster.nodes[0].dir.join("jobs")).unwrap().flatten();
        let name = format!("chatty-{round}-0.");
        let task = { tasks }.find(|task| task.file_name().to_string_lossy().starts_with(&name));
        let files = std::fs::read_dir(task.unwrap().path()).unwrap().flatten();
        files.filter(|file| file.file_name().to_string_lossy().starts_with("std")).count()
    };
    assert!(output(0) == 0 && output(8) > 0, "{} and {} files", output(0), output(8));

    let (started, least) = (Instant::now(), AtomicU64::new(u64::MAX));
    let is_over = || {
        least.fetch_min(cluster.nodes.iter().map(|n| free_mib(&n.dir)).min().unwrap_or(0), Relaxed);
        started.elapsed() > fault_time()
    };
    let content = |number: usize| format!("{number:08}").repeat(256 << 10);
    std::thread::scope(|scope| {
        scope.spawn(|| fill(|n| storage.put(&format!("/files/{n}"), &content(n)), is_over));
        scope
            .spawn(|| fill(|n| storage.push(&format!("image{n}"), content(n).as_bytes()), is_over));
        (9..).take_while(|_| !is_over()).for_each(|round| write_job_output(&cluster, round));
    });
    // The reserve is 96 MiB, of which the journal and the series may have taken some.
    assert!(least.load(Relaxed) >= 40, "only {least:?} MiB were free");
    load.wait_writes(40);
    for node in &mut cluster.nodes {
        let ended = node.child.as_mut().unwrap().try_wait().unwrap();
        assert_eq!(ended, None, "{} has stopped", node.name);
    }
    check(&cluster, load.finish());
    assert!(storage.get("/files/0") == Ok(content(0)), "objects are never evicted");
    // Kill the nodes before unmounting.
    (0..3).for_each(|i| cluster.kill(i));
}

/// A compressed layer with busybox and a file of this size.
fn layer(busybox: &Path, mib: u64) -> Vec<u8> {
    let root = tempfile::tempdir().unwrap();
    std::fs::copy(busybox, root.path().join("busybox")).unwrap();
    let filler = std::fs::File::create(root.path().join("filler")).unwrap();
    filler.set_len(mib << 20).unwrap();
    let tar = Command::new("tar").args(["czf", "-", "."]).current_dir(root.path()).output();
    tar.expect("tar runs").stdout
}

#[test]
fn unused_images_are_evicted_and_oversized_image_is_rejected() {
    require_root("mount a small disk and run containers");
    let (runc, busybox) = ("deb/runc/usr/sbin", "deb/busybox-static/bin/busybox");
    let (runc, busybox) = (peers().join(runc), peers().join(busybox));
    assert!(runc.exists() && busybox.exists(), "run `cargo xtask peers` first");
    let mut cluster = Cluster::prepare(1, &["--jobs"]);
    let path = format!("{}:{}", runc.display(), std::env::var("PATH").unwrap_or_default());
    cluster.nodes[0].vars.push(("PATH", path.into()));
    let dir = cluster.nodes[0].dir.clone();
    let _disk = Mounted::new(&dir, "250m");
    let storage = Storage::start(&mut cluster);
    let run_image = |mib: u64| {
        let name = format!("image{mib}");
        storage.push(&name, &layer(&busybox, mib)).unwrap();
        let job = ["job", "run", "--anyway", "--reruns", "0", "--image", &format!("{name}:1")];
        let args = [&job[..], &["--cores", "0.5", "--command", "/busybox", "true"]].concat();
        let output = run(&cluster.endpoints(), &args);
        if output.status.success() { Ok(()) } else { Err(text(&output.stderr)) }
    };
    // The disk has room for one of these at a time.
    assert_eq!([50, 51, 52].map(run_image), [Ok(()), Ok(()), Ok(())]);
    assert_eq!(std::fs::read_dir(dir.join("jobs/images")).unwrap().count(), 1);
    let refused = run_image(300).expect_err("run_image fails");
    assert!(refused.contains("the disk is full"), "{refused}");
    assert!(free_mib(&dir) > 120, "the partial image is removed");
    assert!(run(&cluster.endpoints(), &["put", "key", "value"]).status.success());
    cluster.kill(0);
}
