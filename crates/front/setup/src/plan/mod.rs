//! Decides which steps a machine still needs, or why it must be left alone.
//!
//! **Invariants**
//! - A machine is *claimed* once it has a record and a credential of its cluster. Any other machine
//!   must be empty, so the steps before the first credential write nothing that counts as data.
//! - A claimed machine keeps its name and its cluster. Only [`rejoin`] changes its address.
//! - A cluster is founded at most once: the cluster file is created only on an empty machine, and the
//!   node loses the right to found a cluster before any other machine can join.

pub mod rejoin;
#[cfg(test)]
mod tests;

use crate::error::{Error, Result};
use crate::layout::{
    BINARY, CLUSTER_FILE, Machine, NODE_DIR, RECORD_FILE, Service, UNIT_DIR, WORKER_DIR,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use synod_join::identity::ADD_AGAIN;
pub use synod_public_dns::is_public;

/// The state of the installed binary.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Binary {
    #[default]
    Missing,
    Same,
    Other,
}

/// The state of a settings file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Settings {
    #[default]
    Missing,
    /// As the package installs it.
    Packaged,
    /// Written by an earlier run, or by a person.
    Custom,
}

/// The state of one service.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ServiceFacts {
    pub has_unit: bool,
    pub settings: Settings,
    /// Whether it is ready, and starts at boot.
    pub is_running: bool,
    /// The ports that it needs and that other programs hold.
    pub busy_ports: Vec<u16>,
}

/// The state of a machine. The default is an empty machine without a package manager.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Facts {
    /// The record of an earlier run.
    pub record: Option<Machine>,
    pub missing_packages: Vec<&'static str>,
    pub has_apt: bool,
    pub binary: Binary,
    pub missing_users: Vec<&'static str>,
    pub services: BTreeMap<Service, ServiceFacts>,
    pub has_cluster_file: bool,
    pub has_node_data: bool,
    /// Whether the node's settings let it found a cluster.
    pub may_found: bool,
    /// Whether the worker has its certificate, which enrolment stores last.
    pub is_enrolled: bool,
    /// Whether the cluster is yet to be founded from a backup.
    pub is_restoring: bool,
    /// Other signs of an installation: workers' data, active services, and replaced units.
    pub other_traces: Vec<String>,
}

impl Facts {
    fn service(&self, service: Service) -> ServiceFacts {
        self.services.get(&service).cloned().unwrap_or_default()
    }

    /// Returns the machine's record, if later runs must keep it.
    pub fn claim(&self) -> Option<&Machine> {
        self.record.as_ref().filter(|_| self.has_cluster_file || self.is_enrolled)
    }

    /// Returns whether a claimed machine runs a node.
    pub fn is_member(&self) -> bool {
        self.has_cluster_file || self.service(Service::Node).settings == Settings::Custom
    }

    fn existing_data(&self) -> Vec<String> {
        let is_custom = |service: &Service| self.service(*service).settings == Settings::Custom;
        let paths = [
            (self.has_node_data, NODE_DIR),
            (self.is_enrolled, WORKER_DIR),
            (self.has_cluster_file, CLUSTER_FILE),
        ];
        let paths = paths.into_iter().filter_map(|(exists, path)| exists.then_some(path));
        let settings = Service::ALL.into_iter().filter(is_custom).map(Service::settings_file);
        let found =
            paths.chain(settings).map(str::to_owned).chain(self.other_traces.iter().cloned());
        found.collect::<BTreeSet<_>>().into_iter().collect()
    }
}

