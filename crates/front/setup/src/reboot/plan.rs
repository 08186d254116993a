//! Decides the order of reboots, and whether the cluster can afford the next one. It is pure.
//!
//! **Invariant**: a reboot begins only while every machine is up, and every service that keeps replicas of
//! its data has all of them. It has ended when each service is as healthy as it was before.

use crate::apply::Attempt;
use crate::error::{Error, Result};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use synod_jobs_records::volumes::standby::planned::{plan_move_for_reboot, standby_volumes_on};
use synod_jobs_records::{JobRecord, JobSnapshot, volume_label};
use synod_join::messages::VOTERS;

pub struct Machine {
    pub name: String,
    pub member: bool,
    pub leader: bool,
    /// Why it is not healthy.
    pub problems: Vec<String>,
    /// The kernel's ID of this boot.
    pub boot: String,
    /// Whether an update asks for a reboot.
    pub is_needed: bool,
}

impl Machine {
    pub fn check(&self) -> Result {
        let describe = || format!("{} is not healthy: {}", self.name, self.problems.join("; "));
        self.problems.is_empty().then_some(()).ok_or_else(|| Error::Cluster(describe()))
    }
}

/// What runs before a reboot.
#[derive(Default)]
pub struct Strength {
    /// The start of each machine's worker.
    workers: BTreeMap<String, u64>,
    /// The healthy instances of each service.
    healthy: BTreeMap<String, usize>,
    /// The services that have only one instance, each with its machine.
    single: BTreeMap<String, String>,
    /// Instances that are placed after this revision were displaced by the reboots.
    pub last_placement: i64,
}

fn services(jobs: &JobSnapshot) -> impl Iterator<Item = &JobRecord> {
    jobs.jobs.values().map(|stored| &stored.record).filter(|one| one.job.is_service && !one.stopped)
}

impl Strength {
    /// Fails if the cluster cannot afford a reboot.
    pub fn of(jobs: &JobSnapshot) -> Attempt<Strength> {
        if let Some(name) = jobs.nodes.keys().find(|name| !jobs.offers.contains_key(*name)) {
            return Err(format!("{name} is down: start it, or remove it"));
        }
        if let Some(name) =
            jobs.targets.iter().find(|(_, one)| one.record.is_active()).map(|one| one.0)
        {
            return Err(format!("{name} is being deployed"));
        }
        let workers = jobs.offers.iter().map(|(name, one)| (name.clone(), one.record.started_ms));
        let mut strength = Strength {
            workers: workers.collect(),
            last_placement: jobs.last_placement(),
            ..Strength::default()
        };
        for record @ JobRecord { job, .. } in services(jobs) {
            let healthy = jobs.healthy_count(record);
            let desired = jobs.desired_count(job);
            if !job.volumes.is_empty() && (1..desired).contains(&healthy) {
                return Err(format!(
                    "{} has only {healthy} of {desired} healthy replicas",
                    job.name
                ));
            }
            if let Some(problem) = jobs.primary_problem(job).filter(|_| healthy > 0) {
                return Err(format!("{}: {problem}", job.name));
            }
            if desired == 1 && healthy == 1 {
                let grant = jobs.grants.keys().find(|(_, name, _)| *name == job.name);
                strength.single.extend(grant.map(|(node, ..)| (job.name.clone(), node.clone())));
            }
            strength.healthy.insert(job.name.clone(), healthy);
        }
        Ok(strength)
    }

    /// Fails until a machine's worker has started again, and the services have recovered.
    pub fn check_return(&self, machine: &str, jobs: &JobSnapshot) -> Attempt<()> {
        let started_ms = jobs.offers.get(machine).map(|offer| offer.record.started_ms);
        if started_ms.is_none() || started_ms == self.workers.get(machine).copied() {
            return Err(format!("{machine} has not returned"));
        }
        for record @ JobRecord { job, .. } in services(jobs) {
            let before = self.healthy.get(&job.name).copied().unwrap_or(0);
            let healthy = jobs.healthy_count(record);
            let wanted = before.min(jobs.desired_count(job));
            if healthy < wanted {
                return Err(format!("{} has {healthy} of {wanted} healthy instances", job.name));
            }
            if let Some(problem) = jobs.primary_problem(job).filter(|_| wanted > 0) {
                return Err(format!("{}: {problem}", job.name));
            }
        }
        Ok(())
    }
}

