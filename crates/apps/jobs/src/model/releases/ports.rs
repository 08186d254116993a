//! Refuses a release whose ports or routes could never be served.
//!
//! The scheduler knows only the ports of jobs. Each public balancer reports the other ports that are in
//! use on its machine.

use super::archive::{read_key, read_prefix};
use super::routes::{RouteChange, StoredRoute, conflict, host_of};
use super::submit::{Draft, Wanted};
use super::{Cluster, Content, Target};
use crate::model::spec::routed::{HTTP, HTTPS, TCP_ROUTE, TLS_ROUTE, port_of_route};
use crate::model::state::keys;
use crate::model::state::records::decode;
use crate::{Isolation, Job, JobError, JobRecord, Port};
use core::net::{IpAddr, SocketAddr};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use synod_kv_coordination::ROUTES;

pub use synod_jobs_records::releases::ports::*;

/// The TCP ports that are in use on a balancer's machine.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct PortReport {
    pub machine: String,
    /// See [`crate::NodeOffer::port_space`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port_space: Option<String>,
    /// The ports at which the balancer serves routes, without and with TLS.
    pub http: Option<u16>,
    pub https: Option<u16>,
    /// The addresses at which any program listens, except for the ports of TCP routes.
    pub listening: BTreeSet<SocketAddr>,
    /// The ports of TCP routes that the balancer has opened.
    pub routed: BTreeSet<u16>,
}

impl PortReport {
    /// Returns the key of the report that is bound to a balancer's session.
    pub fn key(session: i64) -> String {
        keys::load(&format!("ports/{session}"))
    }

    /// Returns the addresses that keep a port from opening at `address`, or with `None` at all addresses.
    fn obstacles(&self, number: u16, address: Option<IpAddr>) -> impl Iterator<Item = IpAddr> {
        let same_port = self.listening.iter().filter(move |own| own.port() == number);
        same_port.map(SocketAddr::ip).filter(move |own| {
            own.is_unspecified() || address.is_none_or(|one| one == *own || one.is_unspecified())
        })
    }
}

fn refuse(reason: String) -> Result<(), JobError> {
    Err(JobError::Invalid(reason))
}

