//! Measures migration from etcd to Synod and back, by snapshot (compared with `etcdutl`) and by a
//! live follower. After each step, the new server must have etcd's hash, leases and users.

use super::servers::{ChildGuard, free_port, fresh_dir, spawn, status_kib, wait_until};
use super::{build, describe_machine, publish};
use crate::peers;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

/// Number of batches of a hundred keys.
const BATCHES: &str = "10000";
const LEASES: usize = 100;
const ROOT: &str = "--user=root:root";

/// Both sides' programs and the directory in which the nodes run.
struct Bench {
    synod: PathBuf,
    /// The directory with `etcd`, `etcdctl` and `etcdutl`.
    etcd: PathBuf,
    dir: PathBuf,
}

/// A single node.
struct Node {
    dir: String,
    client: String,
    peer: String,
}

impl Node {
    /// Returns the flags common to all tools that create a data directory.
    fn data_dir_flags(&self) -> [String; 2] {
        [format!("--data-dir={}", self.dir), format!("--initial-cluster=default={}", self.peer)]
    }
}

fn output(command: &mut Command) -> Result<String, String> {
    let out = command.output().map_err(|e| format!("{command:?}: {e}"))?;
    match out.status.success() {
        true => Ok(String::from_utf8_lossy(&out.stdout).into_owned()),
        false => Err(format!("{command:?}: {}", String::from_utf8_lossy(&out.stderr))),
    }
}

/// Waits until a program exits successfully or `is_done`. Returns the elapsed seconds and peak
/// memory in MiB.
fn cost(child: &mut Child, is_done: impl Fn() -> bool) -> Result<String, String> {
    let started = Instant::now();
    let mut most = 0f64;
    let mut end = None;
    wait_until("a program's end", || {
        most = most.max(status_kib(child.id(), "VmHWM:") / 1024.0);
        end = child.try_wait().ok().flatten();
        end.is_some() || is_done()
    })?;
    match end {
        Some(end) if !end.success() => Err(format!("a program failed: {end}")),
        _ => Ok(format!("{:.1} s, {most:.0} MiB", started.elapsed().as_secs_f64())),
    }
}

fn measure_command(command: &mut Command) -> Result<String, String> {
    let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    let mut child = ChildGuard(vec![child.map_err(|e| e.to_string())?]);
    cost(&mut child.0[0], || false).map_err(|reason| format!("{command:?}: {reason}"))
}

impl Bench {
    fn node(&self, name: &str) -> Result<Node, String> {
        let url = || free_port().map(|port| format!("http://127.0.0.1:{port}"));
        Ok(Node { dir: self.dir.join(name).display().to_string(), client: url()?, peer: url()? })
    }

    fn ctl(&self, node: &Node, args: &str) -> Command {
        let mut command = Command::new(self.etcd.join("etcdctl"));
        command.args([ROOT, "--command-timeout=120s", "--endpoints", &node.client]);
        command.args(args.split(' '));
        command
    }

    /// Starts either server with etcd's flags. Also returns the seconds until it responds.
    fn start(&self, node: &Node, is_synod: bool) -> Result<(ChildGuard, f64), String> {
        let Node { dir, client, peer } = node;
        let mut args: Vec<String> = is_synod.then(|| "etcd".into()).into_iter().collect();
        args.extend(node.data_dir_flags());
        args.extend(["listen", "advertise"].map(|how| format!("--{how}-client-urls={client}")));
        args.extend(["listen", "initial-advertise"].map(|how| format!("--{how}-peer-urls={peer}")));
        args.push("--bcrypt-cost=4".into());
        let program = if is_synod { self.synod.clone() } else { self.etcd.join("etcd") };
        let started = Instant::now();
        let log = PathBuf::from(format!("{dir}.log"));
        let running = ChildGuard(vec![spawn(&program, &args, &log)?]);
        let ready =
            || std::fs::read_to_string(&log).is_ok_and(|log| log.contains("ready to serve"));
        wait_until("a server", ready)?;
        output(&mut self.ctl(node, "get none"))?;
        Ok((running, started.elapsed().as_secs_f64()))
    }

    fn fill(&self, node: &Node) -> Result<(), String> {
        let batches = ["bench", "batch", "--fill", "--clients", "16", "--keys", BATCHES];
        output(Command::new(&self.synod).args(batches).args(["--endpoints", &node.client]))?;
        for n in 0..LEASES {
            let granted = output(&mut self.ctl(node, "lease grant 3600"))?;
            let id = granted.split(' ').nth(1).ok_or("etcdctl names no lease")?;
            output(&mut self.ctl(node, &format!("put leased/{n} v --lease {id}")))?;
        }
        let users = [
            "user add root:root",
            "user grant-role root root",
            "user add ann:ann",
            "role add app",
            "role grant-permission app read leased/ --prefix",
            "user grant-role ann app",
            "auth enable",
        ];
        users.iter().try_for_each(|step| output(&mut self.ctl(node, step)).map(drop))
    }

    /// Returns the keyspace hash, the leases and a user's permissions.
    fn state(&self, node: &Node) -> Result<(String, Vec<String>), String> {
        let hash = output(&mut self.ctl(node, "endpoint hashkv"))?;
        let mut lines = Vec::new();
        for args in ["lease list", "user get ann", "role get app", "get leased/7 --user=ann:ann"] {
            lines.extend(output(&mut self.ctl(node, args))?.lines().map(str::to_owned));
        }
        lines.sort();
        Ok((hash.split(',').nth(1).unwrap_or_default().trim().to_owned(), lines))
    }

