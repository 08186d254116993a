//! Ends a deployment only once its hosts have the certificates that it has asked for.

use crate::CliResult;
use crate::client::routes::https::{self, Obstacle};
use crate::job::follow::Application;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use synod_api_records::routes::{RouteKind, host_of};
use synod_cli_base::note;
use synod_compose::Project;

/// A part of the application's state, which a team may read too, unlike the certificates' records.
#[derive(Deserialize)]
struct State {
    addresses: Option<Vec<Address>>,
    unknown: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct Address {
    route: String,
    certificate: Option<Certificate>,
    listeners: Listeners,
}

#[derive(Deserialize)]
struct Certificate {
    is_valid: bool,
    is_being_ordered: bool,
    problem: Option<String>,
}

/// What the cluster's balancers have reported.
#[derive(Deserialize)]
struct Listeners {
    is_known: bool,
    has_public: bool,
    has_https: bool,
}

impl Address {
    /// Returns whether the cluster serves nobody from outside, as that of `synod up` does not.
    fn is_private(&self) -> bool {
        self.listeners.is_known && !self.listeners.has_public
    }

    fn obstacle(&self) -> Option<Obstacle> {
        let failed = |reason: &str| Some(Obstacle::Failed(reason.to_owned()));
        match &self.certificate {
            _ if self.listeners.is_known && !self.listeners.has_https => Some(Obstacle::NoBalancer),
            None => failed("the request for its certificate was deleted"),
            Some(Certificate { is_valid: true, .. }) => None,
            Some(Certificate { is_being_ordered: false, problem, .. }) => {
                failed(problem.as_deref().unwrap_or("it has no valid certificate"))
            }
            Some(_) if self.listeners.has_https => Some(Obstacle::Ordering),
            Some(_) => Some(Obstacle::NoBalancer),
        }
    }
}

async fn read(application: Application<'_>, hosts: &BTreeSet<&str>) -> CliResult<Vec<Address>> {
    let path = format!("/synod/applications/state?name={}", application.name);
    let page = application.connect.in_time(application.jobs.client().fetch(&path)).await?;
    let State { addresses, mut unknown } =
        serde_json::from_slice(&page).map_err(|e| format!("{path}: {e}"))?;

    let mut addresses = addresses.ok_or_else(|| unknown.remove("addresses").unwrap_or_default())?;
    addresses.retain(|one| is_http(&one.route) && hosts.contains(host_of(&one.route)));
    Ok(addresses)
}

fn is_http(route: &str) -> bool {
    RouteKind::of(route) == RouteKind::Http
}

fn wanted_hosts(project: &Project) -> BTreeSet<&str> {
    let services = project.selected().filter(|service| service.wants_certificates);
    let routes = services.flat_map(|service| &service.routes).filter(|route| is_http(route));
    routes.map(|route| host_of(route)).collect()
}

/// An adoption does not wait for certificates, because the names usually still lead to Docker's server.
pub(super) fn explain_adoption(project: &Project) {
    for host in wanted_hosts(project) {
        note(&format!(
            "{host} is served only once its name leads to the cluster and it has its certificate; \
             `synod route certificates` shows whether it has"
        ));
    }
}

/// Fails unless each host with `certificate: auto` gets a certificate.
pub(super) async fn confirm(application: Application<'_>, project: &Project) -> CliResult {
    let hosts = wanted_hosts(project);
    if hosts.is_empty() {
        return Ok(());
    }

    if read(application, &hosts).await.is_ok_and(|all| all.iter().any(Address::is_private)) {
        note(
            "this cluster has no public balancer, so it orders no certificate and serves no HTTPS",
        );
        return Ok(());
    }

    let hosts = &hosts;
    https::wait(move || async move {
        let addresses = read(application, hosts).await?;
        let obstacle = |one: &Address| Some((host_of(&one.route).to_owned(), one.obstacle()?));
        Ok(Vec::from_iter(BTreeMap::from_iter(addresses.iter().filter_map(obstacle))))
    })
    .await
}
