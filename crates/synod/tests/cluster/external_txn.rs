//! Two-phase commit across two PostgreSQL servers, with the decision stored in the cluster, while
//! the coordinating clients crash.

#[path = "../../../client/examples/outside.rs"]
mod example;

use crate::common::postgres::{Postgres, programs};
use crate::common::shell::{foreground_command, text, until};
use crate::common::{Cluster, block_on, fault_time, synod_binary};
use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};
use synod_base::Rng;
use synod_client::{Change, Client, Session, SessionOptions};
use synod_testkit::Process;

const TRANSFERS: usize = 40;
const EACH: i64 = 1_000;
/// How long a crashed coordinator's transaction stays undecided.
const TTL: Duration = Duration::from_secs(2);

fn start(programs: &std::path::Path, name: &'static str) -> Postgres {
    let server = Postgres::start(programs, name);
    server.query_value(&format!(
        "CREATE TABLE account(money bigint); INSERT INTO account VALUES ({EACH}); \
         CREATE TABLE done(id text PRIMARY KEY)"
    ));
    server
}

fn number(server: &Postgres, query: &str) -> i64 {
    server.query_value(query).parse().unwrap()
}

fn resolve(endpoints: &str, name: &str, prefix: &str, at: &str) -> Command {
    let mut synod = foreground_command(synod_binary());
    synod.args(["txn", "resolve", "--endpoints", endpoints, "--postgres", at, "--name", name]);
    synod.args(["--prefix", prefix]).stdin(Stdio::null());
    synod
}

/// Starts a resolver that runs continuously.
fn resolver(endpoints: &str, name: &str, prefix: &str, at: &str) -> Process {
    let mut synod = resolve(endpoints, name, prefix, at);
    let command = synod.args(["--every", "1"]).stdout(Stdio::null()).stderr(Stdio::null());
    Process(command.spawn().expect("synod runs"))
}

/// Lists the keys with this prefix. Uses a separate thread, because the caller may be inside a
/// runtime.
fn keys(endpoints: &str, prefix: &str) -> BTreeSet<String> {
    let fetch = || {
        block_on(async {
            let client = Client::connect(endpoints.split(',')).await?;
            client.list(prefix).await
        })
    };
    let listed =
        std::thread::scope(|scope| scope.spawn(fetch).join().expect("the task does not panic"));
    listed.unwrap().into_iter().map(|(key, _)| text(&key)).collect()
}

/// Lists the keys of unfinished transactions.
fn left(endpoints: &str, prefix: &str) -> BTreeSet<String> {
    let mark = format!("{prefix}mark");
    keys(endpoints, prefix).into_iter().filter(|key| !key.starts_with(&mark)).collect()
}

#[test]
fn transactions_across_two_postgres_servers_are_atomic() {
    let programs = programs();
    let cluster = Cluster::start(3);
    let databases = [start(&programs, "left"), start(&programs, "right")];
    let resolve = |server: &Postgres| {
        let conninfo = server.conninfo();
        resolver(&cluster.endpoints(), server.name, "outside/", &conninfo)
    };
    let resolving: Vec<Process> = databases.iter().map(resolve).collect();
    let mut committed = 0;
    // Worker threads keep renewing sessions while psql blocks.
    let threads =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    threads.unwrap().block_on(async {
        let client = Client::connect(cluster.endpoints().split(',')).await.unwrap();
        for number in 0..TRANSFERS {
            let options = SessionOptions { ttl: TTL, ..SessionOptions::named("transfer") };
            let session = client.open_session(options).await.unwrap();
            let mut txn = session.outside("outside/").await.unwrap();
            let parts = databases.each_ref().map(|db| txn.part(db.name).unwrap());
            // In every other transfer, the coordinator crashes after this many steps.
            let steps = if number % 2 == 0 { usize::MAX } else { number / 2 % 5 };
            for ((db, part), change) in databases.iter().zip(&parts).zip([-1, 1]).take(steps) {
                db.query_value(&format!(
                    "BEGIN; UPDATE account SET money = money + {change}; PREPARE TRANSACTION '{part}'"
                ));
            }
            if steps <= 2 {
                continue;
            }
            let receipt = Change::Put(format!("receipt/{number}"), "done".into(), 0);
            assert!(txn.commit(vec![receipt]).await.unwrap(), "in time");
            committed += 1;
            for (db, part) in databases.iter().zip(&parts).take(steps - 3) {
                // A resolver may already have committed it.
                db.run(&format!("COMMIT PREPARED '{part}'"));
                txn.is_done(db.name).await.unwrap();
            }
            if steps == usize::MAX {
                session.close().await.unwrap();
            }
        }
        for db in &databases {
            let left = || number(db, "SELECT count(*) FROM pg_prepared_xacts");
            until("all prepared transactions to finish", || left() == 0);
        }
        let receipts = client.list("receipt/").await.unwrap();
        assert_eq!(receipts.len() as i64, committed);
        until("all decisions to be deleted", || left(&cluster.endpoints(), "outside/").is_empty());
    });
    drop(resolving);
    let money = databases.each_ref().map(|db| number(db, "SELECT money FROM account"));
    assert_eq!(money, [EACH - committed, EACH + committed]);
    assert!(committed > TRANSFERS as i64 / 2);
}

