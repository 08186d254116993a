//! Runs one simulation from start to verdict.

use crate::check::linearizability;
use crate::invariants::oracle::RuleViolation;
use crate::scenario::Scenario;
use crate::trace::Tracer;
use crate::world::World;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Simulated time within which a fault-free cluster must quiesce, in µs.
const QUIESCE_US: u64 = 20_000_000;
/// Number of requests that each client must complete after the faults end.
const REQUESTS_AFTER_FAULTS: u64 = 3;

/// A rule violation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// Name of the violated rule.
    pub rule: &'static str,
    pub detail: String,
    /// Simulated time of the violation, in ms.
    pub at_ms: u64,
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The first violation, if any.
    pub violation: Option<Violation>,
    /// Simulated time, ms.
    pub ms: u64,
    /// Entries committed.
    pub committed: u64,
    /// Requests answered.
    pub answered: u64,
    /// Faults injected.
    pub faults: usize,
    /// Messages sent.
    pub messages: u64,
    /// Revisions that watches received.
    pub watched: u64,
    /// Reads served from caches.
    pub cached: u64,
    /// Sessions that recovered from jeopardy.
    pub jeopardy_recoveries: u64,
    /// Writes rejected because their permission was revoked in flight.
    pub revoked_writes: u64,
    /// Deletions that members applied in the packed form of very large commands.
    pub packed_deletions: u64,
}

/// Runs a scenario.
pub fn run(scenario: &Scenario) -> Report {
    run_with(scenario, Tracer::disabled()).0
}

/// Runs a scenario with tracing. Also returns one line per event and an SVG space-time diagram of
/// the given interval (simulated ms, at least 1 ms long).
pub fn run_traced(scenario: &Scenario, from_ms: u64, to_ms: u64) -> (Report, Vec<String>, String) {
    let (report, tracer) = run_with(
        scenario,
        Tracer::for_interval(from_ms.saturating_mul(1_000), to_ms.saturating_mul(1_000)),
    );
    let svg = tracer.svg(scenario.nodes as usize);
    (report, tracer.into_lines(), svg)
}

fn run_with(scenario: &Scenario, tracer: Tracer) -> (Report, Tracer) {
    let mut world = World::new(scenario.clone(), tracer);
    let result = catch_unwind(AssertUnwindSafe(|| run_phases(&mut world)));
    let found = match result {
        Ok(result) => result.err(),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
            Some(("no panic", text.unwrap_or_default()))
        }
    };
    let at_ms = world.now / 1_000;
    let violation = found.map(|(rule, detail)| Violation { rule, detail, at_ms });
    let report = Report {
        violation,
        ms: at_ms,
        committed: world.oracle.committed(),
        answered: world.clients.iter().map(|c| c.answered).sum(),
        faults: world.faults_injected,
        messages: world.messages,
        watched: world.watchers.iter().map(|w| w.received).sum(),
        cached: world.file_clients.iter().map(|f| f.cache_hits).sum(),
        jeopardy_recoveries: world.jeopardy_recoveries,
        revoked_writes: world.oracle.revoked_writes(),
        packed_deletions: world.oracle.packed_events,
    };
    (report, world.tracer)
}

fn run_phases(world: &mut World) -> Result<(), RuleViolation> {
    world.run_until(world.scenario.ms * 1_000)?;
    if world.heal_all_but_one() {
        check_liveness(world, "all clients are served with one fault left")?;
    }
    world.heal_all();
    check_liveness(world, "all clients are served again")?;
    world.clients.iter_mut().for_each(|c| c.stopped = true);
    world.file_clients.iter_mut().for_each(|f| f.stopped = true);
    world.writers.iter_mut().for_each(|w| w.stopped = true);
    // Leases of recently active clients take a while to expire.
    let end = world.now + QUIESCE_US;
    run_until_true(world, end, "all leases end", |w| {
        !w.oracle.model.has_leases()
            && w.clients.iter().all(|c| !c.is_waiting())
            && w.file_clients.iter().all(|f| !f.is_waiting())
            && w.writers.iter().all(|w| !w.is_waiting())
    })?;
    run_until_true(world, end, "all members agree", has_converged)?;
    if let Some((ticket, _)) = world.oracle.renewed_early.first_key_value() {
        return Err(("answers", format!("{ticket:?} was answered and never applied")));
    }
    check_hashes(world)?;
    world.check_watches_complete()?;
    check_histories(world)
}

