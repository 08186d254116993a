//! The process that holds a lock for a command. Whatever happens to the holder, its watchdog, its
//! terminal or its lock key, the command never keeps running without the lock.

use crate::common;
use crate::common::synod_binary;

use common::Cluster;
use common::shell::{foreground_command, run, synod, text, until};
use std::io::{BufRead, BufReader, Write};
use synod_testkit::{Process, require_root, scaled};

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

fn signal(process: u32, name: &str) {
    let process = process.to_string();
    let mut kill = Command::new("kill");
    let _ = kill.args(["-s", name, &process]).stderr(Stdio::null()).status();
}

fn is_alive(process: u32) -> bool {
    // A zombie counts as dead.
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    stat.rsplit_once(')').is_some_and(|(_, after)| !after.trim_start().starts_with('Z'))
}

/// Returns the PIDs and command lines of a process's children.
fn children(parent: u32) -> Vec<(u32, String)> {
    let out = Command::new("ps").args(["-o", "pid=,args=", "--ppid", &parent.to_string()]).output();
    let line = |line: &str| {
        let (pid, args) = line.trim().split_once(' ')?;
        Some((pid.parse().ok()?, args.to_owned()))
    };
    text(&out.expect("ps runs").stdout).lines().filter_map(line).collect()
}

fn watchdog(holder: u32) -> Option<u32> {
    children(holder).into_iter().find(|(_, args)| args.ends_with(" watchdog")).map(|(pid, _)| pid)
}

/// Waits for a file, and returns the number in it.
fn number(path: &Path) -> u32 {
    let read = || std::fs::read_to_string(path).ok().filter(|text| text.ends_with('\n'));
    until("a number in a file", || read().is_some());
    read().and_then(|text| text.trim().parse().ok()).unwrap()
}

