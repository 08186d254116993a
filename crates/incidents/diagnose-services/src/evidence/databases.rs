//! Evidence from what databases know about themselves. Their nodes ask them while their application has
//! a verdict.

use crate::case::Case;
use crate::jobs::Jobs;
use crate::round::Scene;
use crate::{GRADUAL_MS, NEAR_MS};
use std::collections::BTreeSet;
use synod_diagnose::EvidenceKind::{Behaviour, Change, Context, Note, Obstacle};
use synod_diagnose::{Evidence, ServiceVerdict};
use synod_diagnose_comparison::SHARE_MIN;
use synod_diagnose_databases::{DatabaseDigest, Engine, Finding};
use synod_diagnose_ranker::Unit;
use synod_formats::format_age;

/// Redis's clients notice a command that takes this long in all within two minutes.
const NOTICEABLE_MS: u64 = 500;
/// A command that has had Redis to itself for this long within two minutes is in the way of the others.
const BLOCKING_MS: u64 = 5_000;
/// The surprise of a limit that is only near, as it may have been for months.
const NEAR_LIMIT: f64 = 6.5;
/// The commands whose time grows with the data or with a script, and which Redis can be told to refuse.
const COSTLY_COMMANDS: [&str; 8] =
    ["EVAL", "EVALSHA", "FCALL", "HGETALL", "KEYS", "LRANGE", "SMEMBERS", "SORT"];

/// Returns the applications whose databases are to be surveyed.
pub(crate) fn surveyed<'a>(
    verdicts: impl Iterator<Item = &'a ServiceVerdict>,
    jobs: &Jobs,
) -> BTreeSet<String> {
    let services = verdicts.flat_map(|verdict| verdict.affected.iter().chain([&verdict.origin]));
    services.filter_map(|name| Some(jobs.get(name)?.application.clone())).collect()
}

pub(crate) fn find(case: &Case, scene: &Scene<'_>, service: &str) -> Vec<Evidence> {
    describe(&scene.digests.databases, service, case.since_ms, scene.reader.now_ms)
}

/// Returns what a service's instances know about an incident that began at `onset_ms`.
fn describe(
    digests: &[DatabaseDigest],
    service: &str,
    onset_ms: u64,
    now_ms: u64,
) -> Vec<Evidence> {
    let mut found = Vec::new();
    for digest in digests.iter().filter(|digest| digest.database == service) {
        let mut slow_commands = Vec::new();
        for finding in &digest.findings {
            let mut evidence = describe_finding(digest, finding, now_ms);

            // A lock harms nobody until someone needs it, however old it is.
            let is_old = evidence.since_ms.is_some_and(|ms| ms + GRADUAL_MS < onset_ms);
            if is_old && evidence.kind == Behaviour {
                evidence.kind = Context;
            }

            match finding {
                Finding::Reloaded { at_ms, .. } if at_ms + NEAR_MS < onset_ms => {}
                // Any command is slow now and then on a busy machine.
                Finding::SlowCommand { total_ms, .. } if *total_ms < NOTICEABLE_MS => {}
                Finding::SlowCommand { total_ms, .. } if !is_old => {
                    if *total_ms >= BLOCKING_MS {
                        evidence.kind = Obstacle;
                    }
                    slow_commands.push((*total_ms, evidence));
                }
                _ => found.push(evidence),
            }
        }
        found.extend(weigh_by_duration(slow_commands));
    }
    found
}

/// Adds to an unusual statement that one of its tables is read in full. Neither fact says much alone.
pub(super) fn with_full_scan(digests: &[DatabaseDigest], statement: Evidence) -> Evidence {
    let database = &statement.subject;
    let surveys = digests.iter().filter(|digest| digest.database == *database);

    let scan = surveys.flat_map(|digest| &digest.findings).find_map(|finding| {
        let Finding::FullScans { table, rows } = finding else { return None };
        let name = table.rsplit('.').next()?;
        let mut words = statement.quote.split(|c: char| !c.is_alphanumeric() && c != '_');
        words.any(|word| word == name).then_some((name, rows))
    });
    let Some((name, rows)) = scan.filter(|_| statement.kind == Behaviour) else { return statement };

    Evidence {
        rest: format!(
            "{}; {name} is read without an index, at {rows} rows for each scan",
            statement.rest
        ),
        remedy: format!(
            "give that table in {database} an index that the statement can use, or run `ANALYZE` if it has one"
        ),
        ..statement
    }
}

