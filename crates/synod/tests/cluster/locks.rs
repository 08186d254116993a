//! Locks and sessions with real processes: paused or partitioned holders, killed leaders, and etcd
//! interoperability.

use crate::common;
use crate::common::synod_binary;

#[path = "../../../client/examples/locks.rs"]
mod example;

use common::shell::{run, synod, text, until};
use common::{Cluster, Etcd, block_on, etcdctls};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::lease_client::LeaseClient;
use synod_client::{
    Client, Error, LockOptions, Newest, Session, SessionOptions, SessionState, Wait,
};
use synod_testkit::scaled;

/// Signals a process group: the command and all that it started.
fn signal_group(leader: u32, name: &str) {
    // The group may already have exited.
    let mut kill = Command::new("kill");
    let _ = kill.args(["-s", name, "--", &format!("-{leader}")]).stderr(Stdio::null()).status();
}

/// A process in its own process group. It is killed on drop.
struct Group(Child);

impl Group {
    fn start(mut command: Command) -> Group {
        use std::os::unix::process::CommandExt;
        Group(command.process_group(0).stdout(Stdio::piped()).spawn().unwrap())
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn command_runs_while_lock_is_held() {
    let cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    let printed = run(
        &endpoints,
        &["lock", "l", "--owner", "me", "--", "sh", "-c", "echo $SYNOD_LOCK_NAME $SYNOD_SEQUENCER"],
    );
    let printed = text(&printed.stdout);
    let (name, sequencer) = printed.trim().split_once(' ').expect("two words");
    assert!(
        name == "l" && sequencer.contains(":exclusive:") && sequencer.ends_with(":l"),
        "{printed}"
    );
    // The command's exit code is propagated.
    assert_eq!(run(&endpoints, &["lock", "l", "--", "sh", "-c", "exit 7"]).status.code(), Some(7));
    let missing = run(&endpoints, &["lock", "l", "--", "/no/such/program"]);
    assert!(!missing.status.success() && text(&missing.stderr).contains("cannot run"));

    let mut holder = Group::start(synod(
        &endpoints,
        &["lock", "l", "--owner", "first\u{1b}[2J", "--lock-delay", "30"],
    ));
    until("the lock", || text(&run(&endpoints, &["lock", "l", "--show"]).stdout).contains("holds"));
    let refused = run(&endpoints, &["lock", "l", "--try", "--", "true"]);
    let error = text(&refused.stderr);
    assert!(!refused.status.success() && error.contains("is held by first"), "{error}");
    assert!(!error.contains('\u{1b}'), "an owner writes on others' terminals: {error:?}");
    let timed_out = run(&endpoints, &["lock", "l", "--wait=1", "--", "true"]);
    assert!(text(&timed_out.stderr).contains("waited"), "{}", text(&timed_out.stderr));
    let list = text(&run(&endpoints, &["session", "list"]).stdout);
    assert!(list.contains("first") && list.contains("l/"), "{list}");
    // On SIGTERM the holder releases the lock, so the next one is not subject to the lock-delay.
    signal_group(holder.0.id(), "TERM");
    assert!(holder.0.wait().unwrap().success());
    let started = Instant::now();
    assert!(run(&endpoints, &["lock", "l", "--", "true"]).status.success());
    assert!(started.elapsed() < scaled(Duration::from_secs(10)), "{:?}", started.elapsed());
    assert!(text(&run(&endpoints, &["lock", "l", "--show"]).stdout).contains("free"));
}

/// A timeout too large to represent means waiting indefinitely.
#[test]
fn maximum_timeout_does_not_overflow() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let most = u64::MAX.to_string();
    let locked = run(&at, &["lock", "l", &format!("--wait={most}"), "--", "true"]);
    assert!(locked.status.success(), "{}", text(&locked.stderr));
    let written = run(&at, &["file", "--timeout", &most, "set", "f", "x"]);
    assert!(written.status.success(), "{}", text(&written.stderr));
}

/// Two holders share the lock; an exclusive request waits for both.
#[test]
fn shared_holders_block_exclusive_lock() {
    let cluster = Cluster::start(1);
    let endpoints = cluster.endpoints();
    let sharers: Vec<Group> =
        (0..2).map(|_| Group::start(synod(&endpoints, &["lock", "s", "--shared"]))).collect();
    let holders =
        || text(&run(&endpoints, &["lock", "s", "--show"]).stdout).matches("holds").count();
    until("two holders", || holders() == 2);
    assert!(!run(&endpoints, &["lock", "s", "--try", "--", "true"]).status.success());
    assert!(run(&endpoints, &["lock", "s", "--shared", "--try", "--", "true"]).status.success());
    for sharer in &sharers {
        signal_group(sharer.0.id(), "TERM");
    }
    assert!(run(&endpoints, &["lock", "s", "--", "true"]).status.success());
}

/// etcdctl builds its lock queue on the client side, from plain keys.
#[test]
fn etcdctl_and_synod_locks_exclude_each_other() {
    let cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    for etcdctl in etcdctls() {
        let etcdctl_lock = |args: &[&str]| {
            let mut command = Command::new(&etcdctl);
            command
                .env("ETCDCTL_API", "3")
                .args(["--endpoints", &endpoints, "lock", "both"])
                .args(args);
            command.stdin(Stdio::null());
            command
        };
        let holders = || text(&run(&endpoints, &["lock", "both", "--show"]).stdout);
        let etcd_lock = Group::start(etcdctl_lock(&[]));
        until("etcdctl's lock", || holders().contains("(an etcd client)"));
        assert!(!run(&endpoints, &["lock", "both", "--try", "--", "true"]).status.success());
        signal_group(etcd_lock.0.id(), "TERM");
        let synod_lock =
            Group::start(synod(&endpoints, &["lock", "both", "--shared", "--owner", "us"]));
        until("our lock", || holders().contains("us"));
        let mut waiter = Group::start(etcdctl_lock(&["true"]));
        until("etcdctl in the queue", || holders().contains("waits"));
        std::thread::sleep(Duration::from_millis(300));
        assert!(waiter.0.try_wait().unwrap().is_none(), "it waits for us");
        signal_group(synod_lock.0.id(), "TERM");
        assert!(waiter.0.wait().unwrap().success(), "{}", etcdctl.display());
    }
}

/// A holder's script: every write carries its sequencer, and it exits when one is rejected.
const WRITER: &str = r#"
i=0
while synod put data "$SYNOD_TOKEN" --sequencer "$SYNOD_SEQUENCER" 2>>"$LOG"; do
  i=$((i+1)); echo "$i" >"$LOG.count"; sleep 0.05
done
exit 3
"#;

fn writer(endpoints: &str, log: &Path) -> Command {
    let bin = Path::new(synod_binary()).parent().unwrap();
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = synod(endpoints, &["lock", "jobs", "--ttl", "2", "--", "sh", "-c", WRITER]);
    command
        .env("PATH", format!("{}:{path}", bin.display()))
        .env("SYNOD_ENDPOINTS", endpoints)
        .env("LOG", log)
        .stderr(Stdio::null());
    command
}

/// Returns the PIDs of a process's children.
fn children(parent: u32) -> Vec<u32> {
    let out = Command::new("ps").args(["-o", "pid=", "--ppid", &parent.to_string()]).output();
    text(&out.expect("ps runs").stdout).split_whitespace().filter_map(|p| p.parse().ok()).collect()
}

/// Runs the manual's script as if the same crontab line started it on three machines.
#[test]
fn nightly_job_runs_once_per_night() {
    let cluster = Cluster::start(3);
    let page = include_str!("../../../../docs/replacing/locks.md");
    let script = page.split("```sh\n#!/bin/sh\n").nth(1).and_then(|rest| rest.split("```").next());
    let temp_dir = tempfile::tempdir().unwrap();
    std::fs::write(temp_dir.path().join("once-a-day"), script.unwrap()).unwrap();
    let program = Path::new(synod_binary()).parent().expect("the path has a parent");
    let path = format!("{}:{}", program.display(), std::env::var("PATH").unwrap());
    let night = || {
        let start = || {
            let mut command = Command::new("sh");
            command
                .args(["once-a-day", "backup", "sh", "-c", "echo ran >>runs"])
                .current_dir(temp_dir.path());
            command.env("PATH", &path).env("SYNOD_ENDPOINTS", cluster.endpoints());
            command.stdout(Stdio::null()).spawn().unwrap()
        };
        for mut machine in [start(), start(), start()] {
            assert!(machine.wait().unwrap().success());
        }
        let runs =
            std::fs::read_to_string(temp_dir.path().join("runs")).expect("the file is readable");
        runs.lines().count()
    };
    assert_eq!(night(), 1);
    // The job is due again on the next day.
    assert!(run(&cluster.endpoints(), &["put", "last-run/backup", "2020-01-01"]).status.success());
    assert_eq!(night(), 2);
}

#[test]
fn client_locks_example_runs() {
    let cluster = Cluster::start(3);
    let endpoints: Vec<String> = (0..3).map(|i| cluster.endpoint(i)).collect();
    block_on(example::show(&endpoints)).unwrap();
}

#[test]
fn resumed_holder_is_fenced() {
    let cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("first");
    let other = dir.path().join("second");
    let mut first = Group::start(writer(&endpoints, &log));
    let count = |log: &Path| std::fs::read_to_string(log.with_extension("count")).is_ok();
    until("the first holder's writes", || count(&log));
    // Stop everything, as on a frozen machine: the holder, its command with its descendants, and
    // the watchdog.
    let child_pids = children(first.0.id());
    // The watchdog was started before the command.
    let command = child_pids.last().copied().expect("the list is not empty");
    signal_group(first.0.id(), "STOP");
    child_pids.iter().for_each(|process| signal_group(*process, "STOP"));
    let second = Group::start(writer(&endpoints, &other));
    until("the second holder's writes", || count(&other));
    let token = || text(&run(&endpoints, &["get", "data"]).stdout);
    let current = token();
    // Resume the command first, so that it does not know that the lock is lost.
    signal_group(command, "CONT");
    until("the refusal", || {
        std::fs::read_to_string(&log).is_ok_and(|l| l.contains("the sequencer is stale"))
    });
    signal_group(first.0.id(), "CONT");
    let code = first.0.wait().unwrap().code();
    assert!(code.is_some_and(|c| c != 0), "{code:?}");
    assert_eq!(token(), current, "the second holder's writes are kept");
    drop(second);
}

/// Only the holder is paused or killed. Its watchdog kills the command before anyone else can
/// acquire the lock.
#[test]
fn watchdog_kills_command_of_paused_or_killed_holder() {
    let cluster = Cluster::start(3);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let work = "while :; do date +%s%N >\"$LOG.new\"; mv \"$LOG.new\" \"$LOG\"; sleep 0.02; done";
    for signal in ["STOP", "KILL"] {
        let log = dir.path().join(signal);
        let mut holder = synod(&at, &["lock", "l", "--ttl", "2", "--", "sh", "-c", work]);
        let mut holder = Group::start({
            holder.env("LOG", &log);
            holder
        });
        let beat = || std::fs::read_to_string(&log).unwrap_or_default();
        until("work", || !beat().is_empty());
        signal_group(holder.0.id(), signal);
        let next = run(&at, &["lock", "l", "--", "date", "+%s%N"]);
        std::thread::sleep(Duration::from_millis(200));
        let time = |text: &str| text.trim().parse::<u64>().unwrap();
        assert!(time(&beat()) < time(&text(&next.stdout)), "{signal}: it worked on");
        signal_group(holder.0.id(), "CONT");
        assert!(!holder.0.wait().unwrap().success());
    }
}

/// Every holder's token is unique, and greater than earlier ones.
#[test]
fn locks_survive_leader_crash() {
    let mut cluster = Cluster::start(3);
    let endpoints: Vec<String> = (0..3).map(|i| cluster.endpoint(i)).collect();
    let leader = cluster.leader();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(Client::connect(&endpoints)).unwrap();
    let holders = runtime.block_on(async {
        let mut holders = Vec::new();
        for s in 0..40 {
            let options = SessionOptions { ttl: Duration::from_secs(5), ..Default::default() };
            let session = client.open_session(options).await.unwrap();
            let mut locks = Vec::new();
            for l in 0..5 {
                locks.push(session.lock(&format!("many/{s}/{l}")).await.unwrap());
            }
            holders.push((session, locks));
        }
        holders
    });
    cluster.kill(leader);
    // Longer than the sessions' TTL.
    std::thread::sleep(Duration::from_secs(7));
    runtime.block_on(async {
        for (session, locks) in &holders {
            assert_eq!(*session.state().borrow(), SessionState::Safe);
            for lock in locks {
                assert!(client.is_good(lock.sequencer()).await.unwrap());
                let name = text(&lock.sequencer().name);
                let wait = LockOptions { wait: Wait::Never, ..LockOptions::default() };
                let other = holders[0].0.id();
                if session.id() != other {
                    let second_attempt = holders[0].0.lock_with(&name, wait).await;
                    assert!(
                        matches!(second_attempt, Err(Error::Held(_))),
                        "{name} was given twice"
                    );
                }
            }
        }
        for (session, locks) in holders {
            for lock in locks {
                lock.release().await.unwrap();
            }
            session.close().await.unwrap();
        }
        assert!(client.sessions().await.unwrap().is_empty());
    });
}

/// A disconnected session is in jeopardy, and is safe again if the cluster returns in time. Without
/// a grace period it expires.
#[test]
fn session_recovers_from_jeopardy_within_grace_period() {
    let mut cluster = Cluster::start(3);
    let endpoints: Vec<String> = (0..3).map(|i| cluster.endpoint(i)).collect();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(Client::connect(&endpoints)).unwrap();
    let (long_lived, short_lived) = runtime.block_on(async {
        let ttl = Duration::from_secs(2);
        let long_lived = SessionOptions { ttl, ..Default::default() };
        let short_lived = SessionOptions { ttl, grace: Duration::ZERO, ..Default::default() };
        let open = async |options| client.open_session(options).await.unwrap();
        (open(long_lived).await, open(short_lived).await)
    });
    let lock = runtime.block_on(long_lived.lock("kept")).unwrap();
    (0..3).for_each(|i| cluster.kill(i));
    let state = |session: &Session| *session.state().borrow();
    until("jeopardy", || state(&long_lived) == SessionState::Jeopardy);
    until("the end", || state(&short_lived) == SessionState::Expired);
    (0..3).for_each(|i| cluster.spawn(i));
    cluster.wait_ready();
    until("safety", || state(&long_lived) == SessionState::Safe);
    assert!(runtime.block_on(client.is_good(lock.sequencer())).unwrap());
    runtime.block_on(async {
        lock.release().await.unwrap();
        long_lived.close().await.unwrap();
    });
}

#[test]
fn real_etcd_supports_locks_but_not_sequencers() {
    let etcd = Etcd::start();
    block_on(etcd.channel());
    let endpoint = format!("127.0.0.1:{}", etcd.client);
    let locked = run(&endpoint, &["lock", "l", "--", "sh", "-c", "echo $SYNOD_LOCK_KEY"]);
    assert!(text(&locked.stdout).starts_with("l/"), "{locked:?}");
    assert!(text(&locked.stderr).contains("no fencing token"));
    assert!(run(&endpoint, &["elect", "e", "me", "--", "true"]).status.success());
    let shared = run(&endpoint, &["lock", "l", "--shared", "--", "true"]);
    assert!(text(&shared.stderr).contains("only etcd locks"), "{shared:?}");
    let put = run(&endpoint, &["put", "k", "v", "--sequencer", "5:exclusive:1f:l"]);
    assert!(text(&put.stderr).contains("cannot check lock sequencers"), "{put:?}");
    assert_eq!(text(&run(&endpoint, &["get", "k"]).stdout), "");
    assert!(text(&run(&endpoint, &["session", "list"]).stderr).contains("it is not a Synod node"));
    assert_eq!(text(&run(&endpoint, &["elect", "e", "--show"]).stdout), "no leader\n");
    let agent = run(&endpoint, &["service", "register", "s"]);
    assert!(text(&agent.stderr).contains("has no service registry"), "{agent:?}");
}

/// A caller that cancels a request and retries gets the lock, and keeps it.
#[test]
fn cancelled_lock_request_does_not_affect_retry() {
    let cluster = Cluster::start(3);
    let endpoints: Vec<String> = (0..3).map(|i| cluster.endpoint(i)).collect();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let client = Client::connect(&endpoints).await.unwrap();
        let open = async || client.open_session(SessionOptions::default()).await.unwrap();
        let session_a = open().await;
        let two = open().await;
        for round in 0..20 {
            let first = session_a.lock("x").await.unwrap();
            let timeout = Duration::from_millis(5 + round);
            assert!(tokio::time::timeout(timeout, two.lock("x")).await.is_err());
            let releasing = tokio::spawn(first.release());
            let second = two.lock("x").await.unwrap();
            releasing.await.unwrap().unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert!(client.is_good(second.sequencer()).await.unwrap(), "{round}");
            let second_attempt = two.lock("x").await;
            assert!(second_attempt.is_err_and(|e| e.to_string().contains("is already queued")));
            let dropped = tokio::time::timeout(Duration::from_micros(500), two.lock("x")).await;
            assert!(!matches!(dropped, Ok(Ok(_))));
            tokio::time::sleep(Duration::from_millis(50)).await;
            assert!(client.is_good(second.sequencer()).await.unwrap(), "{round}");
            second.release().await.unwrap();
        }
    });
}