/// The move of a volume before its machine reboots.
pub struct Move {
    volume: String,
    from: String,
    to: String,
}

impl Move {
    /// Returns the moves that each machine would need if it rebooted now.
    pub fn all(jobs: &JobSnapshot, now_ms: u64) -> Vec<Move> {
        let mut moves = Vec::new();
        for from in jobs.offers.keys() {
            for key in standby_volumes_on(jobs, from) {
                if let Ok(to) = plan_move_for_reboot(jobs, &key, now_ms) {
                    moves.push(Move { volume: volume_label(&key), from: from.clone(), to });
                }
            }
        }

        moves
    }
}

/// Counts a machine, and those that should reboot before it because a chain of moves leads to them.
fn reach(machine: &str, moves: &[&Move]) -> usize {
    let mut reached = BTreeSet::from([machine]);
    let mut unvisited = vec![machine];

    while let Some(from) = unvisited.pop() {
        for step in moves.iter().filter(|step| step.from == from) {
            if reached.insert(step.to.as_str()) {
                unvisited.push(step.to.as_str());
            }
        }
    }

    reached.len()
}

/// Orders machines so that volumes move to those that are done. Also returns the volumes for which a cycle
/// prevents that, and which therefore move again.
fn order(mut waiting: Vec<Machine>, moves: &[Move]) -> (Vec<Machine>, Vec<&str>) {
    let mut ordered = Vec::new();
    let mut repeated = Vec::new();

    loop {
        let names = BTreeSet::from_iter(waiting.iter().map(|machine| machine.name.clone()));
        let early = Vec::from_iter(moves.iter().filter(|step| names.contains(&step.to)));

        // The machine with the smallest reach either waits for no other, or is itself part of a cycle.
        let next = waiting.iter().enumerate().min_by_key(|(_, machine)| {
            let volumes = early.iter().filter(|step| step.from == machine.name).count();
            (reach(&machine.name, &early), volumes, machine.member, machine.leader)
        });
        let Some((index, _)) = next else { return (ordered, repeated) };

        let machine = waiting.remove(index);
        let own = early.into_iter().filter(|step| step.from == machine.name);
        repeated.extend(own.map(|step| step.volume.as_str()));
        ordered.push(machine);
    }
}

#[derive(Serialize)]
pub struct Plan {
    /// The machines to reboot, in order.
    pub reboot: Vec<String>,
    /// Those whose updates ask for it.
    needed: Vec<String>,
    /// The volumes that move to their standbys first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    moves: Vec<String>,
    warnings: Vec<String>,
    dry_run: bool,
}

impl Plan {
    /// Where the moves leave a choice, the leader goes last, so that leadership moves once.
    pub fn new(
        mut machines: Vec<Machine>,
        moves: &[Move],
        only_needed: bool,
        (strength, voters): (&Strength, usize),
        dry_run: bool,
    ) -> Plan {
        machines.retain(|one| one.is_needed || !only_needed);
        let (machines, repeated) = order(machines, moves);

        let names = |is_wanted: fn(&&Machine) -> bool| {
            Vec::from_iter(machines.iter().filter(is_wanted).map(|one| one.name.clone()))
        };
        let is_rebooted = |node: &str| machines.iter().any(|machine| machine.name == node);
        let paused = strength.single.iter().filter(|(_, node)| is_rebooted(node));
        let paused = Vec::from_iter(paused.map(|(service, _)| service.as_str()));

        let warnings = [
            (voters < VOTERS && machines.iter().any(|one| one.member)).then(|| {
                "with fewer than three voters, the cluster pauses while a voter reboots".into()
            }),
            (!paused.is_empty()).then(|| {
                format!(
                    "a service with one instance pauses with its machine: {}",
                    paused.join(", ")
                )
            }),
            (!repeated.is_empty()).then(|| {
                format!(
                    "machines hold each other's standbys, so these volumes move more than once: {}",
                    repeated.join(", ")
                )
            }),
        ];
        let warnings = warnings.into_iter().flatten().collect();
        let reboot = names(|_| true);
        let needed = names(|one| one.is_needed);
        let made = moves.iter().filter(|step| reboot.contains(&step.from));
        let moves = made.map(|step| step.volume.clone()).collect();

        Plan { reboot, needed, moves, warnings, dry_run }
    }

