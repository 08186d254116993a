//! `synod route`: manages the load balancer's routes from hosts and paths to services.

mod availability;
mod behind_proxy;
pub(crate) mod certificates;
pub(crate) mod https;
mod maintenance;
mod options;

use super::ConnectArgs;
use crate::CliResult;
use bytes::Bytes;
use clap::{Args, Subcommand};
use serde_json::json;
use synod_api_records::console;
use synod_api_records::routes::{
    NO_PROBE, ROUTES, RouteChanges, RouteOptions, RouteTarget, certificate_key, check_changes,
    host_of, read_route, route_key,
};
pub(crate) use synod_changes::routes::is_denied;
use synod_changes::routes::{is_confined, list, store, visible_routes};
use synod_cli_base::note;
use synod_client::Client;

/// Arguments of `synod route`.
#[derive(Args)]
pub struct RouteArgs {
    #[command(subcommand)]
    command: RouteCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum RouteCommand {
    /// List routes
    List,
    /// Route requests for a host, or a path prefix on it, to a service
    #[command(alias = "add")]
    Set {
        /// Host and optional path prefix; *.example.com matches one label, and * any host. tls:HOST and tcp:PORT pass connections through
        #[arg(value_name = "HOST[/PATH]")]
        place: String,
        /// Service name
        service: String,
        /// Strip the route's path prefix before forwarding requests
        #[arg(long)]
        strip: bool,
        /// The path that the balancers request to check the route, or `off` [default: no change, or the route's path]
        #[arg(long, value_parser = parse_probe, value_name = "PATH")]
        probe: Option<String>,
        /// `auto` has the balancers obtain and renew a certificate for the host, for `synod proxy
        /// --https-listen`; `none` deletes it [default: no change]
        #[arg(long, value_parser = ["auto", "none"], value_name = "MODE")]
        certificate: Option<String>,
        /// Do not wait until the host has its certificate
        #[arg(long, requires = "certificate")]
        detach: bool,
        #[command(flatten)]
        own: Box<certificates::OwnCertificateArgs>,
        #[command(flatten)]
        options: Box<options::OptionArgs>,
    },
    /// Show the availability, latency and error budget of the routes, or of one by month
    Availability(availability::AvailabilityArgs),
    /// Answer a site's requests with a maintenance page, or end that
    Maintenance(maintenance::MaintenanceArgs),
    /// Show or set the proxy through which visitors reach the cluster, such as Cloudflare
    BehindProxy(behind_proxy::BehindProxyArgs),
    /// List the hosts that have or await a certificate
    Certificates,
    /// Remove a route
    Remove {
        /// Host and path of the route, as given to `route set`
        #[arg(value_name = "HOST[/PATH]")]
        place: String,
    },
}

/// Maximum bytes of a probe's path.
const PROBE_BYTES_MAX: usize = 1_024;

fn parse_probe(text: &str) -> Result<String, String> {
    let is_path = text.starts_with('/') && text.bytes().all(|b| b.is_ascii_graphic() && b != b'#');
    match text == NO_PROBE || is_path && text.len() <= PROBE_BYTES_MAX {
        true => Ok(text.into()),
        false => Err(format!("expected a path such as /health, or {NO_PROBE}")),
    }
}

impl RouteArgs {
    pub(crate) async fn run(self) -> CliResult {
        let client = self.connect.client().await?;
        self.connect.in_time(self.command.run(&client, &self.connect)).await
    }
}

impl RouteCommand {
    async fn run(&self, client: &Client, connect: &ConnectArgs) -> CliResult {
        match self {
            RouteCommand::List => print(connect, &list(client).await?),
            RouteCommand::Certificates => certificates::list(client, connect).await?,
            RouteCommand::Availability(args) => args.run(connect).await?,
            RouteCommand::BehindProxy(args) => args.run(client, connect).await?,
            RouteCommand::Maintenance(args) => args.run(client, connect).await?,
            RouteCommand::Set {
                place: route,
                service,
                strip,
                probe,
                certificate,
                detach,
                own,
                options,
            } => {
                if certificate.is_some() {
                    certificate_key(route)?;
                }
                let old = current(client, route).await?.unwrap_or_default();
                let strip = *strip || old.strip && options.keeps("strip");
                let kept_probe = old.probe.filter(|_| options.keeps("probe"));
                let seen = old.options;

                let own = own.check(client, route, service).await?;
                let all_paths = options.all_paths;
                let options = options.apply(route, seen.clone())?;
                let target = RouteTarget {
                    service: service.clone(),
                    strip,
                    probe: probe.clone().or(kept_probe),
                    options,
                };
                // The request comes first, so that the route is never served in clear text.
                let is_automatic = certificate.as_deref() == Some("auto");
                if is_automatic {
                    certificates::request(client, route).await?;
                }
                set(client, route, target, seen, all_paths).await?;
                if let Some(request) = own {
                    for notice in certificates::upload(client, &request).await? {
                        note(&notice);
                    }
                }
                if is_automatic && !detach {
                    https::wait(|| certificates::observe(connect, client, route)).await?;
                } else if !is_automatic && certificate.is_some() {
                    certificates::remove(client, route, service).await?;
                }

                // A team may not read the registry.
                if !is_confined(client).await
                    && client
                        .instances(Some(service))
                        .await
                        .is_ok_and(|instances| instances.is_empty())
                {
                    note(&format!(
                        "service {service} has no instance yet: requests will get HTTP status 503"
                    ));
                }
            }
            RouteCommand::Remove { place: route } => {
                let key = route_key(route)?;
                if get(client, &key).await?.is_none() {
                    return Err(format!("route {route} not found; see `synod route list`"));
                }
                let targets = [(key[ROUTES.len()..].to_owned(), None)].into();
                store(client, &RouteChanges { targets, ..Default::default() }).await?;
            }
        }
        Ok(())
    }
}

/// Routes a host, or a path prefix on it, to a service. With `all_paths`, the host's other routes to that
/// service get the same restrictions.
async fn set(
    client: &Client,
    route: &str,
    target: RouteTarget,
    seen: RouteOptions,
    all_paths: bool,
) -> CliResult {
    synod_kv_coordination::check_service_name("service", &target.service)?;
    target.validate(route)?;
    let route = route_key(route)?.split_off(ROUTES.len());
    let routes = visible_routes(client).await?;
    let mut changes = RouteChanges::default();
    for (name, other) in &routes {
        if all_paths && host_of(name) == host_of(&route) && other.service == target.service {
            changes.seen.insert(name.clone(), other.options.clone());
            let mut other = other.clone();
            other.options.allow.clone_from(&target.options.allow);
            other.options.basic_auth.clone_from(&target.options.basic_auth);
            other.options.basic_auth_paths.clone_from(&target.options.basic_auth_paths);
            other.validate(name)?;
            changes.targets.insert(name.clone(), Some(other));
        }
    }
    changes.seen.insert(route.clone(), seen);
    changes.targets.insert(route, Some(target));
    check_changes(routes, &changes.targets)?;
    Ok(store(client, &changes).await?)
}

/// Returns a route's target, if the user may see it.
async fn current(client: &Client, route: &str) -> CliResult<Option<RouteTarget>> {
    let key = route_key(route)?;
    if is_confined(client).await {
        return Ok(visible_routes(client).await?.remove(&key[ROUTES.len()..]));
    }

    match client.get(&key).await {
        Ok(value) => Ok(read_route(&key[ROUTES.len()..], value.as_deref()).known()?),
        Err(error) if is_denied(&error) => {
            Ok(visible_routes(client).await?.remove(&key[ROUTES.len()..]))
        }
        Err(error) => Err(error.to_string()),
    }
}

/// Returns a route's value, if the user may see it.
async fn get(client: &Client, key: &str) -> CliResult<Option<Bytes>> {
    if !is_confined(client).await {
        match client.get(key).await {
            Err(error) if is_denied(&error) => {}
            value => return value.map_err(|e| e.to_string()),
        }
    }

    let mut routes = list(client).await?.into_iter();
    Ok(routes.find(|(found, _)| found[..] == *key.as_bytes()).map(|(_, value)| value))
}

fn print(connect: &ConnectArgs, routes: &[(Bytes, Bytes)]) {
    let parse_route = |(key, value): &(Bytes, Bytes)| {
        let host_path = String::from_utf8_lossy(&key[ROUTES.len()..]).into_owned();
        (host_path, synod_facts::if_readable::<RouteTarget>(value))
    };
    let json = |(route, goal): (String, Option<RouteTarget>)| {
        let mut json = json!({"route": route, "service": null, "strip": false});
        if let Some(RouteTarget { service, strip, probe, options }) = goal {
            if !options.is_empty() {
                json["options"] = json!(options);
            }
            (json["service"], json["strip"]) = (service.into(), strip.into());
            probe.into_iter().for_each(|probe| json["probe"] = probe.into());
        }
        json
    };
    let row = |(route, goal): (String, Option<RouteTarget>)| {
        let path = route.find('/').map_or("", |pos| &route[pos..]);
        let (service, description) = match goal {
            None => (String::new(), "cannot be read: upgrade, or remove it".to_owned()),
            Some(RouteTarget { service, strip, probe, options }) => {
                let strip =
                    (strip && !path.is_empty()).then(|| format!("the prefix {path} is stripped"));
                let notes = strip.into_iter().chain(probe.map(|probe| format!("probe: {probe}")));
                (service, Vec::from_iter(notes.chain(options.describe())).join("; "))
            }
        };
        [route, service, description]
    };
    let routes = routes.iter().filter(|(_, value)| *value != console::ROUTE_VALUE);
    connect.print_list(routes.map(parse_route), json, ["ROUTE", "SERVICE", "NOTES"], row);
}
