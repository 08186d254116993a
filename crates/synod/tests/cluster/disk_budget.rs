//! Voters on small disks survive chatty jobs, image pushes, uploads, writes of keys, and tasks that
//! fill their volumes.

use crate::common::load::{Load, check};
use crate::common::shell::{fails_with, run, succeeds, text, try_synod};
use crate::common::{Cluster, Mounted, block_on, fault_time, peers};
use crate::storage_client::{Reply, Storage, WITHIN};
use crate::storage_quotas::{deploy_writer, keeps_running, wait_for_status};
use std::io::Read;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use synod_client::{Client, SessionOptions};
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
        let name = name(node);
        let place = format!("node=n{node}");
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
    let mut accepted = 0;
    let mut refused = 0;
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

    let started = Instant::now();
    let least = AtomicU64::new(u64::MAX);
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
fn layer(busybox: &Path, mib: u64, is_sparse: bool) -> Vec<u8> {
    let root = tempfile::tempdir().unwrap();
    std::fs::copy(busybox, root.path().join("busybox")).unwrap();
    let filler = std::fs::File::create(root.path().join("filler")).unwrap();
    filler.set_len(mib << 20).unwrap();
    let mut tar = Command::new("tar");
    tar.args(["czf", "-", "--format=gnu"]).args(is_sparse.then_some("--sparse")).arg(".");
    let tar = tar.current_dir(root.path()).output();
    tar.expect("tar runs").stdout
}

#[test]
fn unused_images_are_evicted_and_oversized_image_is_rejected() {
    require_root("mount a small disk and run containers");
    let runc = "deb/runc/usr/sbin";
    let busybox = "deb/busybox-static/bin/busybox";
    let runc = peers().join(runc);
    let busybox = peers().join(busybox);
    assert!(runc.exists() && busybox.exists(), "run `cargo xtask peers` first");
    let mut cluster = Cluster::prepare(1, &["--jobs"]);
    let path = format!("{}:{}", runc.display(), std::env::var("PATH").unwrap_or_default());
    cluster.nodes[0].vars.push(("PATH", path.into()));
    let dir = cluster.nodes[0].dir.clone();
    let _disk = Mounted::new(&dir, "250m");
    let storage = Storage::start(&mut cluster);
    let run_layer = |mib: u64, is_sparse: bool| {
        let name = format!("image{mib}");
        storage.push(&name, &layer(&busybox, mib, is_sparse)).unwrap();
        let job = ["job", "run", "--anyway", "--reruns", "0", "--image", &format!("{name}:1")];
        let args = [&job[..], &["--cores", "0.5", "--command", "/busybox", "true"]].concat();
        let output = run(&cluster.endpoints(), &args);
        if output.status.success() { Ok(()) } else { Err(text(&output.stderr)) }
    };
    let run_image = |mib| run_layer(mib, false);
    // The disk has room for one of these at a time.
    assert_eq!([50, 51, 52].map(run_image), [Ok(()), Ok(()), Ok(())]);
    assert_eq!(std::fs::read_dir(dir.join("jobs/images/layers")).unwrap().count(), 1);
    let refused = run_image(300).expect_err("run_image fails");
    assert!(refused.contains("the disk is full"), "{refused}");
    let refused = run_layer(2_048, true).expect_err("the holes do not fit");
    assert!(refused.contains("the disk is full"), "{refused}");
    assert!(free_mib(&dir) > 120, "the partial image is removed");
    assert!(run(&cluster.endpoints(), &["put", "key", "value"]).status.success());
    let job = "job run --anyway --reruns 0 --image image50:1 --cores 0.5 --command /busybox sh -c";
    let fill = "while :; do /busybox head -c 1000000 /dev/zero >> /big; /busybox sleep 0.05; done";
    fails_with(&cluster.endpoints(), job, &[fill], "killed: it was filling its node's disk");
    assert!(run(&cluster.endpoints(), &["put", "key", "value"]).status.success());
    cluster.kill(0);
}

/// Overwrites one file with contents that do not compress, and returns the first error.
fn overwrite_until_refused(endpoint: &str) -> String {
    block_on(async {
        let client = Client::connect(&[endpoint.to_owned()]).await.unwrap();
        let session = client.open_session(SessionOptions::default()).await.unwrap();
        let mut random = std::fs::File::open("/dev/urandom").unwrap();
        let mut contents = vec![0; 256 << 10];
        for _ in 0..2_000 {
            random.read_exact(&mut contents).unwrap();
            if let Err(error) = session.files().set("big", contents.clone()).await {
                return error.to_string();
            }
        }
        panic!("nothing is refused");
    })
}

#[test]
fn history_of_one_file_does_not_fill_the_smallest_disk() {
    require_root("mount small disks");
    let mut cluster = Cluster::prepare(3, &["--jobs"]);
    let disks = cluster.nodes.iter().zip(["600m", "600m", "250m"]);
    let _disks: Vec<Mounted> = disks.map(|(node, size)| Mounted::new(&node.dir, size)).collect();
    cluster.start_all();
    let at = cluster.endpoint(0);
    succeeds(&at, "put old value", &[]);
    let refusal = overwrite_until_refused(&at);
    assert!(refusal.contains("the disk of member n2 is nearly full"), "{refusal}");
    let large = "x".repeat(64 << 10);
    fails_with(&at, "put key", &[&large], "nearly full");
    succeeds(&at, "del old", &[]);
    succeeds(&at, "job run --anyway --where node=n0 --cores 0.5 --command true", &[]);
    succeeds(&at, "file del big", &[]);
    let revision = cluster.status(0).unwrap().header.unwrap().revision;
    succeeds(&at, &format!("compact {revision}"), &[]);
    wait_for("room for large writes", WITHIN, || try_synod(&at, "put key", &[&large]));
    assert_eq!(cluster.nodes[2].child.as_mut().unwrap().try_wait().unwrap(), None);
    (0..3).for_each(|i| cluster.kill(i));
}

#[test]
fn task_that_fills_its_volume_is_killed_and_its_neighbour_is_not() {
    require_root("mount a small disk");
    let mut cluster = Cluster::prepare(1, &["--jobs"]);
    let dir = cluster.nodes[0].dir.clone();
    let _disk = Mounted::new(&dir, "300m");
    cluster.start_all();
    let at = cluster.endpoints();
    deploy_writer(&at, "shop-db", "n0", 100, 1_000);
    keeps_running(&at, "shop-db", || {
        deploy_writer(&at, "blog-hog", "n0", 0, 1_000_000);
        wait_for_status(&at, "blog-hog", "killed: it was filling its node's disk");
        wait_for_status(&at, "blog-hog", "waits for space");
    });
    assert!(free_mib(&dir) >= 80, "only {} MiB are free", free_mib(&dir));
    let volumes = std::fs::read_dir(dir.join("jobs/volumes")).unwrap().flatten();
    let sizes = volumes.map(|volume| volume.path().join("data/file").metadata().unwrap().len());
    assert!(sizes.min() > Some(1_000_000), "the volumes keep their data");
    succeeds(&at, "put key value", &[]);
    for job in ["shop-db", "blog-hog"] {
        succeeds(&at, "job stop", &[job]);
    }
    cluster.kill(0);
}