/// Checks that all clients are served within the bound. In short runs, clients stop once served:
/// the goal is to find starved clients, and without faults the others reveal little.
fn check_liveness(world: &mut World, description: &'static str) -> Result<(), RuleViolation> {
    let end = world.now + QUIESCE_US;
    let client_targets: Vec<u64> =
        world.clients.iter().map(|c| c.answered + REQUESTS_AFTER_FAULTS).collect();
    let file_client_targets: Vec<(u64, u64)> = world
        .file_clients
        .iter()
        .map(|f| (f.answered + REQUESTS_AFTER_FAULTS, f.written + REQUESTS_AFTER_FAULTS))
        .collect();
    let is_short = world.scenario.is_short();
    loop {
        let mut all_progressed = true;
        for (client, enough) in world.clients.iter_mut().zip(&client_targets) {
            let served = client.answered >= *enough;
            client.stopped = is_short && served;
            all_progressed &= served;
        }
        for (file_client, (answered, written)) in
            world.file_clients.iter_mut().zip(&file_client_targets)
        {
            let served = file_client.answered >= *answered && file_client.written >= *written;
            file_client.stopped = is_short && served;
            all_progressed &= served;
        }
        if all_progressed {
            world.clients.iter_mut().for_each(|c| c.stopped = false);
            world.file_clients.iter_mut().for_each(|f| f.stopped = false);
            return Ok(());
        }
        advance(world, end, description)?;
    }
}

/// Advances the simulation a little, or fails if the deadline has passed.
fn advance(world: &mut World, end: u64, description: &'static str) -> Result<(), RuleViolation> {
    if world.now >= end {
        let rule = "progress once the faults are over";
        return Err((rule, format!("not: {description}; {}", describe_state(world))));
    }
    let next = world.now + 20_000;
    world.run_until(next)
}

/// Runs until the condition holds, which must happen before `end`.
fn run_until_true(
    world: &mut World,
    end: u64,
    description: &'static str,
    holds: impl Fn(&World) -> bool,
) -> Result<(), RuleViolation> {
    while !holds(world) {
        advance(world, end, description)?;
    }
    Ok(())
}

fn describe_state(world: &World) -> String {
    let describe = |m: &crate::machine::Machine| match &m.process {
        Some(up) => {
            let s = up.cell.consensus_status();
            format!(
                "{} {:?} term {} leader {:?} last {} commit {} applied {} voters {:?} learners {:?}",
                m.id,
                s.role,
                s.term,
                s.leader,
                s.last,
                s.commit,
                up.cell.applied(),
                s.membership.voters,
                s.membership.learners
            )
        }
        None => format!("{} is down{}", m.id, if m.wiped { " (lost)" } else { "" }),
    };
    world.machines.iter().map(describe).collect::<Vec<_>>().join("; ")
}

fn has_converged(world: &World) -> bool {
    let committed = world.oracle.committed();
    world.expected_members().all(|m| {
        let Some(up) = &m.process else { return false };
        let members = up.cell.membership();
        up.cell.applied() == committed && members.voters.contains(&m.id) && !members.is_joint()
    })
}

fn check_hashes(world: &World) -> Result<(), RuleViolation> {
    let mut first = None;
    for machine in &world.machines {
        let Some(up) = &machine.process else { continue };
        let published = up.cell.reader().published();
        let hash = published.hash_kv(0).map_err(|e| ("store", e.to_string()))?;
        let hash = hash.map_err(|e| ("equal hashes", format!("{}: {e:?}", machine.id)))?;
        match &first {
            None => first = Some(hash),
            Some(known) if *known != hash => {
                let details = format!("{} has {hash:?}, others have {known:?}", machine.id);
                return Err(("equal hashes", details));
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Checks the clients' histories for linearizability, without using the oracle.
fn check_histories(world: &World) -> Result<(), RuleViolation> {
    let mut keys: BTreeMap<u64, Vec<linearizability::Op>> = BTreeMap::new();
    for (key, op) in world.clients.iter().flat_map(|c| &c.history) {
        keys.entry(*key).or_default().push(op.clone());
    }
    for (key, history) in keys {
        if !linearizability::is_linearizable(&history) {
            return Err(("linearizability", format!("key {key}: no order explains {history:?}")));
        }
    }
    Ok(())
}