/// One change to the machine or its cluster. Each can be repeated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    WriteRecord,
    InstallPackages(Vec<&'static str>),
    InstallBinary,
    AddUser(&'static str),
    WriteUnit(Service),
    CreateClusterFile,
    RestoreNode,
    ForgetOldMachines,
    WriteSettings(Service),
    Start(Service),
    /// Takes away the first node's right to found a cluster. If it loses its data, it must not create
    /// a second cluster that has the first one's identity.
    FinishFounding,
    /// Gets the certificates of the worker and the balancer. A new member also gets the cluster file
    /// and its node's settings.
    Enroll,
    Stop(Service),
    /// Stops the worker's tasks, whose relays listen on the machine's old address.
    StopTasks,
    /// Replaces this address in the node's settings, and launches the node, which may be the only voter.
    /// Any other becomes ready only after [`Step::Readmit`].
    MoveNode(IpAddr),
    /// Like [`Step::Enroll`], for a machine that the cluster knows. It fails if the seat is not as planned.
    Readmit {
        is_member: bool,
    },
    /// Makes the learners voters, if that makes three.
    Promote,
    Verify,
}

impl Step {
    /// Returns the step's name in JSON.
    pub fn action(&self) -> &'static str {
        match self {
            Step::WriteRecord => "write_record",
            Step::InstallPackages(_) => "install_packages",
            Step::InstallBinary => "install_binary",
            Step::AddUser(_) => "add_user",
            Step::WriteUnit(_) => "write_unit",
            Step::CreateClusterFile => "create_cluster_file",
            Step::RestoreNode => "restore_node",
            Step::ForgetOldMachines => "forget_old_machines",
            Step::WriteSettings(_) => "write_settings",
            Step::Start(_) => "start",
            Step::FinishFounding => "finish_founding",
            Step::Enroll => "enroll",
            Step::Stop(_) => "stop",
            Step::StopTasks => "stop_tasks",
            Step::MoveNode(_) => "move_node",
            Step::Readmit { .. } => "readmit",
            Step::Promote => "promote",
            Step::Verify => "verify",
        }
    }

    /// Returns whether the step needs the user's consent. The others complete what the user has
    /// agreed to on this machine or another.
    pub fn is_change(&self) -> bool {
        !matches!(self, Step::Promote | Step::Verify)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::WriteRecord => write!(f, "write {RECORD_FILE}"),
            Step::InstallPackages(packages) => {
                write!(f, "install {} with apt-get", packages.join(", "))
            }
            Step::InstallBinary => write!(f, "copy this program to {BINARY}"),
            Step::AddUser(user) => write!(f, "add the system user {user}"),
            Step::WriteUnit(service) => write!(f, "write {UNIT_DIR}/{}", service.unit()),
            Step::CreateClusterFile => write!(f, "create the cluster's key, {CLUSTER_FILE}"),
            Step::RestoreNode => f.write_str("restore the cluster file, the keys and the objects"),
            Step::ForgetOldMachines => f.write_str("revoke and forget the machines in the backup"),
            Step::WriteSettings(service) => write!(f, "write {}", service.settings_file()),
            Step::Start(service) => write!(f, "enable and start {}", service.unit()),
            Step::FinishFounding => {
                write!(f, "mark the cluster as existing in {}", Service::Node.settings_file())
            }
            Step::Enroll => {
                f.write_str("get this machine's users and certificates from the cluster")
            }
            Step::Stop(service) => write!(f, "stop {}", service.unit()),
            Step::StopTasks => f.write_str("stop the containers, which restart at the new address"),
            Step::MoveNode(old) => {
                write!(f, "replace the address {old} in {}", Service::Node.settings_file())
            }
            Step::Readmit { .. } => {
                f.write_str("tell the cluster this machine's address, and get new credentials")
            }
            Step::Promote => f.write_str("make the members voters, once there are three"),
            Step::Verify => {
                f.write_str("check that containers can run, and that the balancer serves")
            }
        }
    }
}

