//! The parts of a restore that run on the first machine.

use super::bucket::as_of_option;
use super::{Part, Progress, RecoveryFile, Restore, Stage, mismatch, plan, survey};
use crate::apply::{Attempt, root_access, wait_for, wait_within, write_secret};
use crate::command::read_line;
use crate::error::{Error, Result};
use crate::layout::{BACKUP_KEY_FILE, BINARY, CLUSTER_FILE, Machine, NODE_DIR, NODE_USER};
use crate::system::{self, io_error};
use crate::{inspect, spreading};
use serde::{Deserialize, Serialize};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::Duration;
use synod_cli_base::note;
use synod_client::Client;
use synod_formats::{DAY_MS, format_timestamp_ms, parse_timestamp};
use synod_jobs_client::JobClient;
use synod_jobs_records::releases::ReleaseStandings;
use synod_jobs_records::volumes::replicas::database_with;
use synod_jobs_records::{JobSnapshot, volume_label};
use synod_join::machine;
use synod_join::messages::PEER_PORT;
use synod_kv_coordination::JOINS;

/// The stored progress, with the recovery file while the node is restored. Only root can read it.
const RECORD_FILE: &str = "/etc/synod/restore.json";
/// How long the services have to become healthy, once their volumes are loaded.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(360);
/// How long before the backup an attack may have begun.
const REPAIR_REACH_MS: u64 = 7 * DAY_MS;

#[derive(Serialize, Deserialize)]
struct Stored {
    file: Option<RecoveryFile>,
    progress: Progress,
}

pub struct Record {
    file: RecoveryFile,
    progress: Progress,
}

/// Returns how far this machine has come with a restore.
pub fn stage() -> Result<Option<Stage>> {
    Ok(Record::read()?.map(|record| record.progress.stage))
}

/// Returns the object store's port in the cluster that this machine founds or restores.
pub fn s3_port() -> Result<u16> {
    let file = Record::read()?.and_then(|record| record.file);
    Ok(file.map_or(crate::layout::S3_PORT, |file| file.s3_port()))
}

async fn connect(machine: &Machine) -> Result<JobClient> {
    let client = Client::connect_as(&[machine.endpoint()], &root_access()?).await;
    client.map(JobClient::new).map_err(|e| Error::Cluster(e.to_string()))
}

async fn view(jobs: &JobClient) -> Attempt<JobSnapshot> {
    jobs.view().await.map(JobSnapshot::without_trials).map_err(|e| e.to_string())
}

async fn settled_view(jobs: &JobClient) -> Result<JobSnapshot> {
    wait_for(async || {
        Ok(view(jobs).await.and_then(|view| plan::check_machines(&view).map(|()| view)))
    })
    .await
}

impl Record {
    fn read() -> Result<Option<Stored>> {
        let parsed = system::read(RECORD_FILE)?.map(|text| serde_json::from_str(&text)).transpose();
        parsed.map_err(|_| Error::System(format!("{RECORD_FILE} is damaged")))
    }

    pub fn open() -> Result<Record> {
        let record = Record::read()?
            .and_then(|one| Some(Record { file: one.file?, progress: one.progress }));
        record.ok_or_else(|| Error::System(format!("{RECORD_FILE} is missing")))
    }

    fn reach(&mut self, stage: Stage) -> Result {
        self.progress.stage = stage.max(self.progress.stage);
        let file = (self.progress.stage < Stage::Founded).then(|| self.file.clone());
        let stored = Stored { file, progress: self.progress.clone() };
        system::write(RECORD_FILE, serde_json::json!(stored).to_string().as_bytes(), 0o600, None)
    }