/// A busy Redis also logs quick commands as slow, among them those that a script calls. Commands with at
/// least half of the greatest total weigh alike, so that the one that came first leads.
fn weigh_by_duration(commands: Vec<(u64, Evidence)>) -> impl Iterator<Item = Evidence> {
    let greatest_ms = commands.iter().map(|(total_ms, _)| *total_ms).fold(1, u64::max);
    commands.into_iter().map(move |(total_ms, evidence)| {
        evidence.with_surprise(Evidence::NEW * total_ms as f64 / greatest_ms as f64 / SHARE_MIN)
    })
}

fn stop_command(command: &str, service: &str) -> String {
    let advice = format!("stop the client that sends it, which `SLOWLOG GET` in {service} names");

    // A remedy has only our own words, so the name comes from our list.
    let Some(known) = COSTLY_COMMANDS.iter().find(|known| **known == command) else {
        return advice;
    };
    let name = known.to_lowercase();
    format!(
        "{advice}. If the application can do without the command, `ACL SETUSER default -{name}` refuses it, and `+{name}` allows it again"
    )
}

fn count(number: u32, noun: &str) -> String {
    if number == 1 { format!("1 {noun}") } else { format!("{number} {noun}s") }
}

fn end_session(engine: Engine, session: u64, service: &str) -> String {
    match (engine, session) {
        (Engine::Postgresql, 0) => {
            format!("in {service}, commit or roll back what `pg_prepared_xacts` lists")
        }
        (Engine::Postgresql, _) => {
            format!(
                "if its work may be undone, run `SELECT pg_terminate_backend({session})` in {service}"
            )
        }
        _ => format!("if its work may be undone, run `KILL {session}` in {service}"),
    }
}

