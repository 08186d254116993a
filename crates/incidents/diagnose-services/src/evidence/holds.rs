//! Finds who holds what a service waits for. The traffic does not say which lock blocks which
//! statement, so a holder is named only if it was there before the wait began.
//!
//! **Invariant**: a fact names no job and no statement of another application.

use crate::case::Case;
use crate::reader::Reader;
use crate::round::Scene;
use crate::service_signals::{CALLER, SERVICE};
use crate::wire_series::{LOCAL_HOLDS, Pair, REMOTE_HOLDS};
use crate::{GRADUAL_MS, NEAR_MS};
use synod_diagnose::{Evidence, EvidenceKind};
use synod_diagnose_databases::Finding;
use synod_diagnose_ranker::Unit;
use synod_jobs::HoldKind;
use synod_promql::{Labels, quoted};

pub(super) const STRANGER: &str = "a job of another application";
/// The time between two samples, s. An age may be too low by this much, and a younger hold is ordinary work.
const SAMPLE_S: f64 = 5.0;
/// The statements that must wait even for a transaction that has only read.
const EXCLUSIVE: [&str; 5] = ["ALTER", "DROP", "TRUNCATE", "RENAME", "LOCK"];

#[derive(Clone, Debug)]
struct Row {
    kind: HoldKind,
    labels: Labels,
    count: f64,
    age_s: f64,
}

impl Row {
    /// Returns the job that holds it.
    fn owner(&self) -> &str {
        let is_local = matches!(self.kind, HoldKind::Client | HoldKind::File);
        self.labels.get(if is_local { SERVICE } else { CALLER })
    }

    /// Describes the hold to the team of `victim`.
    fn describe(&self, victim: &str, is_named: bool, suffix: &str) -> Evidence {
        let [service, statement, program, file] =
            [SERVICE, "statement", "program", "file"].map(|name| self.labels.get(name));
        let owner = self.owner();
        let count = self.count;
        let age = Unit::Seconds.format(self.age_s);
        let plural = if count > 1.0 { "s" } else { "" };
        let state = match self.kind {
            HoldKind::Lock => format!("has kept tables of {service} locked for"),
            HoldKind::Transaction | HoldKind::Snapshot => {
                format!("is in a transaction that has been open in {service} for")
            }
            HoldKind::Client => format!("has held {count} local connection{plural} for"),
            HoldKind::Running => format!("has been running in {service} for"),
            HoldKind::Request => {
                format!("has {count} FastCGI request{plural} waiting for {service}, for up to")
            }
            HoldKind::File => format!("has held a lock on the file {file} for"),
        };
        let rest = format!("{state} {age}{suffix}");

        let begin = |words: String| Evidence::new(EvidenceKind::Obstacle, victim, words);
        let fact = match self.kind {
            _ if !is_named => begin(format!("{STRANGER} ")).with_quote("", rest),
            HoldKind::Client | HoldKind::File => {
                begin("the program ".into()).with_quote(program, format!(" inside {owner} {rest}"))
            }
            HoldKind::Request => begin(format!("{owner} {rest}")),
            _ => begin(format!("a statement of {owner} ("))
                .with_quote(statement, format!(") {rest}")),
        };
        fact.with_label(if self.kind == HoldKind::Running { "a long statement" } else { "a lock" })
    }

    /// Returns its fact, unless it is a session that is too old or too young for the case. Those are
    /// permanent, or somebody's investigation.
    fn fact(&self, case: &Case, scene: &Scene<'_>, victim: &str, suffix: &str) -> Option<Evidence> {
        let since_ms = scene.reader.now_ms.saturating_sub((self.age_s * 1e3) as u64);
        let is_session = matches!(self.kind, HoldKind::Client | HoldKind::Running);
        let is_old = since_ms < *case.onset(GRADUAL_MS).start();
        if is_old && (is_session || self.kind == HoldKind::File) {
            return None;
        }

        let application = scene.application(victim);
        let is_named = application.is_some() && application == scene.application(self.owner());
        Some(self.describe(victim, is_named, suffix).since(since_ms))
    }
}

/// Returns the current holds with a label's value, the oldest first.
fn rows(reader: &Reader<'_>, names: Pair, label: &str, value: &str) -> Vec<Row> {
    let by = format!("by ({SERVICE}, {CALLER}, kind, statement, program, file)");
    let [counts, ages] = names.map(|name| format!("{name}{{{label}={}}}", quoted(value)));
    let counts = reader.query(&format!("sum {by} ({counts})"));
    let row = |(labels, age_s): (Labels, f64)| {
        let count = counts.iter().find(|one| one.0 == labels)?.1;
        Some(Row { kind: HoldKind::from_name(labels.get("kind"))?, labels, count, age_s })
    };
    let mut rows =
        Vec::from_iter(reader.query(&format!("max {by} ({ages})")).into_iter().filter_map(row));
    rows.sort_by(|a, b| b.age_s.total_cmp(&a.age_s));
    rows
}

