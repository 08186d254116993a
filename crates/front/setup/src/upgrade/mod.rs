//! `synod upgrade`: makes the machines run this program, one at a time.

mod advice;
mod machine;
mod plan;

use crate::command::{Consent, Format, Mode};
use crate::context;
use crate::error::{Error, Result};
use crate::maintenance::{self, Maintenance};
use crate::ssh::{self, Host};
use clap::Args;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use synod_api_records::upgrade::UpgradeStatus;
use synod_cli_base::{line, note};
use synod_client::Wait;

pub(crate) use machine::restart_node;
pub(crate) use plan::Report;

/// Short, because the next run waits for the lock of a killed one.
const LOCK_TTL: Duration = Duration::from_secs(10);
/// How long the command waits for the snapshot and the migrations.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(600);
const MIGRATION_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `synod upgrade`.
#[derive(Args)]
pub struct UpgradeArgs {
    /// The machines, which are reached through `ssh` [default: all of the current context's cluster]
    #[arg(value_name = "USER@HOST")]
    hosts: Vec<String>,
    /// Upgrade only the machine that this command runs on, even if it is not healthy
    #[arg(long, conflicts_with_all = ["hosts", "binaries"])]
    this_machine: bool,
    #[command(flatten)]
    binaries: ssh::BinariesArg,
    #[command(flatten)]
    consent: Consent,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Text)]
    output: Format,
}

impl UpgradeArgs {
    /// Installs this program on the machines.
    pub fn run(self) -> std::result::Result<(), Error> {
        let mode = self.consent.mode(self.output == Format::Json);
        if self.this_machine {
            return machine::run(mode);
        }
        let is_whole_cluster = self.hosts.is_empty();
        let hosts =
            if is_whole_cluster { context::stored_hosts(mode.dry_run)? } else { self.hosts };
        if hosts.is_empty() {
            let reason = "name the machines, as in `synod upgrade root@a root@b root@c`, or pass --this-machine";
            return Err(Error::BadArgument(reason.into()));
        }
        ssh::with_copies(&hosts, &self.binaries, |hosts| upgrade_all(hosts, mode, is_whole_cluster))
    }
}

/// Checks a machine's health, and what an upgrade would do there.
pub(crate) fn report(host: &Host) -> Result<Report> {
    host.synod("upgrade --this-machine --dry-run", "")
}

fn reports(hosts: &[Host], dry_run: bool) -> Result<Vec<Report>> {
    hosts.iter().map(|host| Ok(Report { dry_run, ..report(host)? })).collect()
}

fn print_outcome(mode: Mode, names: &[&str]) {
    match mode.is_json {
        true => println!("{}", json!({ "upgraded": names })),
        false if names.is_empty() => line!("Nothing was left to upgrade."),
        false => line!("Upgraded and healthy: {}.", names.join(", ")),
    }
}

fn cluster_status(hosts: &[Host]) -> Option<UpgradeStatus> {
    hosts.iter().find_map(|host| report(host).ok()?.cluster)
}

fn stopped(hosts: &[Host], cause: &str, done: &[&str]) -> Error {
    let done = if done.is_empty() { "none".to_owned() } else { done.join(", ") };
    Error::Cluster(format!(
        "{cause}\nThe upgrade has stopped. Machines that this run has finished: {done}.\n\
         To go on, remove the cause, and run the same command again.\n{}",
        advice::way_back(cluster_status(hosts).as_ref())
    ))
}

/// Waits until the cluster has migrated its data, or needs a node that is not among `hosts`.
fn await_migrations(hosts: &[Host]) -> std::result::Result<UpgradeStatus, String> {
    let deadline = Instant::now() + MIGRATION_TIMEOUT;
    let mut is_announced = false;
    loop {
        let status = cluster_status(hosts).ok_or("no member reports the cluster's version")?;
        let Some(progress) = status.progress().filter(|_| status.waiting_for.is_empty()) else {
            return Ok(status);
        };
        if Instant::now() > deadline {
            return Err(format!("{progress}, and has not finished: its log says why"));
        }

        if !std::mem::replace(&mut is_announced, true) {
            note(&progress);
        }
        std::thread::sleep(MIGRATION_POLL_INTERVAL);
    }
}