fn describe_finding(digest: &DatabaseDigest, finding: &Finding, now_ms: u64) -> Evidence {
    let service = digest.database.as_str();
    let age = |since_ms: &u64| format_age(now_ms.saturating_sub(*since_ms));
    let bytes = |count: &u64| Unit::Bytes.format(*count as f64);
    let obstacle = |rest: &str| Evidence::new(Obstacle, service, format!("{service} {rest}"));

    match finding {
        Finding::Blocker { session, statement, is_idle, is_guess, waiters, since_ms } => {
            let verb = if *is_guess { "probably blocks" } else { "blocks" };
            let state = if *is_idle { "is idle" } else { "is busy" };
            let others = count(*waiters, "other session");
            let rest = format!("{verb} {others}; it began {} ago, and {state}", age(since_ms));

            let evidence = match statement {
                Some(text) => Evidence::quoting(Obstacle, "a session", service, text, &rest),
                None => Evidence::new(Obstacle, service, format!("a session of {service} {rest}")),
            };
            let remedy = end_session(digest.engine, *session, service);
            let remedy = if *is_guess { String::new() } else { remedy };
            evidence.since(*since_ms).with_label("a lock").with_remedy(remedy)
        }
        Finding::LongStatement { statement, sessions, since_ms } => {
            let sessions = count(*sessions, "session");
            let rest = format!("is running in {sessions}, for up to {}", age(since_ms));

            // Its victims run long too, so the time of its start decides.
            Evidence::quoting(Behaviour, "a statement", service, statement, &rest)
                .since(*since_ms)
                .with_label("a long statement")
        }
        Finding::WaitEvent { name, sessions, since_ms } if name == "SyncRep" => {
            let rest = format!(
                "lets commits wait for a synchronous standby that does not answer, as `synchronous_standby_names` demands: {sessions} have waited for up to {}",
                age(since_ms)
            );
            let remedy = format!(
                "reconnect the standby. If commits may go without it, run `ALTER SYSTEM SET synchronous_standby_names = ''` and `SELECT pg_reload_conf()` in {service}"
            );
            obstacle(&rest).since(*since_ms).with_label("a missing standby").with_remedy(remedy)
        }
        // A survey sees one moment, in which any statement may read or write.
        Finding::WaitEvent { name, sessions, .. } => {
            let rest = format!("holds up {sessions} of its long statements");
            Evidence::quoting(Context, "a wait event", service, name, &rest)
        }
        Finding::Reloaded { settings, at_ms } => {
            let rest = format!("was set by `ALTER SYSTEM`, and reloaded {} ago", age(at_ms));
            Evidence::quoting(Change, "a setting", service, settings, &rest)
                .since(*at_ms)
                .with_label("a changed setting")
        }
        Finding::SlowCommand { command, calls, longest_ms, since_ms, .. } => {
            let calls = count(*calls, "time");
            let rest = format!(
                "is in the slow log {calls} within 2 min, and has held up all others for up to {longest_ms} ms"
            );
            Evidence::quoting(Behaviour, "a command", service, command, &rest)
                .since(*since_ms)
                .with_label("a slow command")
                .with_remedy(stop_command(command, service))
        }

        // No survey is made in calm times, so these three may always have been so.
        Finding::FullScans { table, rows } => {
            let rest = format!("is read without an index, at {rows} rows for each scan");
            Evidence::quoting(Context, "a table", service, table, &rest)
        }
        Finding::Slot { name, bytes: kept, is_active } => {
            let reader = if *is_active { "its reader lags" } else { "nobody reads it" };
            let rest = format!("keeps {} of WAL on the disk, and {reader}", bytes(kept));
            Evidence::quoting(Context, "a replication slot", service, name, &rest)
        }
        Finding::Queue { key, length, growth_per_minute } => {
            let rest = match growth_per_minute {
                Some(growth @ 1..) => format!("has {length} items, and gains {growth} a minute"),
                _ => format!("has {length} items"),
            };
            Evidence::quoting(Context, "a list", service, key, &rest)
        }

        Finding::Connections { used, limit } => {
            obstacle(&format!("has {used} of its {limit} connections in use"))
                .with_surprise(if used < limit { NEAR_LIMIT } else { Evidence::NEW })
                .with_label("too many connections")
        }
        Finding::RefusesConnections => obstacle("refuses connections, because it has too many")
            .with_label("too many connections"),
        Finding::MemoryFull { limit } => {
            obstacle(&format!("is near its `maxmemory` of {}, and may evict no key", bytes(limit)))
                .with_surprise(NEAR_LIMIT)
                .with_label("full memory")
                .with_remedy(format!("raise `maxmemory` of {service}, or give it a `maxmemory-policy` that evicts keys"))
        }
        Finding::SnapshotFails => obstacle("refuses writes, because its last snapshot has failed")
            .with_label("a failed snapshot")
            .with_remedy(format!("give {service} room and permission to write in its data directory, and run `BGSAVE`")),
        Finding::BusyWithScript => obstacle("refuses commands, because a script is still running")
            .with_label("a long script")
            .with_remedy(format!("run `SCRIPT KILL` in {service}")),

        Finding::NoAnswer => {
            Evidence::new(Context, service, format!("{service} does not answer a survey in time"))
        }
        Finding::Unreadable => {
            let words =
                format!("not visible in {service}: its sessions, because its survey has failed");
            Evidence::new(Note, service, words)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONSET_MS: u64 = 10_000_000;

    fn evidence(engine: Engine, finding: Finding) -> Evidence {
        let digest = DatabaseDigest { database: "db".into(), engine, findings: vec![finding] };
        assert!(describe(std::slice::from_ref(&digest), "web", ONSET_MS, ONSET_MS).is_empty());

        describe(&[digest], "db", ONSET_MS, ONSET_MS + 30_000).remove(0)
    }

    #[test]
    fn only_a_certain_blocker_is_advised_to_be_ended() {
        let blocker = |is_guess| Finding::Blocker {
            session: 42,
            statement: Some("LOCK TABLE orders".into()),
            is_idle: true,
            is_guess,
            waiters: 3,
            since_ms: ONSET_MS,
        };

        let certain = evidence(Engine::Postgresql, blocker(false));
        let expected = "a session of db (LOCK TABLE orders) blocks 3 other sessions; it began 30 s ago, and is idle";
        assert_eq!(certain.to_string(), expected);
        assert!(certain.remedy.contains("pg_terminate_backend(42)"));
        assert!(!certain.words.contains("orders"), "a statement is a quote");

        assert_eq!(evidence(Engine::Mysql, blocker(true)).remedy, "");
    }

    #[test]
    fn longer_command_leads_and_of_two_alike_the_earlier_one() {
        let slow = |command: &str, total_ms, since_ms| Finding::SlowCommand {
            command: command.into(),
            calls: 1,
            longest_ms: total_ms,
            total_ms,
            since_ms,
        };

        for (other, total_ms, expected) in [("TIME", 40, "-eval`"), ("KEYS", 700, "-keys`")] {
            let findings = vec![slow("EVAL", 993, ONSET_MS), slow(other, total_ms, ONSET_MS - 900)];
            let digest = DatabaseDigest { database: "db".into(), engine: Engine::Redis, findings };

            let mut facts = describe(&[digest], "db", ONSET_MS, ONSET_MS);
            Evidence::rank(&mut facts, Some("db"), ONSET_MS);
            assert!(facts[0].remedy.contains(expected), "{facts:?}");
        }
    }

    #[test]
    fn one_brief_entry_of_the_slow_log_is_no_evidence() {
        let brief = Finding::SlowCommand {
            command: "COMMAND".into(),
            calls: 1,
            longest_ms: 10,
            total_ms: 10,
            since_ms: ONSET_MS,
        };
        let digest =
            DatabaseDigest { database: "db".into(), engine: Engine::Redis, findings: vec![brief] };

        assert_eq!(describe(&[digest], "db", ONSET_MS, ONSET_MS), []);
    }

    #[test]
    fn command_that_was_slow_in_calm_times_is_no_cause() {
        let slow = |since_ms| Finding::SlowCommand {
            command: "KEYS".into(),
            calls: 2,
            longest_ms: 900,
            total_ms: 1_800,
            since_ms,
        };

        assert!(evidence(Engine::Redis, slow(ONSET_MS - 5_000)).kind.is_cause());
        assert!(!evidence(Engine::Redis, slow(ONSET_MS - 3_600_000)).kind.is_cause());
    }

    #[test]
    fn only_a_wait_for_a_standby_and_a_recent_reload_are_suspects() {
        let waiting = |name: &str| {
            let finding = Finding::WaitEvent { name: name.into(), sessions: 8, since_ms: ONSET_MS };
            evidence(Engine::Postgresql, finding).kind
        };
        assert_eq!([waiting("SyncRep"), waiting("DataFileRead")], [Obstacle, Context]);

        for (age_ms, count) in [(30_000, 1), (3_600_000, 0)] {
            let findings =
                vec![Finding::Reloaded { settings: "work_mem".into(), at_ms: ONSET_MS - age_ms }];
            let digest =
                DatabaseDigest { database: "db".into(), engine: Engine::Postgresql, findings };
            assert_eq!(describe(&[digest], "db", ONSET_MS, ONSET_MS).len(), count);
        }
    }

    #[test]
    fn full_scan_explains_only_the_statements_on_its_table() {
        let findings = vec![Finding::FullScans { table: "shop.orders".into(), rows: 90_000 }];
        let digest = DatabaseDigest { database: "db".into(), engine: Engine::Postgresql, findings };
        let facts = ["SELECT * FROM orders", "SELECT * FROM orders_old"]
            .map(|shape| Evidence::quoting(Behaviour, "a statement", "db", shape, "is slow"));

        let facts = facts.map(|fact| with_full_scan(std::slice::from_ref(&digest), fact));
        assert_eq!(facts.map(|fact| fact.rest.contains("without an index")), [true, false]);
    }
}