impl Cluster<'_> {
    /// Returns each balancer's report, once for every node that shares its ports, under that node's name.
    /// A balancer that was started by hand knows only its host's name, which need not be a node's.
    pub fn port_reports(&self) -> Result<Vec<PortReport>, JobError> {
        let entries = read_prefix(self.read, &keys::load("ports/"))?;

        let mut reports = Vec::new();
        for report in entries.values().filter_map(|entry| decode::<PortReport>(&entry.value)) {
            let mut names = self.nodes_in(report.port_space.as_deref());
            if names.is_empty() || self.jobs.offers.contains_key(&report.machine) {
                names.insert(report.machine.clone());
            }
            reports
                .extend(names.into_iter().map(|machine| PortReport { machine, ..report.clone() }));
        }
        Ok(reports)
    }

    /// Returns the nodes that are known to be in a network namespace.
    fn nodes_in(&self, port_space: Option<&str>) -> BTreeSet<String> {
        let offers = self.jobs.offers.iter().filter(|(_, offer)| {
            port_space.is_some() && offer.record.port_space.as_deref() == port_space
        });
        offers.map(|(node, _)| node.clone()).collect()
    }

    /// Returns whether a node listens at a port on every machine that could run a job.
    fn is_port_of_nodes(&self, job: &Job, number: u16) -> bool {
        let mut blocked = BTreeSet::new();
        for (node, offer) in &self.jobs.offers {
            if offer.record.own_ports.contains(&number) {
                blocked.insert(node.clone());
                blocked.extend(self.nodes_in(offer.record.port_space.as_deref()));
            }
        }

        let eligible =
            Vec::from_iter(self.jobs.offers.keys().filter(|node| self.may_run_on(job, node)));
        !eligible.is_empty() && eligible.into_iter().all(|node| blocked.contains(node))
    }

    /// Sums up the balancers' reports. `has_user` says whether the cluster has a user of some name.
    pub fn balancer_ports(
        &self,
        has_user: impl Fn(&str) -> bool,
    ) -> Result<BalancerPorts, JobError> {
        let mut ports = BalancerPorts::default();
        let nodes =
            BTreeSet::from_iter(self.jobs.offers.keys().chain(self.jobs.nodes.keys()).cloned());
        for PortReport { machine, http, https, routed, .. } in self.port_reports()? {
            if nodes.contains(&machine) {
                ports.web.extend(http.filter(|port| *port == HTTP));
                ports.web.extend(https.filter(|port| *port == HTTPS));
            }
            ports
                .open
                .entry(machine)
                .or_default()
                .extend(routed.into_iter().chain(http).chain(https));
        }
        let is_silent =
            |node: &String| !ports.open.contains_key(node) && has_user(&balancer_user(node));
        let silent = nodes.into_iter().filter(is_silent).collect();
        Ok(BalancerPorts { silent, ..ports })
    }

    /// Returns whether one of an application's jobs cannot start until the balancers let go of a port.
    pub(super) fn waits_for_port(&self, application: &str, number: u16) -> bool {
        self.jobs.jobs_of(application).any(|one| !one.stopped && one.job.has_fixed_port(number))
    }

    /// Returns whether one of an application's jobs may need a port again if its update fails.
    pub(super) fn may_return_to_port(&self, application: &str, number: u16) -> bool {
        let running = self.jobs.jobs_of(application).filter(|one| !one.stopped);
        running.flat_map(JobRecord::specs).any(|spec| spec.has_fixed_port(number))
    }

    /// Returns the machines on which a program has a port, unless that may be an instance of a job that
    /// `counts`.
    fn machines_using(
        &self,
        number: u16,
        address: Option<IpAddr>,
        counts: impl Fn(&str) -> bool,
    ) -> Result<BTreeSet<String>, JobError> {
        let specs = self.jobs.jobs.values().flat_map(|stored| stored.record.specs());
        let specs =
            Vec::from_iter(specs.filter(|spec| spec.has_fixed_port(number) && counts(&spec.name)));
        let is_of_job = |ip: IpAddr| {
            let binds = |own: &Isolation| own.addresses.values().any(|one| *one == ip);
            specs
                .iter()
                .any(|spec| ip.is_unspecified() || spec.isolation.as_ref().is_none_or(binds))
        };
        let is_taken = |report: &PortReport| {
            let is_of_balancer = [report.http, report.https].contains(&Some(number));
            report.obstacles(number, address).any(|ip| is_of_balancer || !is_of_job(ip))
        };
        Ok(self.port_reports()?.into_iter().filter(is_taken).map(|one| one.machine).collect())
    }

    fn may_run_on(&self, job: &Job, node: &str) -> bool {
        self.jobs.offers.get(node).is_some_and(|offer| {
            let mut constraints = job.constraints.iter();
            constraints.all(|one| {
                (offer.record.attributes.get(&one.attribute) == Some(&one.value)) == one.equals
            })
        })
    }

    /// Refuses to give a host's TLS connections to one application, and its requests to another.
    pub(super) fn check_host_is_whole(
        &self,
        application: &str,
        target: &Target,
        route: &str,
        service: &str,
    ) -> Result<(), JobError> {
        let rivals = match route.strip_prefix(TLS_ROUTE) {
            Some(host) => {
                let paths = read_prefix(self.read, &format!("{ROUTES}{host}/"))?;
                let paths = paths.values().filter_map(|entry| decode::<StoredRoute>(&entry.value));
                Vec::from_iter(paths.chain(self.route_at(host)?))
            }
            None => Vec::from_iter(self.route_at(&format!("{TLS_ROUTE}{}", host_of(route)))?),
        };
        let is_own = |other: &str| {
            let record = self.jobs.record(other);
            other == service
                || record.is_some_and(|one| one.job.belongs_to(application))
                || target.routes.values().any(|own| own.service == other)
        };
        match rivals.iter().find(|rival| !is_own(&rival.service)) {
            Some(rival) => {
                Err(conflict(host_of(route.trim_start_matches(TLS_ROUTE)), &rival.service, service))
            }
            None => Ok(()),
        }
    }

    fn route_at(&self, route: &str) -> Result<Option<StoredRoute>, JobError> {
        Ok(read_key(self.read, &format!("{ROUTES}{route}"))?.and_then(|entry| decode(&entry.value)))
    }
}