/// A libpq connection string with both servers. libpq uses the first that responds.
fn either(servers: &[Postgres; 2]) -> String {
    let [primary, standby] = servers.each_ref().map(|server| server.port);
    format!("host=127.0.0.1,127.0.0.1 port={primary},{standby} user=postgres dbname=postgres")
}

fn with_standby(programs: &std::path::Path, name: &'static str) -> [Postgres; 2] {
    let primary = start(programs, name);
    let standby = primary.standby();
    [primary, standby]
}

#[test]
fn client_example_runs_and_leaves_no_decision_record() {
    let cluster = Cluster::start(1);
    block_on(example::show(&[cluster.endpoint(0)])).unwrap();
    assert!(left(&cluster.endpoints(), "outside/").is_empty());
}

#[test]
fn resolver_leaves_uncertain_transactions_untouched() {
    let programs = programs();
    let cluster = Cluster::start(1);
    let endpoints = cluster.endpoints();
    let servers = with_standby(&programs, "left");
    let conninfo = either(&servers);
    let look = |prefix: &str, conninfo: &str| {
        let done = resolve(&endpoints, "left", prefix, conninfo).output().expect("synod runs");
        (done.status.success(), text(&done.stdout) + &text(&done.stderr))
    };
    let prepare = |server: &Postgres, part: &str| {
        let row = format!("INSERT INTO done VALUES ('{part}')");
        server.query_value(&format!("BEGIN; {row}; PREPARE TRANSACTION '{part}'"));
    };
    let threads =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    threads.unwrap().block_on(async {
        let client = Client::connect([&endpoints]).await.unwrap();
        let session = client.open_session(SessionOptions::named("pay")).await.unwrap();
        let mut payment = session.outside("pay/").await.unwrap();
        let part = payment.part("left").unwrap();
        prepare(&servers[0], &part);
        // Another transaction has its own marker under the default prefix.
        let other = session.outside("outside/").await.unwrap();
        let (ended, printed) = look("outside/", &conninfo);
        assert!(ended && printed.contains(&format!("{part}: skipped")), "{printed}");
        let (ended, printed) = look("pay/", &conninfo);
        assert!(ended && printed.contains("waits for its decision"), "{printed}");
        assert!(payment.commit(Vec::new()).await.unwrap(), "it is unchanged");

        // The standby lists no prepared transactions, which proves nothing.
        servers[0].kill();
        let (ended, printed) = look("pay/", &conninfo);
        assert!(!ended && printed.contains("is a standby"), "{printed}");
        servers[0].spawn();
        servers[0].wait();
        // Nor does an empty list from a different database.
        servers[0].query_value("CREATE DATABASE another");
        let (ended, printed) = look("pay/", &conninfo.replace("dbname=postgres", "dbname=another"));
        assert!(!ended && printed.contains("connected to the wrong database"), "{printed}");
        assert_eq!(left(&endpoints, "pay/").len(), 1, "the decision is recorded");
        let (ended, printed) = look("pay/", &conninfo);
        assert!(ended && printed.contains("committed"), "{printed}");
        assert_eq!(servers[0].query_value("SELECT id FROM done"), part);
        assert!(left(&endpoints, "pay/").is_empty());

        // A transaction name in the old format does not identify its owner, so it is resolved only
        // if it was seen undecided.
        prepare(&servers[0], "synod-70-left");
        prepare(&servers[0], "synod-71-left");
        client.put("outside/71", "", session.id()).await.unwrap();
        let resolving = resolver(&endpoints, "left", "outside/", &conninfo);
        // The resolver records the database in which it saw one of its transactions.
        let mark_key = "outside/mark/left/at".to_owned();
        until("a first look", || keys(&endpoints, "outside/").contains(&mark_key));
        other.roll_back().await.unwrap();
        session.close().await.unwrap();
        let names = || servers[0].query_value("SELECT gid FROM pg_prepared_xacts");
        until("the end of what was seen", || names() == "synod-70-left");
        drop(resolving);
    });
}

