//! Ends a deployment with the addresses at which the public reaches it.

use super::balancers;
use crate::job::follow::Application;
use synod_api_records::routes::{ANY_HOST, RouteKind};
use synod_cli_base::{line, note};
use synod_compose::{Project, Service};
use synod_jobs_records::releases::{Action, Plan};
use synod_jobs_records::spec::routed::{HTTP, HTTPS};

/// The ports at which a container probably serves HTTP.
const HTTP_PORTS: [u16; 5] = [80, 3000, 5000, 8000, 8080];

/// Prints each route's URL. If there is none, tells a new application how to get one.
pub(super) async fn print(application: Application<'_>, project: &Project, plan: &Plan) {
    let connect = application.connect;
    let client = application.jobs.client();
    for service in project.selected() {
        let Service { job, routes, wants_certificates, .. } = service;
        for route in routes.iter().filter(|route| !route.starts_with("*/")) {
            let kind = RouteKind::of(route);
            let mut url = match kind {
                RouteKind::Http if route == ANY_HOST => {
                    balancers::describe(application, HTTP).await
                }
                RouteKind::Http => format!("http://{route}"),
                RouteKind::Tls(ANY_HOST) => balancers::describe(application, HTTPS).await,
                RouteKind::Tls(host) => format!("https://{host}"),
                RouteKind::Tcp(port) => balancers::describe(application, port).await,
            };
            if kind == RouteKind::Http && (*wants_certificates || service.has_own_certificate()) {
                url = format!("https://{route}");
            }
            line!("{}: {}", job.name, url.replacen("://*.", "://ANY-NAME.", 1));
            let dns = crate::client::dns::obstacle(&client, route);
            if let Ok(Some(obstacle)) = tokio::time::timeout(connect.time_limit(), dns).await {
                note(&obstacle);
            }
        }
    }
    let is_new_web_server = |service: &&Service| {
        let mut ports = service.job.isolation.iter().flat_map(|one| one.published.values());
        plan.steps.iter().any(|step| step.job == service.job.name && step.action == Action::Start)
            && ports.any(|port| HTTP_PORTS.contains(port))
    };
    if project.selected().all(|service| service.routes.is_empty())
        && let Some(service) = project.services.iter().rfind(is_new_web_server)
    {
        note(&format!(
            "to serve {} at a host name, on every machine and with HTTPS, add `x-synod: {{ hosts: \
             [example.com], certificate: auto }}` to that service, and deploy again",
            service.name
        ));
    }
}
