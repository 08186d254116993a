//! Elections with real candidate processes: priorities, health checks and preemption.

use crate::common;

#[path = "../../../client/examples/election.rs"]
mod example;

use common::shell::{run, synod, until};
use common::{Cluster, block_on};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::election_client::ElectionClient;
use synod_client::{Candidacy, Client, Error, SessionOptions, Stop};
use synod_testkit::scaled;

/// A script that logs its start and its SIGTERM.
const WORK: &str = r#"
trap 'echo "end $NAME" >>"$LOG"; exit 0' TERM
echo "begin $NAME $SYNOD_TOKEN" >>"$LOG"
while :; do sleep 0.05; done
"#;

struct Candidate(Child);

impl Candidate {
    fn start(endpoints: &str, log: &Path, name: &str, extra: &[&str]) -> Candidate {
        let args =
            [&["elect", "boss", "--owner", name, "--ttl", "2"], extra, &["--", "sh", "-c", WORK]];
        let mut command = synod(endpoints, &args.concat());
        command.env("LOG", log).env("NAME", name).stdout(Stdio::null()).stderr(Stdio::null());
        Candidate(command.spawn().unwrap())
    }

    fn kill(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn lines(log: &PathBuf) -> Vec<String> {
    let log = std::fs::read_to_string(log).unwrap_or_default();
    log.lines().map(str::to_owned).collect()
}

/// Returns the leaders in order, and asserts that their tokens increase.
fn leaders(log: &PathBuf) -> Vec<String> {
    let mut names = Vec::new();
    let mut last = 0;
    for line in lines(log) {
        if let ["begin", name, token] = line.split(' ').collect::<Vec<_>>()[..] {
            let token: i64 = token.parse().unwrap();
            assert!(token > last, "{line} after {last}");
            last = token;
            names.push(name.to_owned());
        }
    }
    names
}

/// Returns the number of candidates that an observer sees.
fn candidates(endpoints: &str) -> usize {
    block_on(async {
        let client = Client::connect(endpoints.split(',')).await.unwrap();
        client.observe("boss").next().await.unwrap().candidates.len()
    })
}

#[test]
fn client_election_example_runs() {
    let cluster = Cluster::start(3);
    let endpoints: Vec<String> = (0..3).map(|i| cluster.endpoint(i)).collect();
    block_on(example::show(&endpoints)).unwrap();
}

#[test]
fn healthy_higher_priority_candidate_preempts_leader() {
    let cluster = Cluster::start(3);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let health_file = dir.path().join("well");
    let leader_names = || leaders(&log);
    let mut low = Candidate::start(&at, &log, "low", &["--priority", "1"]);
    until("the first", || leader_names() == ["low"]);
    let check = format!("exec:test -e {}", health_file.display());
    let checked = ["--priority", "9", "--preempt", "--check", &check, "--every", "100"];
    let _best = Candidate::start(&at, &log, "best", &checked);
    let _middle = Candidate::start(&at, &log, "middle", &["--priority", "5"]);
    until("all candidates", || candidates(&at) == 3);
    std::thread::sleep(Duration::from_millis(500));
    // Neither an unhealthy nor a non-preempting candidate displaces the leader.
    assert_eq!(leader_names(), ["low"]);
    std::fs::write(&health_file, "").unwrap();
    until("the best", || leader_names() == ["low", "best"]);
    // The old leader stopped before the new one started.
    assert_eq!(lines(&log)[1], "end low");
    // The leader fails its checks and resigns, and the next highest priority takes over.
    std::fs::remove_file(&health_file).unwrap();
    until("the next", || leader_names() == ["low", "best", "middle"]);
    until("its return as a candidate", || candidates(&at) == 3);
    low.kill();
    until("the killed process's session to expire", || candidates(&at) == 2);
    assert_eq!(leader_names(), ["low", "best", "middle"]);
}

#[test]
fn elect_propagates_exit_code_and_rejects_ttl_checks() {
    let cluster = Cluster::start(1);
    let endpoints = cluster.endpoints();
    let done = run(&endpoints, &["elect", "boss", "--priority", "-3", "--", "sh", "-c", "exit 7"]);
    assert_eq!(done.status.code(), Some(7), "{done:?}");
    let started = Instant::now();
    assert!(run(&endpoints, &["elect", "boss", "--", "true"]).status.success());
    assert!(started.elapsed() < scaled(Duration::from_secs(8)), "leadership was released");
    let refused = run(&endpoints, &["elect", "boss", "--check", "ttl:5", "--", "true"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("for services"), "{refused:?}");
}

#[test]
fn client_campaigns_proclaims_and_gets_stop_reasons() {
    let cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    block_on(async {
        let client = Client::connect(endpoints.split(',')).await.unwrap();
        let first = client.open_session(SessionOptions::named("first")).await.unwrap();
        let second = client.open_session(SessionOptions::named("second")).await.unwrap();
        let candidate = first.stand("boss", Candidacy::default()).await.unwrap();
        let first_leadership = candidate.campaign().await.unwrap();
        first_leadership.proclaim("here").await.unwrap();
        let mut observer = client.observe("boss");
        let seen = observer.next().await.unwrap();
        assert_eq!(seen.leader.unwrap().value, "here");

        let better = Candidacy { priority: 1, preempts: true, ..Candidacy::default() };
        let other = second.stand("boss", better).await.unwrap();
        let stop = tokio::time::timeout(
            scaled(Duration::from_secs(10)),
            first_leadership.must_stop(first.kill_margin()),
        );
        assert_eq!(stop.await.expect("no timeout"), Stop::Outranked("second".into()));
        let (won, resigned) = tokio::join!(other.campaign(), first_leadership.resign());
        resigned.unwrap();
        let leadership = won.unwrap();
        let seen = observer.next().await.unwrap();
        assert!(seen.candidates.len() <= 2, "{seen:?}");

        // Anyone with the leader's sequencer can depose it, even while its session is alive.
        let deposed = leadership.must_stop(second.kill_margin());
        let force_resign = async {
            tokio::time::sleep(Duration::from_millis(300)).await;
            let sequencer = leadership.sequencer().to_string();
            let resign = v1::ElectionResignRequest { sequencer };
            let mut elections = ElectionClient::new(cluster.channel(0));
            elections.resign(resign).await.unwrap();
        };
        let deposed = tokio::time::timeout(scaled(Duration::from_secs(10)), deposed);
        let (deposed, ()) = tokio::join!(deposed, force_resign);
        assert_eq!(deposed.expect("no timeout"), Stop::Deposed);
        let leadership = other.campaign().await.expect("elected again");

        // A margin of the whole TTL is reached immediately.
        assert_eq!(leadership.must_stop(Duration::from_secs(60)).await, Stop::Deadline);
        // Dropped handles are released in the background, so a third candidate is elected.
        drop((leadership, other, candidate));
        let third = client.open_session(SessionOptions::named("third")).await.unwrap();
        let candidate = third.stand("boss", Candidacy::default()).await.unwrap();
        let timeout = Duration::from_secs(10);
        let leadership =
            tokio::time::timeout(scaled(timeout), candidate.campaign()).await.expect("no timeout");
        drop(leadership.unwrap());
        candidate.withdraw().await.unwrap();
        third.close().await.unwrap();
        let nobody = client.report("web", "a", Ok(())).await.expect_err("report fails");
        assert!(matches!(&nobody, Error::Refused(s) if s.message().contains("no instance")));
    });
}

/// Signals are forwarded to the command and do not end the candidacy.
#[test]
fn forwarded_signal_does_not_end_candidacy() {
    let cluster = Cluster::start(1);
    let at = cluster.endpoints();
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let health_file = dir.path().join("well");
    std::fs::write(&health_file, "").unwrap();
    let check = format!("exec:test -e {}", health_file.display());
    let reloads = r#"trap 'echo reload >>"$LOG"' HUP; trap 'exit 0' TERM; echo begin >>"$LOG"
        while :; do sleep 0.05; done"#;
    let elect = ["elect", "boss", "--check", &check, "--every", "100", "--", "sh", "-c", reloads];
    let mut command = synod(&at, &elect);
    command.env("LOG", &log).stdout(Stdio::null()).stderr(Stdio::null());
    let mut candidate = Candidate(command.spawn().unwrap());
    until("its term", || lines(&log) == ["begin"]);
    let process = candidate.0.id().to_string();
    assert!(Command::new("kill").args(["-HUP", &process]).status().unwrap().success());
    until("a word", || lines(&log) == ["begin", "reload"]);
    std::fs::remove_file(&health_file).unwrap();
    let show = || run(&at, &["elect", "boss", "--show"]).stdout;
    until("it to end", || String::from_utf8_lossy(&show()).contains("no leader"));
    std::fs::write(&health_file, "").unwrap();
    until("its next term", || lines(&log) == ["begin", "reload", "begin"]);
    assert!(candidate.0.try_wait().unwrap().is_none());
}
