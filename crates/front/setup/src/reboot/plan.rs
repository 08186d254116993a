//! Decides the order of reboots, and whether the cluster can afford the next one. It is pure.
//!
//! **Invariant**: a reboot begins only while every machine is up, and every service that keeps replicas of
//! its data has all of them. It has ended when each service is as healthy as it was before.

use crate::apply::Attempt;
use crate::error::{Error, Result};
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;
use synod_jobs::{JobRecord, JobSnapshot};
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
    /// The services that have only one instance.
    single: Vec<String>,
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
            let (healthy, desired) = (jobs.healthy_count(record), jobs.desired_count(job));
            if !job.volumes.is_empty() && (1..desired).contains(&healthy) {
                return Err(format!(
                    "{} has only {healthy} of {desired} healthy replicas",
                    job.name
                ));
            }
            if let Some(problem) = jobs.primary_problem(job).filter(|_| healthy > 0) {
                return Err(format!("{}: {problem}", job.name));
            }
            strength.single.extend((desired == 1 && healthy == 1).then(|| job.name.clone()));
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
            let (healthy, wanted) =
                (jobs.healthy_count(record), before.min(jobs.desired_count(job)));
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

#[derive(Serialize)]
pub struct Plan {
    /// The machines to reboot, in order.
    pub reboot: Vec<String>,
    /// Those whose updates ask for it.
    needed: Vec<String>,
    /// The volumes that move to their standbys first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<String>,
    warnings: Vec<String>,
    dry_run: bool,
}

impl Plan {
    /// The leader goes last, so that leadership moves once.
    pub fn new(
        mut machines: Vec<Machine>,
        only_needed: bool,
        (strength, voters): (&Strength, usize),
        dry_run: bool,
    ) -> Plan {
        machines.retain(|one| one.is_needed || !only_needed);
        machines.sort_by_key(|one| (one.member, one.leader));
        let names = |is_wanted: fn(&&Machine) -> bool| {
            Vec::from_iter(machines.iter().filter(is_wanted).map(|one| one.name.clone()))
        };
        let warnings = [
            (voters < VOTERS && machines.iter().any(|one| one.member)).then(|| {
                "with fewer than three voters, the cluster pauses while a voter reboots".into()
            }),
            (!strength.single.is_empty() && !machines.is_empty()).then(|| {
                format!(
                    "a service with one instance pauses with its machine: {}",
                    strength.single.join(", ")
                )
            }),
        ];
        let warnings = warnings.into_iter().flatten().collect();
        let (reboot, needed) = (names(|_| true), names(|one| one.is_needed));
        Plan { reboot, needed, moves: Vec::new(), warnings, dry_run }
    }

    /// Describes the end of a run at the machine with this index.
    pub fn stopped(&self, index: usize, cause: &Error) -> Error {
        let list =
            |names: &[String]| if names.is_empty() { "none".into() } else { names.join(", ") };
        let (name, done, left) =
            (&self.reboot[index], &self.reboot[..index], &self.reboot[index + 1..]);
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

    #[test]
    fn workers_go_first_and_the_leader_last() {
        let order = |only_needed| {
            let machines =
                [("a", true, true, true), ("b", true, false, false), ("c", false, false, true)];
            let machines = machines.map(|(name, member, leader, is_needed)| {
                let (problems, boot) = Default::default();
                Machine { name: name.into(), member, leader, is_needed, problems, boot }
            });
            Plan::new(machines.into(), only_needed, (&Strength::default(), 3), true).reboot.concat()
        };
        assert_eq!([false, true].map(order), ["cba", "ca"]);
    }
}