/// Checks that the machine may become `goal`.
pub fn check(facts: &Facts, goal: &Machine) -> Result {
    let Some(claim) = facts.claim() else {
        let found = facts.existing_data();
        return if found.is_empty() { Ok(()) } else { Err(Error::ExistingData(found)) };
    };
    let how = match (claim.is_founder, goal.is_founder) {
        (true, false) => "has founded a cluster with `synod init`".to_owned(),
        (false, true) => {
            "has joined a cluster; `synod join` finishes that, if necessary".to_owned()
        }
        _ if claim.name == goal.name && claim != goal => format!(
            "is set up as {} at {}, which cannot be changed with this command: {ADD_AGAIN}",
            claim.name, claim.address
        ),
        _ if claim != goal => {
            format!("is set up as {} at {}, which cannot be changed", claim.name, claim.address)
        }
        _ if facts.is_member() && !facts.has_cluster_file => return Err(Error::LostClusterFile),
        (true, true) if facts.is_enrolled && !facts.has_node_data => {
            return Err(Error::LostNodeData);
        }
        _ => return Ok(()),
    };
    Err(Error::AlreadySetUp(how))
}

/// Returns the steps that make the machine `goal`. `is_member` says whether it runs a node.
pub fn plan(facts: &Facts, goal: &Machine, is_member: bool) -> Result<Vec<Step>> {
    check(facts, goal)?;
    if facts.binary == Binary::Other {
        return Err(Error::OtherBinary);
    }
    if !facts.missing_packages.is_empty() && !facts.has_apt {
        return Err(Error::MissingPackages(facts.missing_packages.clone()));
    }
    let services =
        || Service::ALL.into_iter().filter(|service| is_member || *service != Service::Node);
    let busy: BTreeSet<u16> =
        services().flat_map(|service| facts.service(service).busy_ports).collect();
    if !busy.is_empty() {
        return Err(Error::BusyPorts(busy.into_iter().collect()));
    }

    let [node, worker, balancer] = Service::ALL.map(|service| facts.service(service));
    let mut steps = Vec::new();
    let mut add = |is_needed: bool, step: Step| steps.extend(is_needed.then_some(step));
    add(facts.record.as_ref() != Some(goal), Step::WriteRecord);
    add(!facts.missing_packages.is_empty(), Step::InstallPackages(facts.missing_packages.clone()));
    add(facts.binary == Binary::Missing, Step::InstallBinary);
    facts.missing_users.iter().for_each(|user| add(true, Step::AddUser(user)));
    services().for_each(|service| add(!facts.service(service).has_unit, Step::WriteUnit(service)));
    if goal.is_founder {
        let needs_settings = node.settings != Settings::Custom;
        add(!facts.has_cluster_file && !facts.is_restoring, Step::CreateClusterFile);
        add(facts.is_restoring, Step::RestoreNode);
        add(needs_settings, Step::WriteSettings(Service::Node));
        add(!node.is_running, Step::Start(Service::Node));
        add(needs_settings || facts.may_found, Step::FinishFounding);
        add(facts.is_restoring, Step::ForgetOldMachines);
        add(!facts.is_enrolled, Step::Enroll);
    } else {
        add(!facts.is_enrolled, Step::Enroll);
        add(is_member && !node.is_running, Step::Start(Service::Node));
    }
    add(is_member, Step::Promote);
    add(worker.settings != Settings::Custom, Step::WriteSettings(Service::Worker));
    add(!worker.is_running, Step::Start(Service::Worker));
    add(balancer.settings != Settings::Custom, Step::WriteSettings(Service::Balancer));
    add(!balancer.is_running, Step::Start(Service::Balancer));
    add(true, Step::Verify);
    Ok(steps)
}

/// Returns a name with as many labels of `host_name` as set it apart from `all` others, unless its first
/// label does so, or none.
pub fn qualified_name(host_name: &str, all: &[String]) -> Option<String> {
    let start = |name: &str, count| Vec::from_iter(name.split('.').take(count)).join("-");
    let is_unique = |count: &usize| {
        all.iter().filter(|other| start(other, *count) == start(host_name, *count)).count() == 1
    };
    let count = (1..=host_name.split('.').count()).find(is_unique)?;
    (count > 1).then(|| start(host_name, count))
}