fn code(process: &mut Process) -> Option<i32> {
    let started = Instant::now();
    while started.elapsed() < scaled(Duration::from_secs(20)) {
        if let Some(status) = process.0.try_wait().unwrap() {
            return status.code();
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    panic!("it did not end");
}

/// A script that records its PID and runs until killed.
const WORK: &str = "echo $$ >\"$LOG\"; while :; do sleep 0.05; done";

struct Bench {
    cluster: Cluster,
    endpoints: String,
    dir: tempfile::TempDir,
}

impl Bench {
    fn with_nodes(nodes: usize) -> Bench {
        let cluster = Cluster::start(nodes);
        let at = cluster.endpoints();
        let dir = tempfile::tempdir().unwrap();
        Bench { cluster, endpoints: at, dir }
    }

    fn log(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn hold(&self, args: &[&str], log: &Path) -> Command {
        let mut command = synod(&self.endpoints, args);
        command.env("LOG", log).stdout(Stdio::null()).stderr(Stdio::piped());
        command
    }

    /// Runs a shell script on a pseudo-terminal. Writes to its stdin act as typed input.
    fn spawn_in_pty(&self, script: &str) -> Process {
        let bin = Path::new(synod_binary()).parent().unwrap();
        let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap_or_default());
        // The timeout bounds every wait for a line of output.
        let mut command = foreground_command("timeout");
        command.args(["--foreground", "60", "script"]);
        command.args(["-qefc", script, "/dev/null"]).env("SHELL", "/bin/sh");
        command
            .env("PATH", path)
            .env("SYNOD_ENDPOINTS", &self.endpoints)
            .env("DIR", self.dir.path());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        Process(command.spawn().expect("script starts"))
    }
}

#[test]
fn killed_watchdog_is_replaced() {
    let b = Bench::with_nodes(1);
    let log = b.log("work");
    let lock = ["lock", "l", "--ttl", "2", "--", "sh", "-c", WORK];
    let mut holder = Process(b.hold(&lock, &log).spawn().unwrap());
    let work = number(&log);
    let first = watchdog(holder.0.id()).unwrap();
    signal(first, "KILL");
    until("another watchdog", || watchdog(holder.0.id()).is_some_and(|pid| pid != first));
    std::thread::sleep(Duration::from_secs(3));
    assert!(is_alive(work), "the lock is held while its holder is alive");
    // The new watchdog kills the command when the holder dies.
    signal(holder.0.id(), "KILL");
    until("the command's end", || !is_alive(work));
    let _ = holder.0.wait();
}

/// `timeout` creates its own process group. Its processes are found through their parents, so the
/// parents must not die first from a signal that the kernel sends when the holder exits.
#[test]
fn killing_holder_kills_descendants_in_other_process_groups() {
    let b = Bench::with_nodes(1);
    let work = "timeout 60 sh -c 'echo $$ >\"$LOG\"; exec sleep 60'; true";
    let names: Vec<String> = (0..12).map(|i| format!("l{i}")).collect();
    let hold = |name: &String| {
        let lock = ["lock", name, "--", "sh", "-c", work];
        Process(b.hold(&lock, &b.log(name)).stderr(Stdio::null()).spawn().unwrap())
    };
    let holders: Vec<Process> = names.iter().map(hold).collect();
    let works: Vec<u32> = names.iter().map(|name| number(&b.log(name))).collect();
    for holder in &holders {
        signal(holder.0.id(), "KILL");
    }
    until("the end of all", || !works.iter().any(|work| is_alive(*work)));
}

/// The command exits on SIGTERM, but its child in another process group does not. The lock is
/// released only after that child is gone too.
#[test]
fn escaped_descendants_are_killed_before_lock_release() {
    let b = Bench::with_nodes(1);
    let log = b.log("work");
    let ignores_sigterm = "setsid sh -c 'trap \"\" TERM; echo $$ >\"$LOG\"; exec sleep 60'; true";
    let lock = ["lock", "l", "--", "sh", "-c", ignores_sigterm];
    let mut holder = Process(b.hold(&lock, &log).spawn().unwrap());
    let work = number(&log);
    signal(holder.0.id(), "TERM");
    assert!(run(&b.endpoints, &["lock", "l", "--", "true"]).status.success());
    // A killed process may take a moment to disappear.
    until("it to end", || !is_alive(work));
    assert_eq!(code(&mut holder), Some(128 + 15));
}

/// A process under a nested holder gets SIGTERM only from that holder. An orphan gets it too, and
/// has time to clean up.
#[test]
fn each_descendant_gets_sigterm_once() {
    let b = Bench::with_nodes(1);
    let work = "trap 'echo told >>\"$LOG.told\"; sleep 0.3; exit' TERM; \
                echo $$ >\"$LOG.new\"; mv \"$LOG.new\" \"$LOG\"; while :; do sleep 0.05; done";
    for between in ["synod lock inner --", "setsid"] {
        let log = b.log(between.split(' ').next().expect("another item exists"));
        let script = format!("{between} sh -c \"$WORK\"; true");
        let lock = ["lock", "outer", "--", "sh", "-c", &script];
        let mut hold = b.hold(&lock, &log);
        let path = std::env::var("PATH").unwrap_or_default();
        let bin = Path::new(synod_binary()).parent().unwrap();
        hold.env("PATH", format!("{}:{path}", bin.display()));
        hold.env("SYNOD_ENDPOINTS", &b.endpoints).env("WORK", work);
        let mut holder = Process(hold.spawn().unwrap());
        let work = number(&log);
        signal(holder.0.id(), "TERM");
        assert!(run(&b.endpoints, &["lock", "outer", "--", "true"]).status.success());
        assert!(!is_alive(work), "it outlived the lock");
        assert_eq!(code(&mut holder), Some(128 + 15));
        let reported =
            std::fs::read_to_string(log.with_extension("told")).expect("the file is readable");
        assert_eq!(reported.lines().count(), 1, "{between}");
    }
}

/// A waiter is granted the lock and loses it again, all while paused.
#[test]
fn command_never_starts_on_already_lost_lock() {
    let b = Bench::with_nodes(1);
    let names: Vec<String> = (0..6).map(|i| format!("l{i}")).collect();
    let wait_for_all = |what: &str, role: &str, owner: &str| {
        for name in &names {
            until(what, || {
                let listing = text(&run(&b.endpoints, &["lock", name, "--show"]).stdout);
                listing.lines().any(|line| line.starts_with(role) && line.contains(owner))
            });
        }
    };
    let take = |owner: &str, ttl: &str, touches: bool| -> Vec<Process> {
        let start = |name: &String| {
            let file = b.log(name);
            let mut lock = vec!["lock", name, "--owner", owner, "--ttl", ttl];
            if touches {
                lock.extend(["--", "touch", file.to_str().unwrap()]);
            }
            let mut command = b.hold(&lock, &file);
            Process(command.stderr(Stdio::null()).spawn().unwrap())
        };
        names.iter().map(start).collect()
    };
    let first = take("first", "60", false);
    wait_for_all("the first", "holds", "first");
    let mut second = take("second", "2", true);
    wait_for_all("the second", "waits", "second");
    second.iter().for_each(|p| signal(p.0.id(), "STOP"));
    first.iter().for_each(|p| signal(p.0.id(), "TERM"));
    let _third = take("third", "60", false);
    wait_for_all("the third", "holds", "third");
    second.iter().for_each(|p| signal(p.0.id(), "CONT"));
    // Each waiter either exits or queues again.
    for (name, process) in names.iter().zip(&mut second) {
        until("its insight", || {
            process.0.try_wait().unwrap().is_some()
                || text(&run(&b.endpoints, &["lock", name, "--show"]).stdout).contains("waits")
        });
        assert!(!b.log(name).exists(), "its command ran, and the third has the lock");
    }
}

/// PID 1 of a container inherits all orphans.
#[test]
fn agent_running_as_pid_1_reaps_zombies() {
    require_root("create a PID namespace");
    let b = Bench::with_nodes(1);
    let work = "for i in 1 2 3 4 5; do (sleep 0.1 &); done; echo $$ >\"$LOG\"; \
                while :; do sleep 1; done";
    let mut command = foreground_command("unshare");
    command.args(["--pid", "--fork", "--mount-proc", "--kill-child"]);
    command.args([synod_binary(), "service", "register", "--endpoints", &b.endpoints]);
    command.args(["web", "--", "sh", "-c", work]).env("LOG", b.log("work"));
    let unshare = Process(command.stderr(Stdio::null()).spawn().expect("unshare, as root"));
    number(&b.log("work"));
    let (agent, _) = children(unshare.0.id()).pop().unwrap();
    // A zombie is shown as `[sleep] <defunct>`.
    let is_orphan = |args: &str| args.trim_start_matches('[').starts_with("sleep");
    until("no orphans", || !children(agent).iter().any(|(_, args)| is_orphan(args)));
}

#[test]
fn holder_survives_closed_stdout_and_stderr() {
    let b = Bench::with_nodes(1);
    let log = b.log("lock");
    let lock = ["lock", "l", "--ttl", "2", "--", "sh", "-c", WORK];
    let mut command = b.hold(&lock, &log);
    let mut holder = Process(command.stdout(Stdio::piped()).spawn().unwrap());
    drop((holder.0.stdout.take(), holder.0.stderr.take()));
    let work = number(&log);
    // Make the holder log to its closed stderr.
    signal(watchdog(holder.0.id()).unwrap(), "KILL");
    std::thread::sleep(Duration::from_secs(3));
    assert!(is_alive(work) && is_alive(holder.0.id()));
    signal(holder.0.id(), "TERM");
    assert_eq!(code(&mut holder), Some(128 + 15));

    // A holder without a command, which only prints its status, survives too.
    let mut command = synod(&b.endpoints, &["elect", "e", "me"]);
    let mut leader = Process(command.stdout(Stdio::piped()).spawn().unwrap());
    drop(leader.0.stdout.take());
    until("a leader", || {
        text(&run(&b.endpoints, &["elect", "e", "--show"]).stdout).starts_with("leads")
    });
    std::thread::sleep(Duration::from_millis(500));
    assert!(is_alive(leader.0.id()));
    signal(leader.0.id(), "TERM");
    assert_eq!(code(&mut leader), Some(0));
}

#[test]
fn signals_are_forwarded_to_the_command() {
    let b = Bench::with_nodes(1);
    let work = "for s in INT TERM HUP QUIT; do trap \"echo $s >\\\"$LOG.got\\\"; exit 9\" $s; done; \
                trap 'echo USR >>\"$LOG.got\"' USR1 USR2; \
                echo $$ >\"$LOG\"; while :; do sleep 0.05; done";
    for name in ["INT", "TERM", "HUP", "QUIT"] {
        let log = b.log(name);
        let lock = ["lock", "l", "--ttl", "20", "--", "sh", "-c", work];
        let mut holder = Process(b.hold(&lock, &log).spawn().unwrap());
        number(&log);
        signal(holder.0.id(), name);
        assert_eq!(code(&mut holder), Some(9), "{name}");
        let received = std::fs::read_to_string(log.with_extension("got")).unwrap();
        assert_eq!(received.trim(), name);
    }
    // Other signals are forwarded without terminating anything.
    let log = b.log("USR");
    let lock = ["lock", "l", "--ttl", "20", "--", "sh", "-c", work];
    let mut holder = Process(b.hold(&lock, &log).spawn().unwrap());
    number(&log);
    for (times, name) in [(1, "USR1"), (2, "USR2")] {
        signal(holder.0.id(), name);
        until(name, || {
            let received = std::fs::read_to_string(log.with_extension("got")).unwrap_or_default();
            received.lines().count() == times
        });
    }
    // Each holder released the lock, so nobody has to wait for a TTL.
    signal(holder.0.id(), "HUP");
    assert_eq!(code(&mut holder), Some(9));
    assert!(run(&b.endpoints, &["lock", "l", "--try", "--", "true"]).status.success());
    // A signal terminates a waiter and removes it from the queue.
    let mut first =
        Process(synod(&b.endpoints, &["lock", "l"]).stdout(Stdio::null()).spawn().unwrap());
    let show = || text(&run(&b.endpoints, &["lock", "l", "--show"]).stdout);
    until("the lock", || show().contains("holds"));
    let mut waiter = Process(b.hold(&["lock", "l", "--", "true"], &log).spawn().unwrap());
    until("a waiter", || show().contains("waits"));
    signal(waiter.0.id(), "HUP");
    assert_eq!(code(&mut waiter), Some(1));
    assert!(!show().contains("waits"));
    signal(first.0.id(), "QUIT");
    assert_eq!(code(&mut first), Some(0));
}

/// A lock can be taken from its holder, with the command's sequencer or by deleting its key.
#[test]
fn losing_lock_key_stops_the_command() {
    let b = Bench::with_nodes(1);
    let log = b.log("first");
    let lock = ["lock", "l", "--", "sh", "-c", WORK];
    let mut holder = Process(b.hold(&lock, &log).spawn().unwrap());
    let work = number(&log);
    let found = text(&run(&b.endpoints, &["get", "--prefix", "l/"]).stdout);
    let key = found.split_whitespace().next().expect("another item exists").to_owned();
    assert!(run(&b.endpoints, &["del", &key]).status.success());
    assert_eq!(code(&mut holder), Some(1));
    assert!(!is_alive(work));
    let mut words = String::new();
    let mut printed = holder.0.stderr.take().expect("the value is present");
    std::io::Read::read_to_string(&mut printed, &mut words).expect("the file is readable");
    assert!(words.contains("was revoked"), "{words}");

    // With two candidates of equal priority, the deposed one campaigns again, and a leader is
    // elected.
    let logs = [b.log("a"), b.log("b")];
    let elect = |log: &PathBuf| {
        let elect = ["elect", "boss", "--", "sh", "-c", WORK];
        Process(b.hold(&elect, log).stderr(Stdio::null()).spawn().unwrap())
    };
    let _a = elect(&logs[0]);
    let first = number(&logs[0]);
    let _b = elect(&logs[1]);
    let leadership = || -> serde_json::Value {
        let show_output = run(&b.endpoints, &["elect", "--output", "json", "boss", "--show"]);
        serde_json::from_slice(&show_output.stdout).unwrap()
    };
    until("both", || {
        leadership()["candidates"].as_array().is_some_and(|candidates| candidates.len() == 2)
    });
    let leader = leadership()["leader"].clone();
    let key = format!("boss/{}", leader["session"].as_str().unwrap());
    assert!(run(&b.endpoints, &["del", &key]).status.success());
    until("its command to exit", || !is_alive(first));
    until("another term", || {
        let current = leadership()["leader"].clone();
        current["token"].as_i64() > leader["token"].as_i64()
    });
    assert_eq!(leadership()["candidates"].as_array().map(Vec::len), Some(2));
}

#[test]
fn exit_codes_distinguish_failure_causes() {
    let b = Bench::with_nodes(1);
    let codes = |args: &[&str]| run(&b.endpoints, args).status.code();
    assert_eq!(codes(&["lock", "l", "--", "/no/such/program"]), Some(127));
    assert_eq!(codes(&["lock", "l", "--", "/etc/passwd"]), Some(126));
    assert_eq!(codes(&["elect", "e", "--", "/no/such/program"]), Some(127));
    let _holder =
        Process(synod(&b.endpoints, &["lock", "l"]).stdout(Stdio::null()).spawn().unwrap());
    until("the lock", || {
        text(&run(&b.endpoints, &["lock", "l", "--show"]).stdout).contains("holds")
    });
    assert_eq!(codes(&["lock", "l", "--try", "--", "true"]), Some(75));
    assert_eq!(codes(&["lock", "l", "--wait=1", "--", "true"]), Some(75));
    assert_eq!(codes(&["lock", "l", "--ttl", "0", "--", "true"]), Some(2));
    for wrong in [["--ttl", "0"], ["--heartbeat", "0"], ["--phi", "nan"], ["--phi", "-1"]] {
        let args = [&["service", "register", "s"][..], &wrong, &["--", "true"]].concat();
        assert_eq!(codes(&args), Some(2), "{wrong:?}");
    }
}

/// The command can read from the terminal, and its process group is killed when it exits.
#[test]
fn terminal_command_exit_kills_its_descendants() {
    let b = Bench::with_nodes(1);
    // Whether the command exits, is interrupted or loses its lock, its children must be gone.
    let work = "sleep 1000 & echo $! >$DIR/below.new; mv $DIR/below.new $DIR/below; \
                read line; echo got-$line; exit 3";
    let script =
        format!("synod lock l -- sh -c '{work}'; echo code-$?; read line; echo then-$line; exit 0");
    let mut terminal = b.spawn_in_pty(&script);
    let child_pid = number(&b.log("below"));
    let mut input = terminal.0.stdin.take().expect("stdin is piped");
    writeln!(input, "one").unwrap();
    let mut lines = BufReader::new(terminal.0.stdout.take().expect("the output is piped")).lines();
    let mut wait =
        |wanted: &str| lines.by_ref().map(|l| l.unwrap()).find(|l| l.trim() == wanted).unwrap();
    wait("got-one");
    wait("code-3");
    assert!(!is_alive(child_pid), "it outlived the lock");
    // The shell has the terminal again.
    writeln!(input, "two").unwrap();
    wait("then-two");
    assert_eq!(code(&mut terminal), Some(0));
}

/// A shell that execs the holder passes on its existing children, which do not belong to the
/// command.
#[test]
fn children_inherited_through_exec_are_not_killed() {
    let b = Bench::with_nodes(1);
    let work = "sleep 60 & echo \\$! >$DIR/below";
    let shell = format!("sleep 60 & echo $! >$DIR/server; exec synod lock l -- sh -c \"{work}\"");
    let mut terminal = b.spawn_in_pty(&format!("sh -c '{shell}'; echo code-$?; read line; exit 0"));
    let mut input = terminal.0.stdin.take().expect("stdin is piped");
    let mut lines = BufReader::new(terminal.0.stdout.take().expect("the output is piped")).lines();
    wait_for(&mut lines, "code-0");
    assert!(is_alive(number(&b.log("server"))), "it was not the command's");
    let child_pid = number(&b.log("below"));
    until("the command's children to exit", || !is_alive(child_pid));
    writeln!(input).unwrap();
    assert_eq!(code(&mut terminal), Some(0));
}

/// Ctrl-C reaches the whole job: the command, its children, and the enclosing script.
#[test]
fn ctrl_c_stops_command_and_enclosing_script() {
    let b = Bench::with_nodes(1);
    let work = "sleep 1000 & echo $! >$DIR/below.new; mv $DIR/below.new $DIR/below; wait";
    let lock = format!("synod lock l -- sh -c '{work}'");
    // One shell traps SIGINT and continues; the other does not.
    for (trap, shown) in [("trap : INT; ", true), ("", false)] {
        let mut terminal = b.spawn_in_pty(&format!("{trap}{lock}; echo code-$?; exit 0"));
        let child_pid = number(&b.log("below"));
        let mut input = terminal.0.stdin.take().expect("stdin is piped");
        input.write_all(b"\x03").unwrap();
        let lines = BufReader::new(terminal.0.stdout.take().expect("the output is piped")).lines();
        let printed: Vec<String> = lines.map(|l| l.unwrap_or_default().trim().to_owned()).collect();
        let continues = printed.iter().any(|l| l.contains("code-"));
        assert_eq!(continues, shown, "{printed:?}");
        assert!(!shown || printed.iter().any(|l| l.ends_with("code-130")), "{printed:?}");
        until("its children to exit", || !is_alive(child_pid));
        std::fs::remove_file(b.log("below")).unwrap();
        assert!(run(&b.endpoints, &["lock", "l", "--wait=30", "--", "true"]).status.success());
        drop(input);
        code(&mut terminal);
    }
}

/// A process in another group does not receive Ctrl-C, and its parent is already gone.
#[test]
fn ctrl_c_also_kills_descendants_outside_the_job() {
    let b = Bench::with_nodes(1);
    let work = "setsid sh -c \"echo \\$\\$ >$DIR/below; exec sleep 60\" & exec sleep 60";
    let mut terminal =
        b.spawn_in_pty(&format!("trap : INT; synod lock l -- sh -c '{work}'; read line"));
    let child_pid = number(&b.log("below"));
    let mut input = terminal.0.stdin.take().expect("stdin is piped");
    input.write_all(b"\x03").unwrap();
    assert!(run(&b.endpoints, &["lock", "l", "--wait=30", "--", "true"]).status.success());
    assert!(!is_alive(child_pid), "it outlived the lock");
    writeln!(input).unwrap();
    code(&mut terminal);
}

/// Reads terminal lines until one ends with the given text.
fn wait_for(lines: &mut impl Iterator<Item = std::io::Result<String>>, expected: &str) {
    let mut printed = Vec::new();
    for line in lines {
        printed.push(line.unwrap_or_default());
        if printed.last().is_some_and(|line| line.trim().ends_with(expected)) {
            return;
        }
    }
    panic!("no {expected}: {printed:?}");
}

/// Any part of a pipeline may read from the terminal, as password prompts and pagers do.
#[test]
fn pipeline_shares_the_terminal() {
    let b = Bench::with_nodes(1);
    let prompt_script = "echo $$ >$DIR/asks; read x; read y </dev/tty; echo got-$x-$y";
    let mut terminal =
        b.spawn_in_pty(&format!("echo data | synod lock l -- sh -c '{prompt_script}'; exit 0"));
    number(&b.log("asks"));
    let mut input = terminal.0.stdin.take().expect("stdin is piped");
    writeln!(input, "one").unwrap();
    let mut lines = BufReader::new(terminal.0.stdout.take().expect("the output is piped")).lines();
    wait_for(&mut lines, "got-data-one");
    assert_eq!(code(&mut terminal), Some(0));

    let pager = "read y </dev/tty; cat; echo end-$y";
    let work = "echo $$ >$DIR/work; sleep 3; echo done";
    let mut terminal = b
        .spawn_in_pty(&format!("synod lock l --ttl 2 -- sh -c '{work}' | sh -c '{pager}'; exit 0"));
    number(&b.log("work"));
    let mut input = terminal.0.stdin.take().expect("stdin is piped");
    writeln!(input, "two").unwrap();
    let mut lines = BufReader::new(terminal.0.stdout.take().expect("the output is piped")).lines();
    wait_for(&mut lines, "done");
    wait_for(&mut lines, "end-two");
    assert_eq!(code(&mut terminal), Some(0));
}

/// Returns a process's state; `T` means stopped.
fn state(process: u32) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    stat.rsplit_once(')')?.1.trim_start().chars().next()
}

#[test]
fn ctrl_z_and_fg_affect_command_and_holder() {
    let b = Bench::with_nodes(1);
    let work = "echo $PPID >$DIR/holder; echo $$ >$DIR/work; read line; echo got-$line; exit 3";
    let lock = format!("synod lock l --ttl 60 -- sh -c '{work}'");
    let mut terminal =
        b.spawn_in_pty(&format!("set -m; {lock}; echo stopped; read go; fg; echo code-$?"));
    let holder = number(&b.log("holder"));
    let work = number(&b.log("work"));
    let mut input = terminal.0.stdin.take().expect("stdin is piped");
    let mut lines = BufReader::new(terminal.0.stdout.take().expect("the output is piped")).lines();
    input.write_all(b"\x1a").unwrap();
    wait_for(&mut lines, "stopped");
    assert_eq!((state(holder), state(work)), (Some('T'), Some('T')));
    writeln!(input).unwrap();
    until("its going on", || state(holder) != Some('T') && state(work) != Some('T'));
    writeln!(input, "two").unwrap();
    wait_for(&mut lines, "got-two");
    wait_for(&mut lines, "code-3");
    drop(input);
    code(&mut terminal);

    // If the command ignores SIGTSTP, its holder keeps running too.
    let work = "trap \"\" TSTP; echo $PPID >$DIR/holder; echo $$ >$DIR/deaf; read line; exit 4";
    std::fs::remove_file(b.log("holder")).unwrap();
    let mut terminal =
        b.spawn_in_pty(&format!("synod lock l --ttl 60 -- sh -c '{work}'; echo code-$?"));
    number(&b.log("deaf"));
    let holder = number(&b.log("holder"));
    let mut input = terminal.0.stdin.take().expect("stdin is piped");
    let mut lines = BufReader::new(terminal.0.stdout.take().expect("the output is piped")).lines();
    input.write_all(b"\x1a").unwrap();
    std::thread::sleep(Duration::from_millis(500));
    assert_ne!(state(holder), Some('T'));
    writeln!(input).unwrap();
    wait_for(&mut lines, "code-4");
    drop(input);
    code(&mut terminal);
}

/// A stopped process cannot handle SIGTERM until it is resumed.
#[test]
fn stopped_command_terminates_on_sigterm() {
    let b = Bench::with_nodes(1);
    let log = b.log("work");
    let work = "echo $$ >\"$LOG\"; kill -STOP $$; sleep 1000";
    let mut holder = Process(b.hold(&["lock", "l", "--", "sh", "-c", work], &log).spawn().unwrap());
    let work = number(&log);
    until("its stop", || state(work) == Some('T'));
    signal(holder.0.id(), "TERM");
    assert_eq!(code(&mut holder), Some(128 + 15));
}

#[test]
fn resumed_watchdog_honors_renewals_sent_while_paused() {
    let b = Bench::with_nodes(1);
    let log = b.log("work");
    let lock = ["lock", "l", "--ttl", "2", "--", "sh", "-c", WORK];
    let mut holder = Process(b.hold(&lock, &log).spawn().unwrap());
    let work = number(&log);
    let watched = watchdog(holder.0.id()).unwrap();
    // The watchdog has a different name, so killing all holders by name spares it.
    let name =
        || std::fs::read_to_string(format!("/proc/{watched}/comm")).expect("the file is readable");
    until("its own name", || name().trim() == "hold-watchdog");
    let line = std::fs::read(format!("/proc/{watched}/cmdline")).unwrap();
    assert!(!text(&line).contains("synod"), "`pkill -f synod` would find it");
    signal(watched, "STOP");
    std::thread::sleep(Duration::from_secs(3));
    signal(watched, "CONT");
    std::thread::sleep(Duration::from_secs(1));
    assert!(is_alive(work) && is_alive(watched));

    // A paused holder sends no renewals.
    signal(holder.0.id(), "STOP");
    until("the command's end", || !is_alive(work));
    signal(holder.0.id(), "CONT");
    assert_eq!(code(&mut holder), Some(1));
    let mut words = String::new();
    let mut printed = holder.0.stderr.take().expect("the value is present");
    std::io::Read::read_to_string(&mut printed, &mut words).expect("the file is readable");
    assert!(words.contains("sh was killed"), "{words}");
    assert!(words.contains("the watchdog killed the command"), "{words}");
}

/// Twelve seconds without a quorum. Waiters hold nothing that they could lose.
#[test]
fn waiters_keep_waiting_through_quorum_loss() {
    let mut b = Bench::with_nodes(3);
    let log = b.log("waiter");
    let mut holder =
        Process(synod(&b.endpoints, &["lock", "l"]).stdout(Stdio::null()).spawn().unwrap());
    let shows = |subcommand: &str| {
        text(&run(&b.endpoints, &["lock", "l", "--show"]).stdout).contains(subcommand)
    };
    until("the lock", || shows("holds"));
    let waiter_args = ["lock", "l", "--ttl", "2", "--grace", "1", "--", "sh", "-c", WORK];
    let _waiter = Process(b.hold(&waiter_args, &log).stderr(Stdio::null()).spawn().unwrap());
    until("a waiter", || shows("waits"));
    let candidate_log = b.log("candidate");
    let elect = ["elect", "l", "--ttl", "2", "--grace", "1", "--", "sh", "-c", WORK];
    let _candidate = Process(b.hold(&elect, &candidate_log).stderr(Stdio::null()).spawn().unwrap());
    std::thread::sleep(Duration::from_secs(1));
    b.cluster.kill(0);
    b.cluster.kill(1);
    // The holder exits before its deadline, and the waiters' sessions expire at theirs.
    assert_eq!(code(&mut holder), Some(1));
    std::thread::sleep(Duration::from_secs(2));
    b.cluster.spawn(0);
    b.cluster.spawn(1);
    b.cluster.wait_ready();
    // Both wait for the same lock, and acquire it one after the other.
    until("one", || log.exists() || candidate_log.exists());
    let (one, other) = if log.exists() { (&log, &candidate_log) } else { (&candidate_log, &log) };
    signal(number(one), "KILL");
    until("the other", || other.exists());
}

#[test]
fn waiter_reports_plain_key_that_blocks_the_lock() {
    let b = Bench::with_nodes(1);
    assert!(run(&b.endpoints, &["put", "nightly/last", "ok"]).status.success());
    let lock = ["lock", "nightly", "--wait=3", "--", "true"];
    let waited = run(&b.endpoints, &lock);
    assert_eq!(waited.status.code(), Some(75));
    let words = text(&waited.stderr);
    assert!(words.contains("blocked by key \"nightly/last\""), "{words}");
    // Keys of a nested lock name do not block this lock.
    assert!(run(&b.endpoints, &["del", "nightly/last"]).status.success());
    assert!(run(&b.endpoints, &["put", "nightly/other/last", "ok"]).status.success());
    assert!(run(&b.endpoints, &lock).status.success());
}