    /// Returns the restore that this machine has begun, or a new one if it has no data.
    fn resume(restore: Restore) -> Result<Record> {
        let Restore { file, backup, .. } = &restore;
        let is_claimed = inspect::claim()?.is_some();
        let progress = match Record::read()?.filter(|_| is_claimed) {
            Some(_) if system::read(CLUSTER_FILE)?.as_ref() != Some(&file.cluster_file) => {
                return Err(Error::AlreadySetUp("has another cluster file than the recovery file. To restore anew, start over there (docs/guides/machines.md#uninstall)".into()));
            }
            Some(begun) if backup.as_ref().is_none_or(|id| *id == begun.progress.backup.id) => {
                begun.progress
            }
            // Another backup may replace one that has turned out to be damaged.
            Some(begun) if inspect::has_entries(NODE_DIR, &[])? => {
                let id = begun.progress.backup.id;
                return Err(Error::AlreadySetUp(format!(
                    "has the data of backup {id}: a restore needs empty machines"
                )));
            }
            None if is_claimed => {
                return Err(Error::AlreadySetUp(
                    "is part of a cluster: a restore needs empty machines".into(),
                ));
            }
            _ => survey::begin(&restore)?,
        };
        if progress.is_rehearsal != restore.is_rehearsal {
            let reason = match progress.is_rehearsal {
                true => {
                    "has a rehearsal, which needs --rehearse. A real restore needs empty machines"
                }
                false => "has a real restore. A rehearsal needs empty machines",
            };
            return Err(Error::AlreadySetUp(reason.into()));
        }

        // The bucket may be attacked between two runs.
        let as_of_ms = restore.as_of_ms.or(progress.as_of_ms);
        Ok(Record { file: restore.file, progress: Progress { as_of_ms, ..progress } })
    }

    /// Runs a command of `synod` that reads the backup, and passes its progress on.
    fn read_backup(&self, user: &str, args: &[&str]) -> Result {
        let id = self.progress.backup.id.as_str();
        let as_of = as_of_option(self.progress.as_of_ms);
        let mut args = args.to_vec();
        args.extend(["--backup", id]);
        args.extend(as_of.as_deref());

        if self.run_on_bucket(user, &args)? {
            return Ok(());
        }
        Err(Error::System(format!("cannot restore from backup {id}")))
    }

    /// Puts back the files of an attacked bucket, whose locks would expire, and which new backups reuse.
    fn repair_bucket(&mut self) -> Result {
        let is_due = !self.progress.is_rehearsal && self.progress.stage < Stage::Finished;
        let Some(time_ms) = self.progress.as_of_ms.filter(|_| is_due) else { return Ok(()) };

        note("repair the bucket");
        let created_ms = parse_timestamp(&self.progress.backup.created).unwrap_or(time_ms);
        let since = format_timestamp_ms(created_ms.saturating_sub(REPAIR_REACH_MS));
        if self.run_on_bucket("root", &["backup", "repair", "--since", &since])? {
            return Ok(());
        }
        self.add_gap("the bucket's repair has failed: run `synod backup repair`, and then `synod backup check`".into())
    }

    /// Returns whether the command has succeeded.
    fn run_on_bucket(&self, user: &str, args: &[&str]) -> Result<bool> {
        let backups = &self.file.backups;
        let mut command = Command::new("setpriv");
        // The command must not outlive this process, whose lock keeps the next run from doing the same.
        command
            .args(["--reuid", user, "--regid", user, "--clear-groups", "--pdeathsig=KILL", BINARY])
            .args(args);
        command.args(["--from", &backups.target, "--key-file", BACKUP_KEY_FILE]);
        command
            .current_dir("/")
            .env_clear()
            .envs(backups.environment())
            .env("SYNOD_CONTEXT", "local");
        let child =
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
        let mut child = child.map_err(io_error("run", "setpriv"))?;
        // It goes on if the user's connection breaks, and so nobody reads these lines.
        for line in child
            .stderr
            .take()
            .into_iter()
            .flat_map(|pipe| BufReader::new(pipe).lines().map_while(|line| line.ok()))
        {
            note(&format!("  {}", line.trim_start_matches("synod: ")));
        }
        let status = child.wait().map_err(io_error("wait for", BINARY))?;
        Ok(status.success())
    }