/// Returns the hold in a database that most likely blocks a service's statements.
fn blocker<'r>(rows: &'r [Row], service: &str) -> Option<&'r Row> {
    let running = || rows.iter().filter(|row| row.kind == HoldKind::Running);
    let is_exclusive =
        |row: &Row| EXCLUSIVE.iter().any(|verb| row.labels.get("statement").starts_with(verb));
    let own = running().filter(|row| row.owner() == service);
    let waited_s = own.map(|row| row.age_s).fold(0.0, f64::max);
    let may_block = |row: &&Row| match row.kind {
        _ if row.age_s < SAMPLE_S.max(waited_s - SAMPLE_S) => false,
        HoldKind::Lock | HoldKind::Transaction | HoldKind::Client => true,
        HoldKind::Snapshot => running().any(is_exclusive),
        // A statement of about the same age is another victim.
        HoldKind::Running => row.age_s > waited_s + SAMPLE_S || is_exclusive(row),
        HoldKind::Request | HoldKind::File => false,
    };
    // Of several local clients, the older ones are more likely to be permanent, such as an exporter.
    let order = |row: &Row| if row.kind == HoldKind::Client { row.age_s } else { -row.age_s };
    rows.iter().filter(may_block).min_by_key(|row| (row.kind, order(row) as i64))
}

/// Returns each database in which a service's statements have waited lately, with the longest wait.
fn waits(reader: &Reader<'_>, service: &str, window_s: u64) -> Vec<(Labels, f64)> {
    let ages = format!(r#"{}{{{CALLER}={}, kind="running"}}"#, REMOTE_HOLDS[1], quoted(service));
    reader.query(&format!("max by ({SERVICE}) (max_over_time({ages}[{window_s}s]))"))
}

pub(crate) fn find(case: &Case, scene: &Scene<'_>, service: &str) -> Vec<Evidence> {
    let reader = scene.reader;
    let window_s = NEAR_MS / 1_000;

    let mut facts = Vec::new();
    for (labels, _) in waits(reader, service, window_s) {
        let database = labels.get(SERVICE);
        let held = [REMOTE_HOLDS, LOCAL_HOLDS]
            .map(|names| rows(reader, names, SERVICE, database))
            .concat();
        let Some(holder) = blocker(&held, service) else { continue };

        let since = waits(reader, service, window_s.min(holder.age_s as u64));
        let Some((_, waited_s)) = since.iter().find(|one| one.0 == labels) else { continue };
        let waited = Unit::Seconds.format(*waited_s);
        let suffix =
            format!(", while statements of {service} have waited there for up to {waited}");
        let fact =
            holder.fact(case, scene, service, &suffix).map(|fact| fact.pointing_to(database));

        // This is a guess, so the database's own answer comes first.
        let is_known =
            scene.digests.findings(database).any(|found| matches!(found, Finding::Blocker { .. }));
        let points = Evidence::NEW - f64::from(is_known);
        facts.extend(fact.map(|fact| fact.with_surprise(points)));
    }

    let mut own = rows(reader, LOCAL_HOLDS, SERVICE, service);
    own.retain(|row| row.age_s >= SAMPLE_S);
    let sent = rows(reader, REMOTE_HOLDS, CALLER, service).into_iter();
    let is_stuck = |row: &Row| row.kind == HoldKind::Running && row.age_s >= SAMPLE_S;
    own.extend(sent.filter(|row| row.kind == HoldKind::Request || is_stuck(row)).take(1));

    // Only a locked file is known to be in anybody's way.
    facts.extend(own.iter().filter_map(|row| {
        let fact = row.fact(case, scene, service, "")?;
        Some(match row.kind {
            HoldKind::File => fact,
            _ => Evidence { kind: EvidenceKind::Context, ..fact.with_label("") },
        })
    }));
    facts
}

#[cfg(test)]
mod tests {
    use super::*;
    use HoldKind::{Client, Running, Snapshot, Transaction};

    /// Takes the holds besides a statement of web that has waited for 30 s.
    fn blocking(others: &[(HoldKind, &str, f64)]) -> Option<HoldKind> {
        let row = |caller: &str, (kind, statement, age_s): (HoldKind, &str, f64)| {
            let labels = Labels::new([(CALLER, caller), ("statement", statement)]);
            Row { kind, labels, count: 1.0, age_s }
        };
        let mut rows = vec![row("web", (Running, "SELECT", 30.0))];
        rows.extend(others.iter().map(|other| row("cron", *other)));
        blocker(&rows, "web").map(|row| row.kind)
    }

    #[test]
    fn only_a_hold_that_came_first_and_can_block_is_named() {
        assert_eq!(
            blocking(&[(Client, "", 90.0), (Transaction, "UPDATE", 40.0)]),
            Some(Transaction)
        );
        assert_eq!(blocking(&[(Client, "", 9.0), (Transaction, "UPDATE", 9.0)]), None);
        assert_eq!(blocking(&[(Snapshot, "BEGIN", 90.0), (Running, "SELECT", 31.0)]), None);
        assert_eq!(
            blocking(&[(Snapshot, "BEGIN", 90.0), (Running, "ALTER", 31.0)]),
            Some(Snapshot)
        );
        assert_eq!(blocking(&[(Running, "UPDATE", 60.0)]), Some(Running));
    }
}
