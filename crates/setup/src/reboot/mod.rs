//! `synod machine reboot`: restarts machines one at a time.

mod plan;

use crate::apply::{Attempt, node_is_ready, wait_within};
use crate::command::{Consent, Mode};
use crate::error::{Error, Result};
use crate::ssh::Host;
use crate::system::io_error;
use crate::{context, removal, replicas, upgrade};
use clap::Args;
use plan::{Machine, Plan, Strength};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;
use synod_cli::client::ConnectArgs;
use synod_client::{Client, LockOptions, Session, SessionOptions, Wait};
use synod_jobs::{JobClient, JobSnapshot};
use synod_supervisor::access::{self, access};
use synod_supervisor::{line, note};
use tokio::runtime::Runtime;

/// The cluster's lock. It outlasts a killed command until that command's machine is seen to be down.
const LOCK: &str = "synod-machine-reboot";
const LOCK_TTL: Duration = Duration::from_secs(90);
/// How long the checks before the first reboot wait for a passing problem to end.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// Debian and Ubuntu create this file when an update needs a reboot.
const STATE_SCRIPT: &str = "sh -c 'cat /proc/sys/kernel/random/boot_id; \
                            test -e /run/reboot-required && echo needed; systemctl is-system-running; true'";

#[derive(Args)]
pub struct RebootArgs {
    /// The machines (see `synod machine list`) [default: all that the current context has set up]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Reboot only those whose updates ask for it, with the file /run/reboot-required
    #[arg(long)]
    if_needed: bool,
    /// Time that a machine and its instances have to return
    #[arg(long, default_value = "15m", value_name = "DURATION", value_parser = humantime::parse_duration)]
    wait: Duration,
    #[command(flatten)]
    consent: Consent,
}

/// Logs in to a machine, and makes the checks of an upgrade.
fn inspect(destination: &str) -> Result<(Host, Machine)> {
    let host = Host::connect(destination)?;
    let state = host.as_root(STATE_SCRIPT, "read its state", "")?;
    let has = |word: &str| state.lines().any(|line| line == word);
    if has("stopping") {
        return Err(host.error("it is shutting down".into()));
    }
    let report = upgrade::report(&host)?;
    let boot = state.lines().find(|line| line.len() == 36).unwrap_or_default().to_owned();
    let upgrade::Report { name, member, leader, problems, .. } = report;
    Ok((host, Machine { name, member, leader, problems, boot, is_needed: has("needed") }))
}

/// The connection to the cluster. Its runtime renews the lock while this thread waits for `ssh`.
struct Cluster<'a> {
    connect: &'a ConnectArgs,
    runtime: Runtime,
    client: Client,
}

impl Cluster<'_> {
    fn open(connect: &ConnectArgs) -> Result<Cluster<'_>> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(io_error("start", "a runtime"))?;
        let client = runtime.block_on(access::connect(&connect.endpoints));
        Ok(Cluster { connect, client: client.map_err(Error::Cluster)?, runtime })
    }

    fn lock(&self) -> Result<(Session, synod_client::Lock)> {
        let lock = async {
            let options =
                SessionOptions { ttl: LOCK_TTL, ..SessionOptions::named("machine reboot") };
            let session = self.client.open_session(options).await?;
            let options = LockOptions { wait: Wait::Never, ..LockOptions::default() };
            session.lock_with(LOCK, options).await.map(|lock| (session, lock))
        };
        self.runtime.block_on(lock).map_err(|e| match e {
            synod_client::Error::Held(_) => Error::Cluster(format!(
                "nothing was changed, because another `synod machine reboot` is running, or was killed in the last {} s",
                LOCK_TTL.as_secs()
            )),
            e => Error::Cluster(e.to_string()),
        })
    }

    async fn jobs(&self) -> Attempt<JobSnapshot> {
        JobClient::new(self.client.clone()).view().await.map_err(|e| e.to_string())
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
        self.runtime.block_on(wait_within(timeout, async || Ok(attempt().await)))
    }

    /// Reboots a machine, and returns when the cluster is as strong as it was before.
    fn reboot(&self, destination: &str, session: &Session, timeout: Duration) -> Result {
        let (host, before) = inspect(destination)?;
        let name = &before.name;
        before.check()?;
        if before.member {
            let copies = replicas::await_copies(&self.client, Some(name));
            self.runtime.block_on(copies).map_err(Error::Cluster)?;
        }
        let strength = self.wait(timeout, Strength::of)?;
        if !session.is_safe() {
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
        let (_, after) = inspect(destination)?;
        if after.boot == before.boot {
            return Err(host.error("its worker has restarted, but the machine has not".into()));
        }
        after.check()
    }
}

impl RebootArgs {
    pub fn run(self, connect: &ConnectArgs) -> Result {
        let (mode, hosts) = (self.consent.mode(connect.is_json()), context::selected_hosts()?);
        if hosts.is_empty() {
            let reason =
                "this context has set up no machine: reboot them by hand (docs/operate/reboot.md)";
            return Err(Error::BadArgument(reason.into()));
        }
        if let Some(name) = self.names.iter().find(|name| !hosts.contains_key(*name)) {
            let known = Vec::from_iter(hosts.into_keys()).join(", ");
            return Err(Error::BadArgument(format!(
                "this context has set up {known}, but no {name:?}"
            )));
        }
        let cluster = Cluster::open(connect)?;
        let held = (!mode.dry_run).then(|| cluster.lock()).transpose()?;
        let session = held.as_ref().map(|(session, _)| session);
        let result = self.reboot_all(&cluster, &hosts, session, mode);
        if let Some((session, lock)) = held {
            // Otherwise the lock expires.
            cluster.runtime.block_on(async {
                let _ = tokio::time::timeout(CHECK_TIMEOUT, session.close()).await;
                drop(lock);
            });
        }
        cluster.runtime.shutdown_background();
        result
    }

    fn reboot_all(
        &self,
        cluster: &Cluster<'_>,
        hosts: &BTreeMap<String, String>,
        session: Option<&Session>,
        mode: Mode,
    ) -> Result {
        let refused = |e| Error::Cluster(format!("nothing was changed, because {e}"));
        let strength = cluster.wait(CHECK_TIMEOUT, Strength::of).map_err(refused)?;
        let named =
            hosts.iter().filter(|(name, _)| self.names.is_empty() || self.names.contains(name));
        let machines = named.map(|(_, destination)| Ok(inspect(destination)?.1));
        let machines = machines.collect::<Result<Vec<Machine>>>()?;
        machines.iter().try_for_each(Machine::check).map_err(refused)?;
        let voters = cluster.runtime.block_on(removal::list_members(cluster.connect));
        let voters = voters.map_err(Error::Cluster)?.iter().filter(|one| !one.is_learner).count();
        let plan = Plan::new(machines, self.if_needed, (&strength, voters), mode.dry_run);
        mode.print(&plan);
        let Some(session) = session.filter(|_| !plan.reboot.is_empty()) else { return Ok(()) };
        mode.confirm()?;
        for (index, name) in plan.reboot.iter().enumerate() {
            let unknown = || Error::Cluster(format!("this context knows {name} by another name"));
            let rebooted = cluster.reboot(hosts.get(name).ok_or_else(unknown)?, session, self.wait);
            rebooted.map_err(|e| plan.stopped(index, &e))?;
        }
        match mode.is_json {
            true => println!("{}", json!({ "rebooted": plan.reboot })),
            false => line!("Rebooted and healthy: {}.", plan.reboot.join(", ")),
        }
        Ok(())
    }
}
