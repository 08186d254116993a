//! `synod machine recover`: continues a cluster from its last survivor.

mod plan;
mod survivor;

use crate::command::{Consent, Mode};
use crate::error::{Error, Result};
use crate::report::{PlannedStep, write_steps};
use crate::ssh::Host;
use crate::{context, inspect, removal};
use clap::Args;
use plan::Observation;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;
use synod_cli_base::CliResult;
use synod_cli_base::access::access;
use synod_cli_base::connect::ConnectArgs;
use synod_join::machine;
use synod_join::messages::Roster;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How long a member has to answer. It covers an election.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args)]
pub struct RecoverArgs {
    /// The machine that has survived [default: this one]
    #[arg(value_name = "NAME|USER@HOST")]
    survivor: Option<String>,
    #[command(flatten)]
    consent: Consent,
}

#[derive(Serialize, Deserialize)]
struct Report {
    survivor: String,
    lost: Vec<String>,
    dry_run: bool,
    steps: Vec<PlannedStep>,
    warnings: Vec<String>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.lost.is_empty() {
            true => write!(f, "{} is the only member:", self.survivor)?,
            false => {
                write!(f, "{} will continue without {}:", self.survivor, self.lost.join(", "))?
            }
        }
        write_steps(f, &self.steps, &self.warnings)
    }
}

#[derive(Serialize, Deserialize)]
struct Outcome {
    survivor: String,
    removed: Vec<String>,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "The cluster runs with {} as its only voter. Run `synod machine add USER@HOST` for two more machines, and then `synod explain`.",
            self.survivor
        )
    }
}

/// Asks one node about its cluster, and tries the other members. This needs no quorum.
pub async fn observe(connect: &ConnectArgs) -> CliResult<Observation> {
    let Roster { name, others } = machine::roster(access(), &connect.endpoints).await?;
    let mut probes = JoinSet::new();
    for (name, url) in others.iter().cloned() {
        probes.spawn(synod_task::boxed(async move {
            let answer = timeout(PROBE_TIMEOUT, access().get(&url?, "/version")).await;
            matches!(answer, Ok(Ok(_))).then_some(name)
        }));
    }
    Ok(Observation {
        name,
        has_quorum: matches!(
            timeout(PROBE_TIMEOUT, removal::list_members(connect)).await,
            Ok(Ok(_))
        ),
        others: others.into_iter().map(|(name, _)| name).collect(),
        answering: probes.join_all().await.into_iter().flatten().collect(),
    })
}

impl RecoverArgs {
    pub fn run(self, connect: &ConnectArgs) -> Result {
        let mode = self.consent.mode(connect.is_json());
        let Some(name) = &self.survivor else { return survivor::run(connect, mode) };
        // Without a quorum, there is only this computer's copy of the list.
        match context::selected_hosts()?.get(name) {
            Some(destination) => run_at(destination, connect, mode),
            None if inspect::record()?.is_some_and(|own| own.name == *name) => {
                survivor::run(connect, mode)
            }
            None => run_at(name, connect, mode),
        }
    }
}

/// Runs the survivor's installed program, because its node does the work.
fn run_at(destination: &str, connect: &ConnectArgs, mode: Mode) -> Result {
    let host = Host::connect(destination)?;
    let report: Report = host.synod("machine recover --dry-run", "")?;
    // A machine that is cut off believes that it is the last, but this computer may reach the others.
    let seen = removal::ask(connect, observe(connect)).ok();
    let mut alive = seen.iter().flat_map(|seen| seen.answering.iter().chain([&seen.name]));
    if let Some(name) = alive.find(|name| report.lost.contains(name)) {
        return Err(Error::Cluster(format!(
            "nothing was changed, because {name} is running, and only {} cannot reach it. `synod doctor --ssh` checks the paths",
            report.survivor
        )));
    }
    let report = Report { dry_run: mode.dry_run, ..report };
    mode.print(&report);
    if mode.dry_run {
        return Ok(());
    }
    mode.confirm()?;
    let outcome: Outcome = host.synod("machine recover --yes", "")?;
    // The cluster is asked, because the survivor may have finished an earlier run by itself.
    if seen.as_ref().is_some_and(|seen| seen.name == outcome.survivor) {
        for name in context::selected_hosts()?.into_keys() {
            if !removal::census(connect, &name)?.1 {
                context::change_inventory(|inventory| inventory.forget(&name))?;
            }
        }
    }
    mode.print(&outcome);
    Ok(())
}