    /// Gives the node its cluster file, and the backup's keys and objects.
    pub fn restore_node(&self, machine: &Machine) -> Result {
        write_secret(CLUSTER_FILE, &self.file.cluster_file)?;
        write_secret(BACKUP_KEY_FILE, &self.file.backups.key)?;
        // A restore writes this file last.
        if system::exists(&format!("{NODE_DIR}/member.json"))? {
            return Ok(());
        }
        system::run("install", &["-d", "-m", "700", "-o", NODE_USER, "-g", NODE_USER, NODE_DIR])?;
        let name = &machine.name;
        let peer = SocketAddr::new(machine.address, PEER_PORT);
        let members = format!("{name}=https://{peer}");
        let mut args = vec![
            "backup",
            "restore",
            "--no-advice",
            "--data-dir",
            NODE_DIR,
            "--name",
            name,
            "--initial-cluster",
            &members,
        ];
        args.push(if self.progress.is_rehearsal { "--rehearse" } else { "--take-over" });
        self.read_backup(NODE_USER, &args)
    }

    /// Revokes the machines in the backup, which frees their names. No new one has joined yet.
    pub async fn forget_machines(&mut self, own: &Machine) -> Result {
        let jobs = connect(own).await?;
        let access = root_access()?;
        let prefix = format!("{JOINS}worker/");
        let forget = async || -> Attempt<()> {
            let (_, workers) = jobs.client().read_all(&prefix).await.map_err(|e| e.to_string())?;
            for key in workers.keys() {
                machine::revoke(
                    &access,
                    &[own.endpoint()],
                    &String::from_utf8_lossy(&key[prefix.len()..]),
                )
                .await?;
            }
            for name in view(&jobs).await?.nodes.keys() {
                jobs.forget_node(name).await.map_err(|e| e.to_string())?;
            }
            Ok(())
        };
        wait_for(async || Ok(forget().await)).await?;
        if self.progress.is_rehearsal {
            self.stop_unrehearsed(&jobs).await?;
        }
        self.reach(Stage::Founded)
    }

    /// Stops the jobs that a rehearsal must not run. No worker has started yet.
    async fn stop_unrehearsed(&mut self, jobs: &JobClient) -> Result {
        // A schedule may submit a run until it is stopped.
        loop {
            let view = wait_for(async || Ok(view(jobs).await)).await?;
            let unwanted = plan::unrehearsed(&view);
            if unwanted.is_empty() {
                return Ok(());
            }
            for job in unwanted {
                if job.is_service {
                    let name = &job.name;
                    self.add_gap(format!(
                        "service {name} is stopped, because a rehearsal cannot confine it"
                    ))?;
                }
                wait_for(async || Ok(jobs.stop(&job.name).await.map_err(|e| e.to_string())))
                    .await?;
            }
        }
    }

    fn add_gap(&mut self, gap: String) -> Result {
        if !self.progress.gaps.contains(&gap) {
            self.progress.gaps.push(gap);
        }
        self.reach(self.progress.stage)
    }

