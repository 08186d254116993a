//! Decides the steps of an upgrade on one machine, and the order of the machines.
//!
//! **Invariants**
//! - Progress is read from the files that the processes run, so a killed run is finished by the next.
//! - The kept binary is the last one that worked.
//! - A machine that is half upgraded is finished before another is touched.

use crate::error::{Error, Result};
use crate::layout::{BINARY, PREVIOUS_BINARY, SHUTDOWN_UNIT, Service, UNIT_DIR};
use crate::report::{PlannedStep, write_steps};
use serde::{Deserialize, Serialize};
use std::fmt;
use synod_api_records::upgrade::UpgradeStatus;

/// The state of a machine, compared with this program.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// Whether this program is the installed one.
    pub is_installed: bool,
    /// Whether a binary is kept and, if so, whether it is this program.
    pub is_previous: Option<bool>,
    pub is_healthy: bool,
    pub missing_packages: Vec<&'static str>,
    /// The services whose units differ from this program's.
    pub other_units: Vec<Service>,
    /// Whether the unit that stops the containers at a shutdown is inactive.
    pub lacks_shutdown_unit: bool,
    /// The services that do not run this program, in the order of their start.
    pub stale: Vec<Service>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    CheckMembers,
    InstallPackages(Vec<&'static str>),
    KeepPrevious,
    WriteUnit(Service),
    InstallBinary,
    LoadUnits,
    Restart(Service),
    Verify,
}

impl Step {
    /// Returns the step's name in JSON.
    pub fn action(&self) -> &'static str {
        match self {
            Step::CheckMembers => "check_members",
            Step::InstallPackages(_) => "install_packages",
            Step::KeepPrevious => "keep_previous",
            Step::WriteUnit(_) => "write_unit",
            Step::InstallBinary => "install_binary",
            Step::LoadUnits => "load_units",
            Step::Restart(_) => "restart",
            Step::Verify => "verify",
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::CheckMembers => f.write_str("check that the other members are ready"),
            Step::InstallPackages(packages) => {
                write!(f, "install {} with apt-get", packages.join(", "))
            }
            Step::KeepPrevious => write!(f, "keep the installed program as {PREVIOUS_BINARY}"),
            Step::WriteUnit(service) => write!(f, "write {UNIT_DIR}/{}", service.unit()),
            Step::InstallBinary => write!(f, "copy this program to {BINARY}"),
            Step::LoadUnits => write!(f, "load the units, and start {SHUTDOWN_UNIT}"),
            Step::Restart(Service::Worker) => write!(f, "reload {}", Service::Worker.unit()),
            Step::Restart(service) => write!(f, "restart {}", service.unit()),
            Step::Verify => f.write_str("check the machine's services and containers"),
        }
    }
}

/// Returns no steps for a machine that is up to date.
pub fn plan(facts: &Facts) -> Vec<Step> {
    let loads_units = facts.lacks_shutdown_unit || !facts.other_units.is_empty();
    if facts.is_installed && facts.stale.is_empty() && !loads_units {
        return Vec::new();
    }
    let mut steps = vec![Step::CheckMembers];
    if !facts.is_installed {
        let packages = facts.missing_packages.clone();
        steps.extend((!packages.is_empty()).then_some(Step::InstallPackages(packages)));
        let keeps = facts.is_previous.is_none_or(|is_this| !is_this && facts.is_healthy);
        steps.extend(keeps.then_some(Step::KeepPrevious));
    }
    steps.extend(facts.other_units.iter().copied().map(Step::WriteUnit));
    steps.extend((!facts.is_installed).then_some(Step::InstallBinary));
    steps.extend(loads_units.then_some(Step::LoadUnits));
    steps.extend(facts.stale.iter().copied().map(Step::Restart));
    steps.push(Step::Verify);
    steps
}

/// A machine's plan, as it reports it.
#[derive(Serialize, Deserialize, Default)]
pub struct Report {
    pub name: String,
    pub member: bool,
    pub leader: bool,
    /// Whether an earlier run has installed the program, and not restarted all services.
    pub unfinished: bool,
    pub dry_run: bool,
    pub steps: Vec<PlannedStep>,
    /// Why the machine is not healthy.
    pub problems: Vec<String>,
    pub warnings: Vec<String>,
    /// The names of the cluster's connected workers.
    pub workers: Vec<String>,
    /// The cluster's version, if a member has reported it.
    pub cluster: Option<UpgradeStatus>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state =
            if self.steps.is_empty() { "runs this program already." } else { "will be upgraded:" };
        write!(f, "{} {state}", self.name)?;
        write_steps(f, &self.steps, &self.warnings)?;
        self.problems.iter().try_for_each(|problem| write!(f, "\nProblem: {problem}."))
    }
}

/// Returns the indexes of the machines that need steps: nodes before workers, and the leader after the
/// other nodes, so that leadership moves once.
pub fn order(reports: &[Report]) -> Result<Vec<usize>> {
    if let Some(sick) = reports.iter().find(|one| !one.problems.is_empty() && !one.unfinished) {
        return Err(Error::Cluster(format!(
            "nothing was changed, because {} is not healthy: {}. Repair it first, or upgrade it alone \
             with `synod upgrade --this-machine` there",
            sick.name,
            sick.problems.join("; ")
        )));
    }
    let mut order: Vec<usize> =
        (0..reports.len()).filter(|i| !reports[*i].steps.is_empty()).collect();
    order.sort_by_key(|i| (!reports[*i].unfinished, !reports[*i].member, reports[*i].leader));
    Ok(order)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_upgrade_restarts_only_what_is_stale() {
        let mut facts =
            Facts { is_installed: true, stale: vec![Service::Balancer], ..Facts::default() };
        assert_eq!(
            plan(&facts),
            [Step::CheckMembers, Step::Restart(Service::Balancer), Step::Verify]
        );
        facts.stale.clear();
        assert_eq!(plan(&facts), []);
    }

    #[test]
    fn binary_that_was_copied_by_hand_still_gets_its_units() {
        let facts =
            Facts { is_installed: true, other_units: vec![Service::Worker], ..Facts::default() };
        assert_eq!(
            plan(&facts),
            [Step::CheckMembers, Step::WriteUnit(Service::Worker), Step::LoadUnits, Step::Verify]
        );
    }

    #[test]
    fn working_binary_is_not_displaced_by_a_broken_one_or_by_going_back() {
        let keeps = |is_previous, is_healthy| {
            plan(&Facts { is_previous, is_healthy, ..Facts::default() })
                .contains(&Step::KeepPrevious)
        };
        assert!(keeps(None, false) && keeps(Some(false), true));
        assert!(!keeps(Some(false), false) && !keeps(Some(true), true));
    }

    #[test]
    fn unfinished_machine_goes_first_and_an_unhealthy_one_stops_all() {
        let machine = |member, leader| {
            let steps = vec![PlannedStep::new("verify", Step::Verify)];
            Report { member, leader, steps, ..Report::default() }
        };
        let mut reports =
            [machine(false, false), machine(true, true), Report::default(), machine(true, false)];
        assert_eq!(order(&reports), Ok(vec![3, 1, 0]));
        reports[1].problems.push("it is down".into());
        assert!(order(&reports).is_err());
        reports[1].unfinished = true;
        assert_eq!(order(&reports), Ok(vec![1, 3, 0]));
    }
}