/// With `is_whole_cluster`, fails at its end if the cluster has further machines.
fn upgrade_all(hosts: &[Host], mode: Mode, is_whole_cluster: bool) -> Result {
    let before = reports(hosts, mode.dry_run)?;
    before.iter().for_each(|report| mode.print(report));
    let workers: BTreeSet<&String> = before.iter().flat_map(|report| &report.workers).collect();
    let others = workers.into_iter().filter(|name| before.iter().all(|one| one.name != **name));
    let others = Vec::from_iter(others.map(String::as_str));
    for name in &others {
        note(&format!("warning: {name} is in the cluster, but not among these machines"));
    }
    let order = plan::order(&before)?;
    if mode.dry_run {
        return Ok(());
    }
    let mut lock = None;
    if !order.is_empty() {
        mode.confirm()?;
        lock = take_lock(hosts)?;
    }
    let result = upgrade_in_order(hosts, &before, order, &mut lock, mode);
    if let Some(lock) = lock {
        lock.close();
    }
    result?;

    if !is_whole_cluster {
        return Ok(());
    }
    let problem = match cluster_status(hosts).and_then(|status| status.progress()) {
        Some(progress) => progress,
        None if others.is_empty() => return Ok(()),
        None => format!("this command has not reached {}", others.join(", ")),
    };
    Err(Error::Cluster(format!(
        "the upgrade is not finished: {problem}\nName the other machines, as in `synod upgrade root@a root@b`"
    )))
}

/// Takes the cluster's lock if it can. The upgrade may be the repair of a cluster that does not answer.
fn take_lock(hosts: &[Host]) -> Result<Option<Maintenance>> {
    let attempt = || -> Result<Option<Maintenance>> {
        let (endpoints, access) = context::login_for(&hosts[0].destination)?;
        let mut link = Maintenance::connect(&endpoints, &access)?;
        Ok(link.try_lock("upgrade", LOCK_TTL, Wait::AtMost(2 * LOCK_TTL))?.then_some(link))
    };
    match attempt() {
        Ok(lock) => lock.ok_or_else(maintenance::busy).map(Some),
        Err(e) => {
            note(&format!(
                "warning: going on without the cluster's lock, so reboot no machine meanwhile: {e}"
            ));
            Ok(None)
        }
    }
}

fn upgrade_in_order(
    hosts: &[Host],
    before: &[Report],
    order: Vec<usize>,
    lock: &mut Option<Maintenance>,
    mode: Mode,
) -> Result {
    let mut done: Vec<&str> = Vec::new();
    for index in order {
        // The laptop may have slept, or the only voter may have restarted.
        if let Some(lost) = lock.take_if(|held| !held.has_lock()) {
            lost.close();
            *lock = take_lock(hosts).map_err(|_| {
                stopped(hosts, "another command has taken the cluster's lock", &done)
            })?;
        }
        let upgraded = hosts[index].synod_lines("upgrade --this-machine --yes", "");
        upgraded.map_err(|e| stopped(hosts, &e.to_string(), &done))?;
        done.push(&before[index].name);
    }
    // A machine that was fine after its own turn may have failed since.
    for after in reports(hosts, true)? {
        let restarts = after.steps.iter().filter(|step| step.action == "restart");
        let restarts = restarts.map(|step| format!("it still needs to {}", step.description));
        let problems: Vec<String> = after.problems.into_iter().chain(restarts).collect();
        if !problems.is_empty() {
            return Err(stopped(hosts, &format!("{}: {}", after.name, problems.join("; ")), &done));
        }
    }

    // Workers may be upgraded before the members, whose previous program reports nothing.
    if before.iter().any(|report| report.member) {
        let status = await_migrations(hosts).map_err(|cause| stopped(hosts, &cause, &done))?;
        let earlier = before.iter().find_map(|report| report.cluster.as_ref());
        if let Some(progress) = status.progress() {
            note(&format!(
                "warning: deployments are refused until the upgrade is finished: {progress}"
            ));
        } else if earlier.is_none_or(|earlier| earlier.version < status.version) {
            note(&advice::way_back(Some(&status)));
        }
    }

    print_outcome(mode, &done);
    Ok(())
}
