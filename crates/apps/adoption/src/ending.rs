//! The ways in which an adoption ends, and the advice for each.
//!
//! Docker's commands name containers, so they need neither the Compose file nor its directory.

use crate::{Container, Observation, Tier, compose_up};
use std::collections::BTreeMap;

/// The start of a message about a run that has stopped nothing.
pub const UNCHANGED: &str = "nothing was adopted";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ending {
    Adopted,
    AlreadyAdopted,
    /// The adoption has succeeded, and the services were stopped since.
    Stopped,
    /// The adoption has failed, and Docker runs as before.
    Returned,
    /// The cluster has services or data of the application that no adoption may replace.
    Occupied,
    /// The copy of an earlier attempt ties services to a node that is down.
    NodeDown,
    /// The project has moved to a cluster, and this one lacks its volumes.
    Elsewhere,
    /// The command has lost sight of a release that may go on.
    Unfinished,
    /// Visitors may have reached the cluster's copy, and it is not the only one or not healthy.
    Undecided,
}

/// Returns the command that undoes the adoption's stop, for the containers that still exist.
fn start_command(name: &str, seen: &Observation, containers: &[Container]) -> String {
    let tiers = seen.journal.iter().flat_map(|journal| journal.stopped.iter().rev());

    let mut names = Vec::new();
    let mut by_policy: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (id, restart) in tiers.flatten() {
        if let Some(container) = containers.iter().find(|container| container.id == *id) {
            names.push(container.name.as_str());
            by_policy.entry(restart).or_default().push(&container.name);
        }
    }
    if names.is_empty() {
        return compose_up(name);
    }

    let updates = by_policy.iter().map(|(restart, names)| {
        format!("docker update --restart={restart} {} && ", names.join(" "))
    });
    format!("`{}docker start {}`", String::from_iter(updates), names.join(" "))
}

fn stop_command(running: &[Tier], containers: &[Container]) -> String {
    let is_running = |it: &&Container| running.iter().any(|tier| tier.contains_key(&it.id));
    let names = Vec::from_iter(containers.iter().filter(is_running).map(|it| it.name.as_str()));
    format!("`docker update --restart=no {0} && docker stop {0}`", names.join(" "))
}

/// Returns the commands that discard what is in an adoption's way.
fn removals(name: &str, seen: &Observation) -> String {
    let cluster = &seen.cluster;
    let is_own = |(volume, _): &(String, u64)| !cluster.foreign_volumes.contains(volume);

    let mut commands = Vec::new();
    if cluster.revision > 0 || cluster.is_releasing || cluster.volumes.iter().any(is_own) {
        commands.push(synod_advice::application_remove_with_volumes(name).to_string());
    }
    let foreign = cluster.foreign_volumes.iter();
    commands.extend(foreign.map(|volume| synod_advice::volume_remove(volume).to_string()));
    commands.join(" and ")
}

/// Says where the writes of a copy are that has run on the cluster.
fn leftovers(seen: &Observation) -> String {
    let volumes = seen.cluster.volumes.iter();
    let exports = volumes
        .map(|(name, _)| synod_advice::volume_export(name, format!("{name}.tar")).to_string());
    let exports = Vec::from_iter(exports).join(", ");

    if exports.is_empty() || seen.cluster.revision == 0 {
        return String::new();
    }
    format!(
        "\nNo visitor has reached the copy on Synod. What its services wrote by themselves is kept in its volumes: {exports}"
    )
}

impl Ending {
    /// Returns the report for the application `name`. `cause` is that of a return to Docker.
    pub fn describe(
        self,
        name: &str,
        seen: &Observation,
        containers: &[Container],
        cause: Option<&str>,
    ) -> Result<String, String> {
        let start = format!("run {} on Docker's machine", start_command(name, seen, containers));
        let deploy = synod_advice::deploy_application(name);
        let down = synod_advice::deploy_down(name);

        match self {
            Ending::Adopted => Ok(format!(
                "{name} runs on Synod. Docker's containers are stopped, and its data is as they left it"
            )),
            Ending::AlreadyAdopted => Ok(format!(
                "{name} has been adopted already, so nothing was copied. From now on, deploy it without --adopt"
            )),
            Ending::Stopped => Err(format!(
                "{name} has been adopted already, but does not run on Synod: {deploy} starts it"
            )),
            Ending::Returned => Err(format!(
                "{name} was not adopted, and is back under Docker: {}{}",
                cause.unwrap_or("its containers were started meanwhile"),
                leftovers(seen)
            )),
            Ending::Occupied => Err(format!(
                "{UNCHANGED}: the cluster has services or volumes of {name}, whose data may be newer than Docker's. To discard them, run {}{}, and adopt it again",
                removals(name, seen),
                match seen.running.is_empty() && seen.journal.is_some() {
                    true => format!(", {start}"),
                    false => String::new(),
                }
            )),
            Ending::NodeDown => {
                let volumes = seen.cluster.lost_volumes.iter();
                let commands = volumes.map(|name| synod_advice::volume_forget(name).to_string());
                Err(format!(
                    "{UNCHANGED}: a node that is down has the copy of an earlier attempt. Wait for it, or give that copy up with {}, and adopt {name} again",
                    Vec::from_iter(commands).join(" and ")
                ))
            }
            Ending::Elsewhere => Err(format!(
                "{UNCHANGED}: {name} has moved from Docker to a cluster, but this one lacks its volumes. If Docker's data is the one to use, {start}, and adopt it again"
            )),
            Ending::Unfinished => Err(format!(
                "the cluster may still be starting {name}, so Docker's containers are left as they are: run this command again"
            )),
            Ending::Undecided if seen.running.is_empty() => Err(format!(
                "{name} is not healthy on Synod, and visitors may have written to it, so you have to choose. To go on with Synod, repair the file and run {deploy}. To go back to Docker's older data, run {down}, and then {start}"
            )),
            Ending::Undecided => Err(format!(
                "{name} runs both on Synod and under Docker, and each may have data that the other lacks. To go on with Synod, run {} on Docker's machine. To go on with Docker, run {down}",
                stop_command(&seen.running, containers)
            )),
        }
    }
}
