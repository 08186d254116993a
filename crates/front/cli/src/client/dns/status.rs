//! Reads and shows what the leader has observed at the providers.

pub(super) use synod_changes::dns::{Zones, after, read};

use crate::CliResult;
use crate::client::{ConnectArgs, format_timestamp, table};
use serde_json::json;
use std::collections::BTreeMap;
use synod_cli_base::{note, printable};
use synod_client::Client;
use synod_public_dns::{
    HostState, HostStatus, MachineState, Zone, ZoneStatus, host_of_route, zone_of,
};

fn problem(status: &ZoneStatus) -> Option<&str> {
    status.problem(synod_jobs_client::now_ms() / 1_000)
}

/// Returns the routed hosts of all zones.
pub(super) fn hosts(zones: &Zones) -> BTreeMap<String, HostStatus> {
    let all = zones.values().flat_map(|(_, status)| status.hosts.clone());
    all.filter(|(_, seen)| seen.unrouted_at.is_none()).collect()
}

fn describe_foreign(host: &str) -> String {
    format!(
        "{host} has DNS records that this cluster does not own; {} replaces them",
        synod_advice::dns_take_over(host)
    )
}

/// Says why a route's host may not lead to the cluster, if the caller can see a zone that contains it.
pub(crate) async fn obstacle(client: &Client, route: &str) -> Option<String> {
    let host = host_of_route(route)?;
    let zones = read(client).await.ok()?;
    let (_, status) = &zones[zone_of(host, zones.keys())?];
    match status.hosts.get(host).map(|seen| seen.state) {
        Some(HostState::Foreign) => Some(describe_foreign(host)),
        Some(HostState::Published) if problem(status).is_none() => None,
        _ => Some(format!(
            "the DNS records of {host} are not confirmed; see {}",
            synod_advice::dns_status()
        )),
    }
}

fn format_row(
    kind: &str,
    name: &str,
    state: &impl serde::Serialize,
    values: &[String],
) -> [String; 4] {
    let state = json!(state).as_str().unwrap_or_default().replace('_', " ");
    [kind.into(), name.into(), state, values.join(" ")]
}

fn print_text(name: &str, zone: &Zone, status: &ZoneStatus) {
    let time = status.observed_at.map(|at| format_timestamp(at.saturating_mul(1_000)));
    let seen = time.map_or("never read".to_owned(), |time| format!("last read at {time}"));
    println!("{}: TTL {} s, {seen}", printable(name), zone.ttl_s);
    let mut rows = Vec::new();
    let mut notes = Vec::new();
    for (host, seen) in &status.hosts {
        let kind = if seen.unrouted_at.is_some() { "unrouted host" } else { "host" };
        let mut targets = Vec::from_iter(seen.records.iter().cloned());
        targets.extend(seen.proxied.then(|| "(proxied)".to_owned()));
        rows.push(format_row(kind, host, &seen.state, &targets));
        notes.extend((seen.state == HostState::Foreign).then(|| describe_foreign(host)));
    }
    for (machine, seen) in &status.machines {
        let addresses = Vec::from_iter(seen.addresses.iter().map(ToString::to_string));
        rows.push(format_row("machine", machine, &seen.state, &addresses));
        if seen.state == MachineState::NoAddress {
            notes.push(format!(
                "{machine} has no public address; set it as in {}",
                synod_advice::dns_address(machine)
            ));
        }
    }
    table::print(["KIND", "NAME", "STATE", "ADDRESSES"], rows);
    notes.iter().for_each(|text| note(&printable(text)));
}

/// Prints the zones, and fails if one has a problem.
pub(super) fn report(connect: &ConnectArgs, zones: &Zones) -> CliResult {
    let mut problems = Vec::new();
    for (name, (zone, status)) in zones {
        let problem = problem(status);
        match connect.is_json() {
            true => println!(
                "{}",
                json!({ "zone": name, "settings": zone, "problem": problem, "status": status })
            ),
            false => print_text(name, zone, status),
        }
        problems.extend(problem.map(|problem| printable(&format!("{name}: {problem}"))));
    }
    if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) }
}