impl Draft<'_> {
    /// Checks a route that the release adds or changes.
    pub fn check_route_change(
        &self,
        change: &RouteChange,
        content: &Content<Job>,
    ) -> Result<(), JobError> {
        let (route, Some(StoredRoute { service, .. })) = (&change.route, &change.to) else {
            return Ok(());
        };
        let port = port_of_route(route);
        if let Some(number) = port.or(route.starts_with(TLS_ROUTE).then_some(HTTPS)) {
            // The right to a port is checked with the spec.
            if !content.service(service).is_some_and(|one| one.spec.has_routed_port(number)) {
                return refuse(format!("route {route}: {service} does not publish port {number}"));
            }
        }
        match port {
            _ if change.revision != 0 => Ok(()),
            Some(number) => self.check_routed_port(number, service, content),
            None => {
                let application = self.archive.application;
                self.cluster.check_host_is_whole(application, &self.target, route, service)
            }
        }
    }

    fn check_routed_port(
        &self,
        number: u16,
        service: &str,
        content: &Content<Job>,
    ) -> Result<(), JobError> {
        let view = self.cluster.jobs;
        let application = self.archive.application;
        let records = view.jobs.values().map(|stored| &stored.record);
        let others = records.filter(|one| !one.job.belongs_to(application) && !view.has_ended(one));
        let mut specs =
            others.map(|one| &one.job).chain(content.services.iter().map(|one| &one.spec));
        let mut ranges = view.offers.values().map(|offer| offer.record.ports);
        let serves = |job: &str| view.holds_fixed_port(job, number);
        let machines =
            Vec::from_iter(self.cluster.machines_using(number, None, serves)?).join(", ");
        let obstacle = if self.cluster.port_reports()?.is_empty() {
            "no balancer has a public listener; remove `x-synod.every_machine`".to_owned()
        } else if specs.any(|spec| spec.has_fixed_port(number)) {
            "another service publishes it; publish another port".to_owned()
        } else if let Some((first, last)) = ranges.find(|one| (one.0..=one.1).contains(&number)) {
            format!("the nodes assign the ports {first} to {last}; publish another port")
        } else if !machines.is_empty() {
            format!(
                "a program listens there on {machines}; publish another port, or stop that program"
            )
        } else {
            return Ok(());
        };
        refuse(format!(
            "{service}: port {number} cannot be served on every machine, because {obstacle}"
        ))
    }

    /// Checks the TCP ports that a deployment's containers open on their own machines.
    pub fn check_fixed_ports(&self, wanted: &Wanted) -> Result<(), JobError> {
        let services = wanted.content.services.iter();
        for service in
            services.filter(|one| wanted.checks_room && wanted.selected.contains(&one.job))
        {
            for port in &service.spec.extras.ports {
                self.check_fixed_port(&service.spec, port, &wanted.content)?;
            }
        }
        Ok(())
    }

    fn check_fixed_port(
        &self,
        job: &Job,
        port: &Port,
        content: &Content<Job>,
    ) -> Result<(), JobError> {
        let (Some(number), Some(isolation)) = (port.number, &job.isolation) else { return Ok(()) };
        let Some(target) = isolation.published.get(&port.name) else { return Ok(()) };
        let name = &job.name;
        let route = format!("{TCP_ROUTE}{number}");
        let is_dropped =
            self.target.routes.contains_key(&route) && !content.routes.contains_key(&route);
        if let Some(other) = self.cluster.route_at(&route)?.filter(|_| !is_dropped) {
            return Err(conflict(&route, &other.service, name));
        }
        if self.cluster.jobs.holds_fixed_port(name, number) {
            return Ok(());
        }
        if self.cluster.is_port_of_nodes(job, number) {
            return refuse(format!(
                "{name}: Synod itself listens at port {number}. Publish another port (\"PORT:{target}\"), or start a new local cluster with `--port-offset 1000`"
            ));
        }

        let address = isolation.addresses.get(&port.name).copied();
        // An instance that fails, or has just stopped, must not keep its own fix from being deployed.
        let mut machines = self.cluster.machines_using(number, address, |_| true)?;
        machines.retain(|machine| self.cluster.may_run_on(job, machine));
        let former = self.cluster.jobs.former_port_nodes(name, number);
        let is_free =
            |node: &String| self.cluster.may_run_on(job, node) && !machines.contains(node);
        if machines.is_empty() || former.into_iter().any(is_free) {
            return Ok(());
        }
        refuse(format!(
            "{name}: port {number} is in use on {}, where `ss -ltnp 'sport = :{number}'` names the program. Publish another port (\"PORT:{target}\"), or replace it with a host name: `x-synod: {{ hosts: [NAME], port: {target} }}`",
            Vec::from_iter(machines).join(", ")
        ))
    }
}