    fn etcdutl(&self, file: &str, node: &Node) -> Result<String, String> {
        let mut restore = Command::new(self.etcd.join("etcdutl"));
        restore.args(["snapshot", "restore", file]).args(node.data_dir_flags());
        measure_command(restore.arg(format!("--initial-advertise-peer-urls={}", node.peer)))
    }

    /// Measures one column of the table.
    fn round_trip(&self) -> Result<[String; 9], String> {
        let [first, again, restored, back, following] =
            ["first", "again", "restored", "back", "following"].map(|name| self.node(name));
        let first = first?;
        let again = again?;
        let restored = restored?;
        let back = back?;
        let [theirs, ours] =
            ["theirs.db", "ours.db"].map(|f| self.dir.join(f).display().to_string());
        let (etcd, _) = self.start(&first, false)?;
        self.fill(&first)?;
        let state = self.state(&first)?;
        let continues = |node: &Node, is_synod| {
            let (running, seconds) = self.start(node, is_synod)?;
            let found = self.state(node)?;
            let reason =
                || format!("{}: hash {}, not {}, or other leases", node.dir, found.0, state.0);
            (found == state).then(|| (running, format!("{seconds:.1} s"))).ok_or_else(reason)
        };
        let etcd_saves =
            measure_command(&mut self.ctl(&first, &format!("snapshot save {theirs}")))?;
        let etcdutl = self.etcdutl(&theirs, &again)?;
        let (_, etcd_starts) = continues(&again, false)?;
        let restore = ["snapshot", "restore", &theirs, "--bump-revision=0"];
        let restores = measure_command(
            Command::new(&self.synod).args(restore).args(restored.data_dir_flags()),
        )?;
        let (synod, starts) = continues(&restored, true)?;
        let saves = measure_command(&mut self.ctl(&restored, &format!("snapshot save {ours}")))?;
        drop(synod);
        let takes_back = self.etcdutl(&ours, &back)?;
        continues(&back, false)?;
        let following = following?;
        let (in_step, pause) = self.take_over(&first, etcd, &following)?;
        continues(&following, true)?;
        Ok([etcd_saves, etcdutl, etcd_starts, restores, starts, in_step, pause, saves, takes_back])
    }

    /// Measures the follower's cost to catch up, and the time from the switch until the new node
    /// responds.
    fn take_over(
        &self,
        etcd: &Node,
        running: ChildGuard,
        new: &Node,
    ) -> Result<(String, String), String> {
        let words =
            |what: &str| ["takeover", what, ROOT, "--endpoints", &etcd.client].map(String::from);
        let log = self.dir.join("follow.log");
        let args = [&words("follow")[..], &new.data_dir_flags()].concat();
        let mut copy = ChildGuard(vec![spawn(&self.synod, &args, &log)?]);
        let is_in_sync = || std::fs::read_to_string(&log).is_ok_and(|log| log.contains("in sync"));
        let in_step = cost(&mut copy.0[0], is_in_sync)?;
        let started = Instant::now();
        output(Command::new(&self.synod).args(words("switch")))?;
        let requested_stop =
            || std::fs::read_to_string(&log).is_ok_and(|log| log.contains("stop etcd"));
        wait_until("the copy's request to stop etcd", requested_stop)?;
        drop(running);
        cost(&mut copy.0[0], || false)?;
        self.start(new, true)?;
        Ok((in_step, format!("{:.1} s", started.elapsed().as_secs_f64())))
    }
}

/// `cargo xtask compare takeover`.
pub fn takeover(root: &Path) -> Result<(), String> {
    let synod = build(root)?;
    let etcd = peers::newest_etcd(root)?;
    let bench = Bench { synod, etcd, dir: fresh_dir(root, "takeover")? };
    let costs = bench.round_trip()?;
    let _ = std::fs::remove_dir_all(&bench.dir);
    let mut text = format!(
        "Machine: {}.\n\n\
         - The peer is etcd {}. One node holds a million keys of 256 bytes, {LEASES} leases, and some users.\n\
         - Each step runs once. The table shows its duration and, for a command, its peak memory.\n\
         - After each server start, the benchmark verifies that `etcdctl endpoint hashkv`, the leases and one \
         user's permissions match the original etcd.\n\n\
         | step | cost |\n\
         |---|---|\n",
        describe_machine(),
        peers::NEWEST_ETCD,
    );
    let rows = [
        "`etcdctl snapshot save` from etcd",
        "`etcdutl snapshot restore` of that file",
        "etcd startup after the restore",
        "`synod keyspace snapshot restore` of that file",
        "Synod startup after the restore",
        "`synod tool takeover follow` until it is in sync",
        "from `synod tool takeover switch` until Synod responds",
        "`etcdctl snapshot save` from Synod",
        "`etcdutl snapshot restore` of that file",
    ];
    for (name, cost) in rows.iter().zip(costs) {
        let _ = writeln!(text, "| {name} | {cost} |");
    }
    eprint!("{text}");
    publish(root, "takeover", &text)
}