/// A waiter survives the loss of the member it is connected to.
#[test]
fn waiter_fails_over_to_another_member() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let endpoints = [cluster.endpoint(follower), cluster.endpoint(leader)];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let open = || async {
        let client = Client::connect(&endpoints).await.unwrap();
        client.open_session(SessionOptions::default()).await.unwrap()
    };
    let one = runtime.block_on(open());
    let two = runtime.block_on(open());
    let first = runtime.block_on(one.lock("x")).unwrap();
    let second = runtime.spawn(async move {
        let lock = two.lock("x").await;
        (lock, two)
    });
    until("the waiter", || {
        text(&run(&endpoints[1], &["lock", "x", "--show"]).stdout).contains("waits")
    });
    cluster.kill(follower);
    std::thread::sleep(Duration::from_millis(500));
    runtime.block_on(async {
        first.release().await.unwrap();
        let (second, session) = second.await.unwrap();
        second.expect("the lock is acquired").release().await.unwrap();
        session.close().await.unwrap();
    });
}

/// A waiter that gave up during a quorum loss must not later hold the lock without knowing it.
#[test]
fn request_abandoned_without_quorum_does_not_hold_lock() {
    let mut cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    let first_endpoint = cluster.endpoint(0);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let open = |at: String| async move {
        let client = Client::connect(at.split(',')).await.unwrap();
        let ttl = Duration::from_secs(60);
        let options = SessionOptions { ttl, ..SessionOptions::default() };
        client.open_session(options).await.unwrap()
    };
    let (holder, waiter) =
        runtime.block_on(async { (open(endpoints.clone()).await, open(first_endpoint).await) });
    let lock = runtime.block_on(holder.lock("l")).unwrap();
    let waiting = runtime.spawn(async move {
        // Long enough for the request to fail at a member that has no leader.
        let given_up =
            tokio::time::timeout(scaled(Duration::from_secs(20)), waiter.lock("l")).await;
        assert!(given_up.is_err());
        waiter
    });
    until("the waiter", || {
        text(&run(&endpoints, &["lock", "l", "--show"]).stdout).contains("waits")
    });
    cluster.kill(1);
    cluster.kill(2);
    let waiter = runtime.block_on(waiting).expect("the call gives up");
    std::thread::sleep(Duration::from_secs(7));
    cluster.spawn(1);
    cluster.spawn(2);
    cluster.wait_ready();
    runtime.block_on(lock.release()).unwrap();
    let next = run(&endpoints, &["lock", "l", "--wait=20", "--", "true"]);
    assert!(next.status.success(), "{}", text(&next.stderr));
    assert!(waiter.is_safe(), "its session lives");
}