/// Transfer outcomes, as far as the coordinator knows them.
#[derive(Default, Debug)]
struct Tally {
    committed: AtomicU32,
    refused: AtomicU32,
    unknown: AtomicU32,
    abandoned: AtomicU32,
}

impl Tally {
    /// Whether enough transfers ran for a meaningful result; the machine may be busy.
    fn is_significant(&self) -> bool {
        self.committed.load(Ordering::Relaxed) > 5 && self.abandoned.load(Ordering::Relaxed) > 0
    }
}

fn count(counter: &AtomicU32) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// Inserts a row in both databases or in neither, and sometimes simulates a crash.
async fn transfer(
    session: &Session,
    prefix: &str,
    databases: &[[Postgres; 2]; 2],
    (rng, tally): (&mut Rng, &Tally),
) -> Result<(), synod_client::Error> {
    let mut txn = session.outside(prefix).await?;
    let parts = databases.each_ref().map(|[db, _]| txn.part(db.name).unwrap());
    let id = parts[0].trim_end_matches("-left").to_owned();
    let dies_after = if rng.one_in(3) { rng.below(4) } else { u64::MAX };
    for (step, ([db, _], part)) in databases.iter().zip(&parts).enumerate() {
        let row = format!("INSERT INTO done VALUES ('{id}')");
        let prepared = db.run(&format!("BEGIN; {row}; PREPARE TRANSACTION '{part}'"));
        if !prepared.status.success() {
            // It may have been prepared anyway; then `synod txn resolve` rolls it back.
            count(&tally.refused);
            return txn.roll_back().await;
        }
        if dies_after == step as u64 {
            count(&tally.abandoned);
            return Ok(());
        }
    }
    let receipt = Change::Put(format!("receipt/{id}"), prefix.to_owned().into(), 0);
    match txn.commit(vec![receipt]).await {
        Ok(true) => count(&tally.committed),
        Ok(false) => {
            count(&tally.refused);
            return Ok(());
        }
        Err(_) => {
            count(&tally.unknown);
            return Ok(());
        }
    }
    for (step, ([db, _], part)) in databases.iter().zip(&parts).enumerate() {
        if dies_after == 2 + step as u64 {
            return Ok(());
        }
        if db.run(&format!("COMMIT PREPARED '{part}'")).status.success() {
            txn.is_done(db.name).await?;
        }
    }
    Ok(())
}

