//! Reads and writes the cluster's list of machines.
//!
//! **Invariant**: no command fails for lack of the list, because it may be the repair of a sick cluster.

use crate::apply::root_access;
use crate::command::read_line;
use crate::context::Inventory;
use crate::error::{Error, Result};
use crate::ssh::Host;
use crate::{inspect, system};
use std::collections::BTreeMap;
use std::time::Duration;
use synod_cli_base::note;
use synod_client::Access;
use synod_join::machine_list::{self, Destination, MachineList};

/// How long the cluster has to answer. It covers an election.
const TIMEOUT: Duration = Duration::from_secs(5);

fn exchange(access: &Access, endpoints: &[String], changes: &MachineList) -> Result<MachineList> {
    let request = machine_list::exchange(access, endpoints, changes);
    let answer = system::block_on(async { tokio::time::timeout(TIMEOUT, request).await })?;

    answer.unwrap_or_else(|_| Err("the cluster does not answer".into())).map_err(Error::Cluster)
}

/// Brings an inventory up to date. Except in a dry run, it also sends the destinations that the cluster lacks.
pub fn refresh(access: &Access, endpoints: &[String], inventory: &mut Inventory, dry_run: bool) {
    match exchange(access, endpoints, &MachineList::new()) {
        Ok(list) => inventory.update(list),
        Err(e) => {
            return note(&format!(
                "using this computer's list of machines, which may be out of date: {e}"
            ));
        }
    }

    let contributions = inventory.contributions();
    if dry_run || contributions.is_empty() {
        return;
    }

    match exchange(access, endpoints, &contributions) {
        Ok(list) => inventory.update(list),
        Err(e) => warn_unshared(&e),
    }
}

fn warn_unshared(error: &Error) {
    note(&format!("warning: other computers may lack a machine's SSH destination: {error}"));
}

/// Stores the destinations at which machines have just been set up, in place of any earlier ones.
pub fn publish(access: &Access, endpoints: &[String], hosts: BTreeMap<String, String>) {
    let store = || -> Result {
        let mut list = exchange(access, endpoints, &MachineList::new())?;
        let mut changes = MachineList::new();
        for (name, text) in hosts {
            let Some(mut machine) = list.remove(&name) else { continue };
            let parsed = Destination::try_from(text).map_err(Error::BadArgument);
            machine.destination = parsed.inspect_err(warn_unshared).ok();
            changes.insert(name, machine);
        }

        exchange(access, endpoints, &changes).map(drop)
    };

    store().unwrap_or_else(|e| warn_unshared(&e));
}

/// Like [`publish`], through a member, because `synod init` need not log in.
pub fn send(member: &Host, hosts: &BTreeMap<String, String>) {
    let input = format!("{}\n", serde_json::json!(hosts));

    if let Err(e) = member.synod_lines("init --set-destinations", &input) {
        warn_unshared(&e);
    }
}

/// Publishes the destinations from standard input.
pub fn receive() -> Result {
    let hosts = serde_json::from_str::<BTreeMap<String, String>>(&read_line()?);
    let hosts = hosts.map_err(|e| Error::BadArgument(format!("invalid destinations: {e}")))?;
    let machine =
        inspect::claim()?.ok_or_else(|| Error::System("this machine is not set up".into()))?;

    publish(&root_access()?, &[machine.endpoint()], hosts);
    Ok(())
}

/// Says how a machine gets its destination.
pub fn describe_missing(name: &str) -> String {
    format!("the SSH destination of {name} is unknown; `synod machine add USER@HOST` stores it")
}
