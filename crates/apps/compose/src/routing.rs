//! Turns published ports into routes: 80 and 443 where the balancers hold them, and those that the file
//! wants on every machine.
//!
//! **Invariant**: a port that the file publishes on one address never becomes a route.

use crate::{Findings, Project, Service};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use synod_jobs_records::releases::{BalancerPorts, Route, RouteOptions};
use synod_jobs_records::spec::routed::{HTTP, HTTPS, TCP_ROUTE, TLS_ROUTE};
use synod_jobs_records::{JobSnapshot, Port};

const ANY_HOST: &str = "*";

/// The settings that shape a service's routes.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct Routing {
    /// The container's port for HTTP requests, if the file names it.
    pub served_port: Option<u16>,
    /// The TCP ports in `expose`. A range counts as its first port.
    pub exposed: BTreeSet<u16>,
    pub every_machine: Vec<RangeInclusive<u16>>,
    pub options: RouteOptions,
    /// The user's own certificate, with its private key.
    pub certificate: Option<String>,
    /// Whether it has the route `*` because it publishes port 80 and names no host.
    is_default: bool,
}

fn is_http(route: &str) -> bool {
    !route.starts_with(TLS_ROUTE) && !route.starts_with(TCP_ROUTE)
}

impl Service {
    /// Returns the routes that take HTTP requests.
    fn http_routes(&self) -> impl Iterator<Item = &String> {
        self.routes.iter().filter(|route| is_http(route))
    }

    /// Returns the container's port that gets the requests of its HTTP routes, if the file names it.
    pub fn http_port(&self) -> Option<u16> {
        self.http_routes().next()?;
        let first = self.job.extras.ports.first()?;
        self.job.isolation.as_ref()?.published.get(&first.name).copied()
    }

    /// Returns whether the file brings the certificate of its hosts.
    pub fn has_own_certificate(&self) -> bool {
        self.routing.certificate.is_some()
    }

    /// Returns the target of one of its routes.
    pub(crate) fn route(&self, name: &str) -> Route {
        let mut options = self.routing.options.clone();
        // Beside a web site, a port such as that of ssh takes the options that fit it. For any other route,
        // the cluster refuses those that do not.
        if name.starts_with(TCP_ROUTE) && self.http_routes().next().is_some() {
            options.retain(|name, _| {
                matches!(name.as_str(), "allow" | "maintenance_allow" | "timeout_ms")
            });
        }
        if !is_http(name) {
            options.insert("passthrough".into(), true.into());
        } else if self.routing.is_default {
            options.insert("is_default".into(), true.into());
        }
        let certificate = self.wants_certificates && is_http(name);
        Route { service: self.job.name.clone(), certificate, options }
    }

    /// Returns the position and the target of a TCP port that it publishes on all addresses.
    fn public_port(&self, number: u16) -> Option<(usize, u16)> {
        let isolation = self.job.isolation.as_ref().filter(|_| self.job.is_service)?;
        let index = self.job.extras.ports.iter().position(|port| port.number == Some(number))?;
        let name = &self.job.extras.ports[index].name;
        let is_public = isolation.addresses.get(name).is_none_or(|one| one.is_unspecified());
        Some((index, *isolation.published.get(name).filter(|_| is_public)?))
    }

    /// Replaces such a port with a routed one. UDP at the same number stays on the instance's machine.
    fn hand_to_balancers(&mut self, number: u16) -> Option<(usize, u16)> {
        let ((index, target), routed) = (self.public_port(number)?, Port::routed(number));
        let ports = &mut self.job.extras.ports;
        let isolation = self.job.isolation.as_mut()?;
        isolation.published.insert(routed.name.clone(), target);
        let fixed = std::mem::replace(&mut ports[index], routed);
        isolation.published.remove(&fixed.name);
        isolation.ipv4_only.remove(&fixed.name);
        if isolation.published_udp.contains_key(&fixed.name) {
            ports.push(fixed);
        } else {
            isolation.addresses.remove(&fixed.name);
        }
        Some((index, target))
    }