/// Makes transfers until stopped. Each simulated crash also abandons its session.
fn drive(
    endpoints: &str,
    (prefix, tally): (&str, &Tally),
    databases: &[[Postgres; 2]; 2],
    end: &AtomicBool,
) {
    let threads =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let mut rng = Rng::new(prefix.len() as u64);
    threads.unwrap().block_on(async {
        let client = Client::connect(endpoints.split(',')).await.unwrap();
        while !end.load(Ordering::Relaxed) {
            let options = SessionOptions { ttl: TTL, ..SessionOptions::named("transfer") };
            let Ok(session) = client.open_session(options).await else { continue };
            // The resolvers clean up after any failure.
            let _ = transfer(&session, prefix, databases, (&mut rng, tally)).await;
        }
    });
}

/// Stops the coordinators on drop, even if the test fails, because their threads are joined.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn atomicity_survives_database_coordinator_and_resolver_crashes() {
    let programs = programs();
    let mut cluster = Cluster::start(3);
    let endpoints = cluster.endpoints();
    let databases = [with_standby(&programs, "left"), with_standby(&programs, "right")];
    // Each database has transactions under two prefixes, and a resolver for each.
    let prefixes = ["outside/", "pay/"];
    let start_resolver = |number: usize| {
        let servers = &databases[number / 2];
        let prefix = prefixes[number % 2];
        resolver(&endpoints, servers[0].name, prefix, &either(servers))
    };
    let mut resolvers: Vec<Process> = (0..4).map(start_resolver).collect();
    let end = AtomicBool::new(false);
    let mut rng = Rng::new(11);
    let tallies = [Tally::default(), Tally::default()];
    std::thread::scope(|scope| {
        let endpoints = &endpoints;
        let databases = &databases;
        let end = &end;
        for one in prefixes.into_iter().zip(&tallies) {
            scope.spawn(move || drive(endpoints, one, databases, end));
        }
        let _ends = SetOnDrop(end);
        let started = Instant::now();
        let is_enough = |after| after > fault_time() && tallies.iter().all(Tally::is_significant);
        while !is_enough(started.elapsed()) && started.elapsed() < 10 * fault_time() {
            let mut pause = |to| std::thread::sleep(Duration::from_millis(rng.between(0, to)));
            pause(1_500);
            let mut restart_resolver = |number: usize| {
                // Stop the old resolver first.
                drop(resolvers.remove(number));
                resolvers.insert(number, start_resolver(number));
            };
            match rng.below(8) {
                victim @ 0..4 => {
                    // Kill the primary more often, and for long enough that resolvers reach its
                    // standby.
                    let server = &databases[victim as usize % 2][usize::from(rng.one_in(4))];
                    server.kill();
                    if rng.one_in(2) {
                        restart_resolver(rng.below(4) as usize);
                    }
                    std::thread::sleep(Duration::from_millis(rng.between(0, 3_000)));
                    server.spawn();
                    server.wait();
                }
                4..6 => restart_resolver(rng.below(4) as usize),
                _ => {
                    let node = rng.below(3) as usize;
                    cluster.kill(node);
                    std::thread::sleep(Duration::from_millis(rng.between(0, 1_000)));
                    cluster.spawn(node);
                    cluster.wait_node(node);
                }
            }
        }
    });
    println!("{tallies:?}");
    let prepared = |db: &Postgres| number(db, "SELECT count(*) FROM pg_prepared_xacts");
    until("all parts to finish", || databases.iter().all(|[db, _]| prepared(db) == 0));
    let receipts = keys(&endpoints, "receipt/");
    let receipts: BTreeSet<&str> = receipts.iter().filter_map(|r| r.split('/').nth(1)).collect();
    for [db, _] in &databases {
        let rows = db.query_value("SELECT id FROM done");
        let rows: BTreeSet<&str> = rows.lines().collect();
        let half = rows.difference(&receipts);
        let undone = receipts.difference(&rows);
        let (half, undone): (Vec<_>, Vec<_>) = (half.collect(), undone.collect());
        assert!(half.is_empty() && undone.is_empty(), "{}: {half:?}, {undone:?}", db.name);
    }
    for (prefix, tally) in prefixes.iter().zip(&tallies) {
        until("all decisions to be deleted", || left(&endpoints, prefix).is_empty());
        assert!(tally.is_significant(), "{prefix}: {tally:?}");
    }
}
