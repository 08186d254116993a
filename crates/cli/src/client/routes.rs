//! `synod route`: manages the load balancer's routes from hosts and paths to services.

pub(crate) mod certificates;
mod maintenance;
mod options;

use super::ConnectArgs;
use crate::CliResult;
use bytes::Bytes;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use synod_api_records::console;
use synod_api_records::routes::{
    CHANGE_ATTEMPTS_MAX, NO_PROBE, ROUTES, RouteChanges, RouteOptions, RouteTarget,
    certificate_key, check_changes, host_of, route_key,
};
use synod_client::{Change, Client, Condition, Entry, Error};
use synod_diagnose::{BALANCER_REPORTS, PROBE_REPORTS};
use synod_jobs::api::RouteRequest;
use synod_jobs::{JobClient, JobError};
use synod_supervisor::note;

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
        /// The path that the balancers request to check the route, or `off` [default: the route's path]
        #[arg(long, value_parser = parse_probe, value_name = "PATH")]
        probe: Option<String>,
        /// `auto` has the balancers obtain and renew a certificate for the host, for `synod proxy
        /// --https-listen`; `none` deletes it [default: no change]
        #[arg(long, value_parser = ["auto", "none"], value_name = "MODE")]
        certificate: Option<String>,
        #[command(flatten)]
        own: Box<certificates::OwnCertificateArgs>,
        #[command(flatten)]
        options: Box<options::OptionArgs>,
    },
    /// Answer a site's requests with a maintenance page, or end that
    Maintenance(maintenance::MaintenanceArgs),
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