    pub(crate) fn route_on_every_machine(&mut self, findings: &mut Findings) {
        let path = format!("{}.x-synod.every_machine", self.path());
        for number in std::mem::take(&mut self.routing.every_machine).into_iter().flatten() {
            if [HTTP, HTTPS].contains(&number) {
                return findings.refuse(
                    &path,
                    format!("remove {number}, which the balancers serve by host name"),
                );
            }
            if self.hand_to_balancers(number).is_none() {
                return findings.refuse(&path, format!(
                    "{number}: expected a TCP port that a long-running service publishes on all addresses, such as 2222 for \"2222:22\""
                ));
            }
            self.routes.push(format!("{TCP_ROUTE}{number}"));
        }
    }

    /// Refuses the PROXY protocol at a port that no balancer passes on. Its clients would write the header.
    fn check_proxy_protocol(&self, findings: &mut Findings) {
        let has_tls_route = self.routes.iter().any(|route| route.starts_with(TLS_ROUTE));

        for &port in self.job.isolation.iter().flat_map(|isolation| &isolation.proxy_protocol) {
            if !(port == HTTPS && has_tls_route
                || self.routes.contains(&format!("{TCP_ROUTE}{port}")))
            {
                findings.refuse(&format!("{}.x-synod.proxy_protocol", self.path()), format!(
                    "{port}: expected a published port whose connections the balancers pass on: 443, or one in `every_machine`"
                ));
            }
        }
    }

    /// Refuses options that no route would carry, or that a published port would bypass.
    fn check_route_options(&self, findings: &mut Findings) {
        let options = &self.routing.options;
        let path = format!("{}.x-synod", self.path());
        if !options.is_empty() && self.routes.is_empty() {
            return findings.refuse(&path, "the options of a route need `hosts`");
        }
        let is_restricted = options.contains_key("allow") || options.contains_key("basic_auth");
        let Some(isolation) = self.job.isolation.as_ref().filter(|_| is_restricted) else { return };
        let ports = &self.job.extras.ports;
        let target_of = |port: &Port| isolation.published.get(&port.name);
        let served =
            ports.first().and_then(target_of).filter(|_| self.http_routes().next().is_some());
        let routed = ports.iter().filter(|port| port.routed_number().is_some());
        let routed = Vec::from_iter(routed.filter_map(target_of));
        for port in ports.iter().filter(|port| {
            self.job.balancer_port() != Some(*port) || port.routed_number().is_some()
        }) {
            let is_open = match port.routed_number() {
                Some(HTTP | HTTPS) => false,
                Some(_) => options.contains_key("basic_auth"),
                None => !isolation.addresses.get(&port.name).is_some_and(|one| one.is_loopback()),
            };
            match target_of(port).filter(|_| is_open) {
                Some(target) if Some(target) == served || port.routed_number().is_none() && routed.contains(&target) => findings.refuse(&path, format!(
                    "publishing the container's port {target} would bypass `allow` and `basic_auth`: remove that entry from `ports`. `x-synod.port` names the port for HTTP without publishing it"
                )),
                Some(target) => findings.ignore(&path, format!(
                    "the container's port {target} is published without the restrictions of its HTTP routes"
                )),
                None => {}
            }
        }
    }

    /// Reports a web port that the file opens to all of IPv4, and the balancers to IPv6 too.
    fn report_ipv6(&self, number: u16, findings: &mut Findings) {
        let port = self.public_port(number).map(|(index, _)| &self.job.extras.ports[index]);
        if port
            .zip(self.job.isolation.as_ref())
            .is_some_and(|(port, own)| own.ipv4_only.contains(&port.name))
        {
            let message = format!("{number}: the balancers serve this public port over IPv6 too");
            findings.ignore(&format!("{}.ports", self.path()), message);
        }
    }

    fn route_http(&mut self, findings: &mut Findings) {
        let Some((index, target)) = self.hand_to_balancers(HTTP) else { return };
        let path = format!("{}.ports", self.path());
        let served = self.routing.served_port.unwrap_or(target);
        if served == target {
            self.job.extras.ports[..=index].rotate_right(1);
        }
        self.job.tcp = false;
        self.routing.is_default = !self.routes.iter().any(|route| is_http(route));
        self.routes.extend(self.routing.is_default.then(|| ANY_HOST.to_owned()));
        let hosts = if self.routing.is_default { "all hosts without a route" } else { "its hosts" };
        findings.ignore(&path, format!(
            "80: the balancers hold this port on every machine, and send the requests for {hosts} to the container's port {served}"
        ));
    }

