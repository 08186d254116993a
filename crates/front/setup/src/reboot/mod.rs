//! `synod machine reboot`: restarts machines one at a time.

mod plan;

use crate::apply::{Attempt, node_is_ready, wait_within};
use crate::command::{Consent, Mode};
use crate::error::{Error, Result};
use crate::maintenance::{self, Maintenance};
use crate::ssh::Host;
use crate::{context, dns, machine_list, removal, replicas, spreading, upgrade};
use clap::Args;
use plan::{Machine, Move, Plan, Strength};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;
use synod_cli_base::access::access;
use synod_cli_base::connect::ConnectArgs;
use synod_cli_base::{line, note};
use synod_cli_operations::moves::evacuate;
use synod_client::Wait;
use synod_jobs_client::{JobClient, now_ms};
use synod_jobs_records::JobSnapshot;
use synod_jobs_records::volumes::operations::Purpose;

/// The cluster's lock outlasts a killed command until that command's machine is seen to be down.
const LOCK_TTL: Duration = Duration::from_secs(90);
/// How long the checks before the first reboot wait for a passing problem to end.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// Debian and Ubuntu create this file when an update needs a reboot.
const STATE_SCRIPT: &str = "sh -c 'cat /proc/sys/kernel/random/boot_id; \
                            test -e /run/reboot-required && echo needed; systemctl is-system-running; true'";

#[derive(Args)]
pub struct RebootArgs {
    /// The machines (see `synod machine list`) [default: all]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Reboot only those whose updates ask for it, with the file /run/reboot-required
    #[arg(long)]
    if_needed: bool,
    /// Time that a machine and its instances have to return
    #[arg(long, default_value = "15m", value_name = "DURATION", value_parser = humantime::parse_duration)]
    wait: Duration,
    /// Do not take a machine out of the zones of `synod dns` first, as when their provider is down
    #[arg(long)]
    skip_dns: bool,
    /// Do not first move the volumes that have a standby to another machine
    #[arg(long)]
    leave_volumes: bool,
    #[command(flatten)]
    consent: Consent,
}

/// Logs in to a machine, and makes the checks of an upgrade.
fn inspect(expected: &str, destination: &str) -> Result<(Host, Machine)> {
    let host = Host::connect(destination)?;
    let state = host.as_root(STATE_SCRIPT, "read its state", "")?;
    let has = |word: &str| state.lines().any(|line| line == word);
    if has("stopping") {
        return Err(host.error("it is shutting down".into()));
    }
    let report = upgrade::report(&host)?;
    if report.name != expected {
        return Err(
            host.error(format!("from here, this leads to {}, and not to {expected}", report.name))
        );
    }

    let boot = state.lines().find(|line| line.len() == 36).unwrap_or_default().to_owned();
    let upgrade::Report { name, member, leader, problems, .. } = report;
    Ok((host, Machine { name, member, leader, problems, boot, is_needed: has("needed") }))
}

struct Cluster<'a> {
    connect: &'a ConnectArgs,
    link: &'a Maintenance,
}

impl Cluster<'_> {
    async fn jobs(&self) -> Attempt<JobSnapshot> {
        JobClient::new(self.link.client.clone())
            .view()
            .await
            .map(JobSnapshot::without_trials)
            .map_err(|e| e.to_string())
    }

    /// Waits until all members are ready, and `check` accepts the jobs.
    fn wait<T>(&self, timeout: Duration, check: impl Fn(&JobSnapshot) -> Attempt<T>) -> Result<T> {
        let attempt = async || {
            let found = check(&self.jobs().await?)?;
            for member in removal::list_members(self.connect).await? {
                let absent = || format!("the member {:x} has never started", member.id);
                node_is_ready(access(), member.client_ur_ls.first().ok_or_else(absent)?).await?;
            }
            Ok(found)
        };
        self.link.runtime.block_on(wait_within(timeout, async || Ok(attempt().await)))
    }

    fn move_volumes(&self, name: &str, avoid: Vec<String>, timeout: Duration) -> Result {
        self.wait(timeout, Strength::of)?;
        let jobs = JobClient::new(self.link.client.clone());
        let moving = evacuate(self.connect, &jobs, name, Purpose::Reboot { avoid });
        self.link.runtime.block_on(moving).map_err(|e| {
            Error::Cluster(format!("{e}\nTo reboot without moving volumes, add --leave-volumes"))
        })
    }

    /// Reboots a machine, and returns when the cluster is as strong as it was before.
    fn reboot(
        &self,
        name: &str,
        destination: &str,
        avoid: Vec<String>,
        args: &RebootArgs,
    ) -> Result {
        let (host, before) = inspect(name, destination)?;
        let timeout = args.wait;
        before.check()?;
        if !args.leave_volumes {
            self.move_volumes(name, avoid, timeout)?;
        }
        if before.member {
            let copies = replicas::await_copies(&self.link.client, Some(name));
            self.link.runtime.block_on(copies).map_err(Error::Cluster)?;
        }
        let withdrawal = match args.skip_dns {
            true => Ok(None),
            false => self.link.runtime.block_on(dns::withdraw(&self.link.client, name)),
        };
        let withdrawal = withdrawal
            .map_err(|e| Error::Cluster(format!("{e}. To go on anyway, add --skip-dns")))?;
        let strength = self.wait(timeout, Strength::of)?;
        if !self.link.has_lock() {
            return Err(Error::Cluster("the cluster's lock was lost".into()));
        }
        note(&format!("{name}: reboot"));
        // The delay lets the command return before the connection ends.
        host.as_root(
            "systemd-run --quiet --on-active=2 --timer-property=AccuracySec=1s systemctl reboot",
            "reboot",
            "",
        )?;
        host.disconnect();
        self.wait(timeout, |jobs| strength.check_return(name, jobs))?;
        let (_, after) = inspect(name, destination)?;
        if after.boot == before.boot {
            return Err(host.error("its worker has restarted, but the machine has not".into()));
        }
        if let Some(session) = withdrawal {
            // If this fails, the session expires.
            let _ = self.link.runtime.block_on(session.close());
        }
        after.check()
    }
}