#[test]
fn watcher_rejects_stale_sequencer_locally() {
    let cluster = Cluster::start(1);
    block_on(async {
        let client = Client::connect([cluster.endpoint(0)]).await.unwrap();
        let open = async || client.open_session(SessionOptions::default()).await.unwrap();
        let one = open().await;
        let two = open().await;
        let mut ledger = client.follow("ledger");
        let first = one.lock("l").await.unwrap();
        let stale_sequencer = first.sequencer().to_string();
        let mut newest = Newest::default();
        let mut writes = async |what: String| {
            let (seen, written) = tokio::join!(ledger.next(), async {
                tokio::time::sleep(Duration::from_millis(300)).await;
                client.put("ledger", what, 0).await
            });
            written.unwrap();
            let seen = text(&seen.unwrap());
            newest.admit(&seen.parse().unwrap())
        };
        assert!(writes(stale_sequencer.clone()).await);
        first.release().await.unwrap();
        let second = two.lock("l").await.unwrap();
        assert!(writes(second.sequencer().to_string()).await);
        // This write is stale, and the server has not checked it.
        assert!(!writes(stale_sequencer).await);
    });
}

/// A holder whose lock key is gone while its session is alive is notified immediately.
#[test]
fn holder_is_notified_when_lock_is_lost() {
    let mut cluster = Cluster::start(3);
    let endpoints: Vec<String> = (0..3).map(|i| cluster.endpoint(i)).collect();
    let endpoint_list = cluster.endpoints();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(Client::connect(&endpoints)).unwrap();
    let session = runtime.block_on(client.open_session(SessionOptions::default())).unwrap();
    let soon = |lock: &synod_client::Lock, within| {
        runtime.block_on(async { tokio::time::timeout(within, lock.lost()).await.is_ok() })
    };
    let short = Duration::from_millis(700);
    let long = Duration::from_secs(10);
    let lock = runtime.block_on(session.lock("x")).unwrap();
    assert!(!soon(&lock, short), "it is held");
    // The notification fails over to another member.
    let loss_watcher = runtime.spawn(async move {
        lock.lost().await;
        lock
    });
    std::thread::sleep(short);
    cluster.kill(0);
    std::thread::sleep(short);
    assert!(!loss_watcher.is_finished(), "it is held");
    let key = format!("x/{:x}", session.id());
    assert!(run(&endpoint_list, &["del", &key]).status.success());
    let waited = async { tokio::time::timeout(long, loss_watcher).await };
    let lock = runtime.block_on(waited).expect("no timeout").unwrap();
    assert!(soon(&lock, long), "it stays lost");
    // Acquiring the lock again is a separate acquisition.
    let new_lock = runtime.block_on(session.lock("x")).unwrap();
    assert!(soon(&lock, long) && !soon(&new_lock, short));
    // Overwriting the key invalidates the lock: writes with its sequencer would be rejected.
    let other = runtime.block_on(session.lock("y")).unwrap();
    assert!(
        run(&endpoint_list, &["put", &format!("y/{:x}", session.id()), "junk"]).status.success()
    );
    assert!(soon(&other, long));
    runtime.block_on(async {
        // An external revocation of the session is reported long before its deadline.
        let revoke = pb::LeaseRevokeRequest { id: session.id() };
        LeaseClient::new(cluster.channel(1)).lease_revoke(revoke).await.unwrap();
    });
    assert!(soon(&new_lock, Duration::from_secs(5)));
    let jeopardy = session.closer_than(Duration::ZERO);
    let jeopardy = async { tokio::time::timeout(scaled(Duration::from_secs(9)), jeopardy).await };
    runtime.block_on(jeopardy).expect("jeopardy is reported by the next renewal");
}