    /// Returns the machines that should get no volume from the one with this index: those that reboot later,
    /// unless the plan has had to accept such a move.
    pub fn to_avoid(&self, index: usize, moves: &[Move]) -> Vec<String> {
        let from = &self.reboot[index];
        let mut later = self.reboot[index + 1..].to_vec();
        later.retain(|name| !moves.iter().any(|step| step.from == *from && step.to == *name));

        later
    }

    /// Describes the end of a run at the machine with this index.
    pub fn stopped(&self, index: usize, cause: &Error) -> Error {
        let list =
            |names: &[String]| if names.is_empty() { "none".into() } else { names.join(", ") };
        let name = &self.reboot[index];
        let done = &self.reboot[..index];
        let left = &self.reboot[index + 1..];
        Error::Cluster(format!(
            "{cause}\nThe reboots have stopped at {name}. Finished: {}. Not touched: {}",
            list(done),
            list(left)
        ))
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.reboot.is_empty() {
            return f.write_str("No machine needs a reboot.");
        }
        f.write_str("These machines will be rebooted, one at a time:")?;
        for name in &self.reboot {
            write!(
                f,
                "\n  {name}{}",
                if self.needed.contains(name) { " (an update needs it)" } else { "" }
            )?;
        }
        if !self.moves.is_empty() {
            write!(f, "\nThese volumes first move to their standbys: {}.", self.moves.join(", "))?;
        }
        self.warnings.iter().try_for_each(|warning| write!(f, "\nWarning: {warning}."))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans for the leader `a`, the follower `b`, which needs no reboot, and the worker `c`.
    fn plan(moves: &[(&str, &str)], only_needed: bool) -> Plan {
        let machines = ["a", "b", "c"].map(|name| Machine {
            name: name.into(),
            member: name != "c",
            leader: name == "a",
            is_needed: name != "b",
            problems: Vec::new(),
            boot: String::new(),
        });
        let moves = Vec::from_iter(moves.iter().map(|&(from, to)| Move {
            volume: format!("data-of-{from}"),
            from: from.into(),
            to: to.into(),
        }));

        Plan::new(machines.into(), &moves, only_needed, (&Strength::default(), 3), true)
    }

    #[test]
    fn workers_go_first_and_the_leader_last() {
        assert_eq!(plan(&[], false).reboot, ["c", "b", "a"]);
        assert_eq!(plan(&[], true).reboot, ["c", "a"]);
    }

    #[test]
    fn standby_reboots_before_its_volume_arrives() {
        assert_eq!(plan(&[("c", "b")], false).reboot, ["b", "c", "a"]);

        let chain = plan(&[("c", "b"), ("b", "a")], false);
        assert_eq!(chain.reboot, ["a", "b", "c"]);
        assert!(chain.warnings.is_empty());
    }

    #[test]
    fn machine_that_stays_up_holds_nothing_back() {
        let plan = plan(&[("c", "b"), ("b", "a")], true);

        assert_eq!(plan.reboot, ["c", "a"]);
        assert_eq!(plan.moves, ["data-of-c"]);
    }

    #[test]
    fn only_a_volume_in_the_cycle_moves_again() {
        let plan = plan(&[("a", "b"), ("b", "a"), ("c", "a")], false);

        assert_eq!(plan.reboot, ["b", "a", "c"]);
        assert!(plan.warnings[0].ends_with("more than once: data-of-b"));
    }
}