impl RebootArgs {
    /// Returns the destinations of the machines that the command is about, and the names of those that
    /// have none.
    fn hosts(&self) -> Result<(BTreeMap<String, String>, Vec<String>)> {
        let mut hosts = context::selected_hosts()?;
        let mut left_out = Vec::new();

        for name in context::machines_without_destination()? {
            let problem = machine_list::describe_missing(&name);
            if hosts.is_empty() || self.names.contains(&name) {
                return Err(Error::BadArgument(problem));
            }
            if self.names.is_empty() {
                note(&format!("warning: one machine is left out, because {problem}"));
                left_out.push(name);
            }
        }

        if hosts.is_empty() {
            let reason = "no machine is known here: run `synod login USER@HOST`, or reboot them by hand (docs/guides/machines.md#reboot-machines)";
            return Err(Error::BadArgument(reason.into()));
        }
        if let Some(name) = self.names.iter().find(|name| !hosts.contains_key(*name)) {
            let known = Vec::from_iter(hosts.into_keys()).join(", ");
            return Err(Error::BadArgument(format!(
                "the list of machines has {known}, but no {name:?}"
            )));
        }

        hosts.retain(|name, _| self.names.is_empty() || self.names.contains(name));
        Ok((hosts, left_out))
    }

    pub fn run(self, connect: &ConnectArgs) -> Result {
        let mode = self.consent.mode(connect.is_json());
        context::refresh_machines(mode.dry_run)?;
        let (hosts, left_out) = self.hosts()?;

        let mut link = Maintenance::connect(&connect.endpoints, access())?;
        if !mode.dry_run && !link.try_lock("machine reboot", LOCK_TTL, Wait::Never)? {
            return Err(maintenance::busy());
        }
        let result = self.reboot_all(&Cluster { connect, link: &link }, &hosts, mode);
        link.close();
        result?;

        match left_out.first().filter(|_| !mode.dry_run) {
            Some(name) => Err(Error::Cluster(format!(
                "not rebooted: {}, because {}",
                left_out.join(", "),
                machine_list::describe_missing(name)
            ))),
            None => Ok(()),
        }
    }

    fn reboot_all(
        &self,
        cluster: &Cluster<'_>,
        hosts: &BTreeMap<String, String>,
        mode: Mode,
    ) -> Result {
        let refused = |e| Error::Cluster(format!("nothing was changed, because {e}"));
        let strength = cluster.wait(CHECK_TIMEOUT, Strength::of).map_err(refused)?;
        let machines = hosts.iter().map(|(name, destination)| Ok(inspect(name, destination)?.1));
        let machines = machines.collect::<Result<Vec<Machine>>>()?;
        machines.iter().try_for_each(Machine::check).map_err(refused)?;
        let voters = cluster.link.runtime.block_on(removal::list_members(cluster.connect));
        let voters = voters.map_err(Error::Cluster)?.iter().filter(|one| !one.is_learner).count();

        let jobs = cluster.link.runtime.block_on(cluster.jobs()).map_err(Error::Cluster)?;
        let moves = if self.leave_volumes { Vec::new() } else { Move::all(&jobs, now_ms()) };
        let plan = Plan::new(machines, &moves, self.if_needed, (&strength, voters), mode.dry_run);

        mode.print(&plan);
        if mode.dry_run || plan.reboot.is_empty() {
            return Ok(());
        }
        mode.confirm()?;
        for (index, name) in plan.reboot.iter().enumerate() {
            let rebooted = cluster.reboot(name, &hosts[name], plan.to_avoid(index, &moves), self);
            rebooted.map_err(|e| plan.stopped(index, &e))?;
        }
        let jobs = JobClient::new(cluster.link.client.clone());
        let spread = spreading::spread(&jobs, strength.last_placement, self.wait);
        cluster.link.runtime.block_on(spread).map_err(|e| {
            Error::Cluster(format!(
                "all machines were rebooted, but their instances have not spread out again: {e}"
            ))
        })?;
        match mode.is_json {
            true => println!("{}", json!({ "rebooted": plan.reboot })),
            false => line!("Rebooted and healthy: {}.", plan.reboot.join(", ")),
        }
        Ok(())
    }
}
