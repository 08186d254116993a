//! `synod backup run-operation`: the process in which a node carries out a stored operation.
//!
//! It has root's rights and the node's target. A record's options never name a target or a file, and a
//! team's operation is confined here to the application that the job API has checked.

use crate::cluster::Jobs;
use crate::copies::CopiesArgs;
use crate::recover::RecoverArgs;
use crate::recover::volume::{RecoverNodeArgs, RestoreArgs};
use crate::{CliResult, LocationArgs, create, recover};
use clap::Args;
use rustix::process::{Signal, getpid, kill_process};
use serde::de::DeserializeOwned;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use synod_cli::client::{ConnectArgs, OutputFormat};
use synod_cli::job::VolumeMove;
use synod_client::since_boot_ms;
use synod_jobs::model::volumes::operations::{ERROR_MARK, Kind, Operation};
use synod_jobs::{JobSnapshot, now_ms};
use synod_supervisor::terminal;

/// The backups that a team may make in a day. Retention keeps all that are younger.
const DAILY_BACKUPS_MAX: usize = 24;
const DAY_MS: u64 = 86_400_000;
/// A timer would not count the time for which the machine is suspended.
const DEADLINE_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args)]
pub(super) struct RunArgs {
    #[command(flatten)]
    location: LocationArgs,
    /// ID of the cluster's backups
    #[arg(long, value_name = "ID")]
    cluster: String,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// Returns the applications that own or mount a volume, which is `NAME` or `NAME/NUMBER`.
fn owners<'a>(view: &'a JobSnapshot, volume: &str) -> Vec<&'a str> {
    let name = volume.split('/').next().unwrap_or_default();
    let records = view.volumes.iter().filter(|(key, _)| key.0 == name);
    let jobs = view.jobs.values().map(|stored| &stored.record.job);
    let users = jobs.filter(|job| job.volumes.iter().any(|mount| mount.name == name));
    let recorded = records.map(|(_, stored)| stored.record.application_name());
    recorded.chain(users.map(|job| job.application_name())).collect()
}

pub(super) fn owner_of<'a>(view: &'a JobSnapshot, volume: &str) -> Option<&'a str> {
    owners(view, volume).first().copied()
}

/// Fails if the user is confined to the application `team`, and the volume is not that one's alone.
pub(super) fn check_owner(view: &JobSnapshot, volume: &str, team: Option<&str>) -> CliResult {
    let owners = owners(view, volume);
    match team {
        Some(team) if owners.is_empty() || owners.iter().any(|owner| *owner != team) => {
            Err(format!("application {team} has no volume {volume:?} of its own"))
        }
        _ => Ok(()),
    }
}

/// Returns the revision from which a team may read backups. Earlier ones may be those of a team that had
/// the application's name before its jobs were deleted.
pub(super) fn first_revision(view: &JobSnapshot, team: Option<&str>) -> i64 {
    let Some(team) = team else { return 0 };
    let own = view.jobs.values().filter(|stored| stored.record.job.application_name() == team);
    own.map(|stored| stored.created).min().unwrap_or(i64::MAX)
}

fn options<T: DeserializeOwned>(operation: &Operation) -> CliResult<T> {
    serde_json::from_value(operation.request.options.clone()).map_err(|e| {
        format!("nothing was changed: this node's release does not accept the options: {e}")
    })
}

fn read_deadline() -> Option<u64> {
    synod_cli_base::input::read_line().ok()?.trim().parse().ok()
}

/// Interrupts this process when stdin ends. Kills it at the last deadline that stdin has given, because
/// another member may then begin the operation again.
fn obey_node() -> CliResult {
    static DEADLINE_MS: AtomicU64 = AtomicU64::new(0);
    let first = read_deadline().filter(|deadline| since_boot_ms() < *deadline);
    DEADLINE_MS.store(first.ok_or("the node has no claim to the operation")?, Ordering::Relaxed);
    std::thread::spawn(|| {
        while let Some(deadline) = read_deadline() {
            DEADLINE_MS.store(deadline, Ordering::Relaxed);
        }
        let _ = kill_process(getpid(), Signal::TERM);
    });
    std::thread::spawn(|| {
        while since_boot_ms() < DEADLINE_MS.load(Ordering::Relaxed) {
            std::thread::sleep(DEADLINE_POLL_INTERVAL);
        }
        let _ = kill_process(getpid(), Signal::KILL);
    });
    Ok(())
}

impl RunArgs {
    pub fn run(self) -> CliResult {
        if let Err(error) = self.read_and_run() {
            eprintln!("{ERROR_MARK}{}", serde_json::json!(error));
            terminal::exit(1);
        }
        Ok(())
    }

    fn read_and_run(mut self) -> CliResult {
        let mut line = String::new();
        io::stdin().read_line(&mut line).map_err(|e| e.to_string())?;
        let operation: Operation = serde_json::from_str(&line).map_err(|e| e.to_string())?;
        obey_node()?;
        // The watching command adds its own flags to the advice.
        synod_cli_base::scope::update(|scope| *scope = Default::default());
        self.location.own_cluster = Some(self.cluster.clone());
        if operation.request.json {
            self.connect.output = OutputFormat::Json;
        }
        self.carry_out(&operation)
    }

    fn carry_out(self, operation: &Operation) -> CliResult {
        let RunArgs { location, cluster, connect } = self;
        let (kind, application) =
            (operation.request.kind, operation.request.application.as_deref());
        let team =
            application.filter(|_| operation.is_confined && operation.request.is_for_teams());
        if operation.is_confined && team.is_none() {
            return Err("this operation cannot be confined to an application".into());
        }
        let is_repeated = operation.status.attempts > 1;
        match kind {
            Kind::BackupCreate => {
                team.map_or(Ok(()), |team| check_rate(&location, &cluster, team))?;
                create::run(location.locate()?, None, application, &connect)
            }
            Kind::BackupRecover => {
                let mut args: RecoverArgs = options(operation)?;
                args.location = location;
                let user = operation.user.as_deref().unwrap_or_default();
                recover::run(&args, &connect, team.map(|application| (application, user)))
            }
            Kind::VolumeBackups => {
                let mut args: CopiesArgs = options(operation)?;
                args.location = location;
                args.run(&connect, team)
            }
            Kind::VolumeRestore => {
                let mut args: RestoreArgs = options(operation)?;
                args.location = location;
                args.run_stored(&connect, team, is_repeated)
            }
            Kind::VolumeRecover => {
                let mut args: RecoverNodeArgs = options(operation)?;
                args.location = location;
                args.run(&connect)
            }
            Kind::Unknown => Err("this release cannot read the operation".into()),
            Kind::VolumeMove => {
                let (one, jobs) = (options::<VolumeMove>(operation)?, Jobs::connect(&connect)?);
                jobs.runtime.block_on(one.run_here(&connect, &jobs.client, is_repeated))
            }
        }
    }
}

fn check_rate(location: &LocationArgs, cluster: &str, application: &str) -> CliResult {
    let (backups, _) = location.open()?.for_volumes().manifests().map_err(|e| e.to_string())?;
    let own = backups
        .iter()
        .filter(|it| it.cluster_id() == cluster && it.application() == Some(application));
    match own.filter(|it| now_ms().abs_diff(it.created_ms()) < DAY_MS).count() < DAILY_BACKUPS_MAX {
        true => Ok(()),
        false => Err(format!(
            "application {application} has had {DAILY_BACKUPS_MAX} backups within a day: wait, or ask an administrator"
        )),
    }
}