    fn route_https(&mut self, findings: &mut Findings) {
        let Some((index, _)) = self.public_port(HTTPS) else { return };
        let path = format!("{}.ports", self.path());
        let name = self.job.extras.ports[index].name.clone();
        if self.isolation().published_udp.remove(&name).is_some() {
            findings
                .ignore(&path, "443/udp: the balancers do not pass on HTTP/3, so browsers use TCP");
        }
        self.hand_to_balancers(HTTPS);
        let takes_http = self.job.has_routed_port(HTTP) || self.routing.served_port.is_some();
        if self.wants_certificates && takes_http {
            return findings.ignore(
                &path,
                "443: with `certificate` the balancers end TLS, so this port gets no connections",
            );
        }
        if self.wants_certificates || self.http_routes().any(|route| route.contains('/')) {
            return findings.refuse(&path, "443: the service ends TLS itself, so the balancers can neither present a certificate nor see a path. Remove this port, and name the container's HTTP port in `x-synod.port`");
        }
        let mut hosts = Vec::from_iter(self.http_routes().cloned());
        hosts.extend(hosts.is_empty().then(|| ANY_HOST.to_owned()));
        if !takes_http {
            self.routes.retain(|route| !is_http(route));
            self.job.tcp = true;
        }
        self.routes.extend(hosts.iter().map(|host| format!("{TLS_ROUTE}{host}")));
        let hosts = if hosts == [ANY_HOST] { "all hosts without a route" } else { "its hosts" };
        let addresses = match self.isolation().proxy_protocol.contains(&HTTPS) {
            true => ". Each begins with a PROXY protocol header",
            false => "",
        };
        findings.ignore(&path, format!(
            "443: the balancers hold this port on every machine, and pass on the TLS connections for {hosts}{addresses}"
        ));
    }
}

impl Project {
    /// Returns whether [`Project::route_web_ports`] has anything to decide.
    pub fn may_use_web_ports(&self) -> bool {
        self.services.iter().any(|one| {
            one.job.has_host_network() || one.public_port(HTTP).or(one.public_port(HTTPS)).is_some()
        })
    }

    /// Refuses the ports 80 and 443 that have not become routes, if the balancers of the `silent` machines
    /// may hold them, or want them back.
    pub fn refuse_uncertain_web_ports(&mut self, silent: &BTreeSet<String>, view: &JobSnapshot) {
        let machines = Vec::from_iter(silent.iter().map(String::as_str)).join(", ");
        for service in self.services.iter().filter(|one| !one.is_skipped && !silent.is_empty()) {
            for number in [HTTP, HTTPS] {
                if service.public_port(number).is_some()
                    && !view.holds_fixed_port(&service.job.name, number)
                {
                    self.findings.refuse(&format!("{}.ports", service.path()), format!(
                        "{number}: this port belongs to the balancers, which are stopped on {machines}. Start them. If you have turned them off for good, pass --anyway"
                    ));
                }
            }
        }
    }

    /// Turns the ports 80 and 443 into routes if the balancers hold them. A deployed service keeps the
    /// way that works for it, whichever balancers are running now.
    pub fn route_web_ports(&mut self, ports: &BalancerPorts, view: &JobSnapshot) {
        for service in self.services.iter_mut().filter(|service| !service.is_skipped) {
            let name = &service.job.name;
            let [http, https] = [HTTP, HTTPS].map(|number| {
                view.jobs.get(name).is_some_and(|one| one.record.job.has_routed_port(number))
                    || ports.must_route(view, name, number)
            });
            if service.job.has_host_network() && !ports.web.is_empty() {
                self.findings.ignore(&format!("{}.network_mode", service.path()), "the balancers hold the ports 80 and 443. If the program listens there, replace this setting with `ports`");
            }
            for (number, _) in
                [(HTTP, http), (HTTPS, https)].into_iter().filter(|(_, is_routed)| *is_routed)
            {
                service.report_ipv6(number, &mut self.findings);
            }
            if http {
                service.route_http(&mut self.findings);
            }
            if https {
                service.route_https(&mut self.findings);
            }
            service.check_proxy_protocol(&mut self.findings);
            service.check_route_options(&mut self.findings);
        }
    }
}