    async fn load_volumes(&mut self, jobs: &JobClient) -> Result {
        let view = settled_view(jobs).await?;
        for key in
            plan::lost_volumes(&view).into_iter().filter(|key| plan::starts_empty(&view, key))
        {
            note(&format!(
                "volume {} starts empty, because backups leave it out",
                volume_label(key)
            ));
            // A machine with the old one's name keeps trying to start the service, which holds the volume meanwhile.
            let forget = || jobs.remove_volume(key, view.volumes[key].created, true);
            wait_for(async || Ok(forget().await.map_err(|e| e.to_string()))).await?;
        }
        let view = settled_view(jobs).await?;
        if !view.jobs_with(view.volumes.keys()).is_empty() {
            let recover = || self.read_backup("root", &["backup", "recover", "--volumes", "--yes"]);

            // It fails once for a superseded archive, which the end of the restore judges.
            match recover() {
                Err(_) if !self.progress.superseded.is_empty() => recover()?,
                result => result?,
            }
        }
        // Those of stopped services remain. A dump or a replicated database would need its service to run.
        let files = view.volumes.keys().filter(|key| self.progress.backup.has_files(key));
        for key in files.filter(|key| database_with(&view.jobs, &key.0).is_none()) {
            if plan::lost_volumes(&settled_view(jobs).await?).contains(&key) {
                let args = ["volume", "restore", &volume_label(key), "--kind=files", "--replace"];
                self.read_backup("root", &args).unwrap_or_else(|e| note(&e.to_string()));
            }
        }
        let view = settled_view(jobs).await?;
        match Vec::from_iter(plan::lost_volumes(&view).into_iter().map(volume_label)) {
            lost if lost.is_empty() => self.reach(Stage::Loaded),
            lost if self.progress.is_rehearsal && plan::are_all_lost_volumes_unconfined(&view) => {
                self.add_gap(format!("these volumes were not loaded: {}", lost.join(", ")))?;
                self.reach(Stage::Loaded)
            }
            lost => Err(Error::Cluster(format!(
                "these volumes have no data: {}. Start their services, or give them up, as in {}",
                lost.join(", "),
                synod_advice::volume_forget(&lost[0])
            ))),
        }
    }

    async fn check(&self, jobs: &JobClient, accepts_mismatch: bool) -> Result {
        note("wait for the services");
        let healthy = wait_within(HEALTH_TIMEOUT, async || {
            Ok(view(jobs).await.and_then(|view| plan::check_services(&view)))
        });
        let healthy = healthy.await;
        if !accepts_mismatch && self.progress.stage < Stage::Finished {
            // A rehearsal's original goes on releasing.
            let none = ReleaseStandings::default();
            let outdated = if self.progress.is_rehearsal { &none } else { &self.progress.outdated };

            let now = wait_for(async || Ok(view(jobs).await)).await?;
            let current = ReleaseStandings::of(&now);
            mismatch::check_archives(&now, &self.progress.superseded)
                .and_then(|()| mismatch::check(&now, &current, outdated, &self.progress.stale))
                .map_err(Error::Cluster)?;
        }

        healthy.map_err(|e| {
            let hint = self
                .progress
                .is_rehearsal
                .then_some(". In a rehearsal, nothing outside is reachable");
            Error::Cluster(format!(
                "the data is back, but {e}: see `synod explain`{}",
                hint.unwrap_or_default()
            ))
        })?;
        if self.progress.stage < Stage::Finished {
            // Services have started while the cluster had only its first machine.
            let spread = spreading::spread(jobs, 0, HEALTH_TIMEOUT).await;
            spread.unwrap_or_else(|e| {
                note(&format!("warning: the instances have not spread out: {e}"))
            });
        }
        Ok(())
    }
}

/// Does the part that standard input describes, and prints the progress as JSON.
pub fn run_part() -> Result {
    let _lock = system::take_machine()?;
    let request = serde_json::from_str::<(Part, Restore)>(&read_line()?);
    let (part, restore) =
        request.map_err(|_| Error::BadArgument("invalid part of a restore".into()))?;
    let accepts_mismatch = restore.accepts_mismatch;
    let mut record = Record::resume(restore)?;
    system::block_on(async {
        match (part, record.progress.stage, inspect::claim()?) {
            (Part::Plan, ..) | (Part::Load, Stage::Loaded | Stage::Finished, _) => Ok(()),
            (Part::Begin, ..) => record.reach(Stage::Begun),
            (Part::Load, Stage::Founded, Some(own)) => {
                record.load_volumes(&connect(&own).await?).await
            }
            (Part::Finish, Stage::Loaded | Stage::Finished, _) => record.reach(Stage::Finished),
            (Part::Check, Stage::Loaded | Stage::Finished, Some(own)) => {
                record.repair_bucket()?;
                record.check(&connect(&own).await?, accepts_mismatch).await
            }
            _ => Err(Error::System("the restore's earlier parts are missing".into())),
        }
    })??;
    println!("{}", serde_json::json!(record.progress));
    Ok(())
}