/// Fails if a balancer is too old to probe, because it would stop serving a route that names a probe or
/// has options. For a team, the job API checks that, unless the route `is_plain`.
pub(super) async fn check_balancers(client: &Client, is_plain: bool) -> CliResult {
    let entries = match client.read_all(BALANCER_REPORTS).await {
        Ok((_, entries)) => entries,
        Err(error) if is_denied(&error) && !is_plain => return Ok(()),
        Err(error) if is_denied(&error) => {
            note(
                "a balancer of release 0.3 ignores a route with --probe; you may not see their versions",
            );
            return Ok(());
        }
        Err(error) => return Err(error.to_string()),
    };
    let probes = entries.iter().filter(|(key, _)| key.starts_with(PROBE_REPORTS.as_bytes()));
    let probing: BTreeSet<i64> = probes.map(|(_, entry)| entry.session).collect();
    let reason = "a balancer runs an older release, which would stop serving a route with --probe or other options: upgrade it first";
    entries
        .values()
        .all(|entry| probing.contains(&entry.session))
        .then_some(())
        .ok_or(reason.into())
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
            RouteCommand::Maintenance(args) => args.run(client, connect).await?,
            RouteCommand::Set {
                place: route,
                service,
                strip,
                probe,
                certificate,
                own,
                options,
            } => {
                if certificate.is_some() {
                    certificate_key(route)?;
                }
                let seen = current(client, route).await?.unwrap_or_default().options;
                let (own, all_paths) =
                    (own.check(client, route, service).await?, options.all_paths);
                let options = options.apply(route, seen.clone())?;
                let is_plain = options.is_empty() && !route.starts_with("*.");
                if probe.is_some() || !is_plain {
                    check_balancers(client, is_plain).await?;
                }
                let target = RouteTarget {
                    service: service.clone(),
                    strip: *strip,
                    probe: probe.clone(),
                    options,
                };
                set(client, route, target, seen, all_paths).await?;
                if let Some(request) = own {
                    for notice in certificates::upload(client, &request).await? {
                        note(&notice);
                    }
                }
                match certificate.as_deref() {
                    Some("auto") => certificates::request(client, route).await?,
                    Some(_) => certificates::remove(client, route, service).await?,
                    None => {}
                }
                let instances = client.instances(Some(service)).await;
                if instances.is_ok_and(|instances| instances.is_empty()) {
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

/// Points a route to `service`. Fails if it points to another service.
pub(crate) async fn claim_route(client: &Client, route: &str, service: &str) -> CliResult {
    let stored = get(client, &route_key(route)?).await?;
    // Storing the route fails with a better message.
    let stored = stored.filter(|value| *value != console::ROUTE_VALUE);
    let stored = stored.map(|stored| serde_json::from_slice::<RouteTarget>(&stored)).transpose();
    match stored.map_err(|e| format!("{route} has a route that cannot be read: {e}"))? {
        Some(stored) if stored.service == service => Ok(()),
        // No command is advised, because a copy of an application would take the original's visitors.
        Some(RouteTarget { service: other, .. }) => Err(format!(
            "{route} is routed to service {other:?}; give {service} a host of its own, or remove that route if it is no longer needed"
        )),
        None => {
            let target = RouteTarget { service: service.into(), ..RouteTarget::default() };
            set(client, route, target, RouteOptions::default(), false).await
        }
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
    let (routes, mut changes) = (visible_routes(client).await?, RouteChanges::default());
    for (name, other) in &routes {
        if all_paths && host_of(name) == host_of(&route) && other.service == target.service {
            changes.seen.insert(name.clone(), other.options.clone());
            let mut other = other.clone();
            other.options.allow.clone_from(&target.options.allow);
            other.options.basic_auth.clone_from(&target.options.basic_auth);
            other.validate(name)?;
            changes.targets.insert(name.clone(), Some(other));
        }
    }
    changes.seen.insert(route.clone(), seen);
    changes.targets.insert(route, Some(target));
    check_changes(routes, &changes.targets)?;
    store(client, &changes).await
}

/// Stores the changes. For a team, the job API does that.
async fn store(client: &Client, changes: &RouteChanges) -> CliResult {
    for _ in 0..CHANGE_ATTEMPTS_MAX {
        if try_store(client, changes).await? {
            return Ok(());
        }
    }
    Err("a route was changed concurrently; try again".into())
}

/// Checks the changes against the stored routes, unless they only start or end maintenance.
fn check_fit(stored: &BTreeMap<Bytes, Entry>, changes: &RouteChanges) -> CliResult {
    for (key, _) in stored.iter().filter(|(_, one)| one.value == console::ROUTE_VALUE) {
        let host = String::from_utf8_lossy(&key[ROUTES.len()..]);
        let mut claims = changes.targets.iter().filter(|(route, to)| to.is_some() || **route == host);
        let checked = claims.try_for_each(|(route, _)| console::check_route(&host, route));
        checked.map_err(|reason| reason + "; see `synod console host --help`")?;
    }
    let routes = BTreeMap::from_iter(stored.iter().filter_map(|(key, one)| parse(key, &one.value)));
    let lasting = |to: &RouteTarget| {
        (to.service.clone(), RouteOptions { maintenance_s: None, ..to.options.clone() })
    };
    let mut targets = changes.targets.clone();
    targets.retain(|route, to| to.as_ref().map(lasting) != routes.get(route).map(lasting));
    check_changes(routes, &targets)
}

/// Returns false if any route was written between the check and the commit.
async fn try_store(client: &Client, changes: &RouteChanges) -> CliResult<bool> {
    let stored = match client.read_all(ROUTES).await {
        Err(error) if is_denied(&error) => None,
        read => Some(read.map_err(|e| e.to_string())?),
    };
    let (mut conditions, mut writes) = (Vec::new(), Vec::new());
    for (route, target) in &changes.targets {
        let key = format!("{ROUTES}{route}");
        if let Some(entry) = stored.as_ref().map(|(_, all)| all.get(key.as_bytes())) {
            changes.check_unchanged(route, entry.map(|one| &one.value[..]))?;
            conditions.push(Condition::Modified(key.clone(), entry.map_or(0, |one| one.modified)));
        }
        writes.push(match target {
            Some(target) => {
                Change::Put(key, serde_json::to_vec(target).map_err(|e| e.to_string())?.into(), 0)
            }
            None => Change::Delete(key),
        });
    }
    let written = match &stored {
        Some((revision, all)) => {
            check_fit(all, changes)?;
            client.write_if_unwritten((ROUTES, *revision), conditions, writes).await
        }
        None => client.write_if(conditions, writes, None).await,
    };
    let denial = match written {
        Ok(revision) => return Ok(revision.is_some()),
        Err(error) if is_denied(&error) => error,
        Err(error) => return Err(error.to_string()),
    };
    let jobs = JobClient::new(client.clone());
    let mut result = jobs.call_once::<Value>("set-routes", &json!(changes)).await;
    // Release 0.3 changes only one route at a time.
    if let (Ok(None), [(route, target)]) = (&result, &Vec::from_iter(&changes.targets)[..]) {
        let request = RouteRequest { route: (*route).clone(), target: target.as_ref() };
        result = jobs.call_once("route", &json!(request)).await;
    }
    result.map_err(|e| e.to_string())?.map(|_| true).ok_or_else(|| denial.to_string())
}

/// Returns whether the user's roles deny a request.
pub(crate) fn is_denied(error: &Error) -> bool {
    matches!(error, Error::Refused(status) if status.code() == tonic::Code::PermissionDenied)
}

/// Returns the key and the value of each route that the user may see.
async fn list(client: &Client) -> CliResult<Vec<(Bytes, Bytes)>> {
    try_list(client).await?
}

/// Like [`list`], with a denial as the inner error.
async fn try_list(client: &Client) -> CliResult<CliResult<Vec<(Bytes, Bytes)>>> {
    let error = match client.list(ROUTES).await {
        Err(error) if is_denied(&error) => error,
        all => return all.map(Ok).map_err(|e| e.to_string()),
    };
    let visible_routes =
        JobClient::new(client.clone()).call::<Value>("routes", &json!({}), None).await;
    let visible_routes = match visible_routes {
        Ok(Some(routes)) => routes,
        Ok(None) | Err(JobError::Denied(_)) => return Ok(Err(error.to_string())),
        Err(other) => return Err(other.to_string()),
    };
    let pair = |(route, target): (&String, &Value)| {
        (Bytes::from(format!("{ROUTES}{route}")), Bytes::from(target.to_string()))
    };
    Ok(Ok(visible_routes["routes"].as_object().into_iter().flatten().map(pair).collect()))
}

/// Returns the valid routes that the user may list. A user who may only write single routes has none.
async fn visible_routes(client: &Client) -> CliResult<BTreeMap<String, RouteTarget>> {
    let listed = try_list(client).await?.unwrap_or_default();
    Ok(listed.iter().filter_map(|(key, value)| parse(key, value)).collect())
}

fn parse(key: &[u8], value: &[u8]) -> Option<(String, RouteTarget)> {
    let name = String::from_utf8_lossy(&key[ROUTES.len()..]).into_owned();
    Some((name, serde_json::from_slice(value).ok()?))
}

/// Returns a route's target, if it is valid and the user may see it.
async fn current(client: &Client, route: &str) -> CliResult<Option<RouteTarget>> {
    let key = route_key(route)?;
    match client.get(&key).await {
        // Its options may be a later release's, and may protect it.
        Ok(Some(value))
            if serde_json::from_slice::<Value>(&value)
                .is_ok_and(|json| json["options"].is_object()) =>
        {
            let unknown = |e: serde_json::Error| {
                format!(
                    "cannot keep the options of route {route} ({e}): upgrade this program, or remove the route"
                )
            };
            serde_json::from_slice(&value).map_err(unknown)
        }
        Ok(value) => Ok(value.and_then(|value| serde_json::from_slice(&value).ok())),
        Err(error) if is_denied(&error) => {
            Ok(visible_routes(client).await?.remove(&key[ROUTES.len()..]))
        }
        Err(error) => Err(error.to_string()),
    }
}

/// Returns a route's value, if the user may see it.
async fn get(client: &Client, key: &str) -> CliResult<Option<Bytes>> {
    match client.get(key).await {
        Err(error) if is_denied(&error) => {
            let mut routes = list(client).await?.into_iter();
            Ok(routes.find(|(found, _)| found[..] == *key.as_bytes()).map(|(_, value)| value))
        }
        value => value.map_err(|e| e.to_string()),
    }
}

fn print(connect: &ConnectArgs, routes: &[(Bytes, Bytes)]) {
    let parse_route = |(key, value): &(Bytes, Bytes)| {
        let host_path = String::from_utf8_lossy(&key[ROUTES.len()..]).into_owned();
        (host_path, serde_json::from_slice::<RouteTarget>(value).ok())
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
            None => (String::new(), "the stored route is invalid: set the route again".to_owned()),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_is_checked_against_a_route_that_has_arrived_meanwhile() {
        let open = RouteTarget { service: "web".into(), ..RouteTarget::default() };
        let (mut closed, mut paused) = (open.clone(), open.clone());
        closed.options.allow.push("10.0.0.0/8".into());
        paused.options.maintenance_s = Some(60);
        let targets = [("a.test".to_owned(), Some(paused))].into();
        let (changes, mut stored) =
            (RouteChanges { targets, ..Default::default() }, BTreeMap::new());
        let mut fits_after = |route: &str, target: &RouteTarget| {
            let value = json!(target).to_string().into();
            let entry = Entry { value, created: 1, modified: 1, session: 0 };
            stored.insert(Bytes::from(format!("{ROUTES}{route}")), entry);
            check_fit(&stored, &changes).is_ok()
        };
        assert!(fits_after("b.test", &closed));
        assert!(!fits_after("a.test/admin", &closed));
        assert!(fits_after("a.test", &open), "maintenance works despite an old conflict");
    }
}
