//! `synod deploy --adopt`: takes the steps that [`synod_adoption::next`] decides.

pub(in crate::job) mod agent;
mod copies;
mod docker;
mod files;
mod images;
mod protocol;
mod unpacking;

pub(super) use docker::{PROJECT_LABEL, SERVICE_LABEL};

use super::{load, scope};
use crate::job::follow::Application;
use crate::job::{DeployArgs, ready};
use crate::{CliResult, host};
use copies::Copies;
use protocol::{Agent, Report, Request};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Child;
use std::time::{Duration, Instant};
use synod_adoption::{
    Cluster, Ending, Engine, Inventory, Observation, Progress, Step, Tier, UNCHANGED, Waivers,
    dormant, next, stop_order,
};
use synod_cli_base::input::Confirmation;
use synod_cli_base::note;
use synod_compose::Project;
use synod_formats::format_bytes;
use synod_jobs_records::releases::Intent;
use synod_jobs_records::{JobSnapshot, Scope, VolumeSwitch};
use synod_operations::cluster::Jobs;
use tokio::runtime::Runtime;

/// Starts `synod` as root on Docker's machine, with these arguments, and with pipes for stdin and stdout.
pub type Launcher<'a> = &'a dyn Fn(&str) -> CliResult<Child>;

/// Runs some work with a [`Launcher`] for an SSH destination, or for this computer if that is empty. The
/// second argument is the value of `--binaries`.
pub type WithRoot = fn(&str, Option<String>, &dyn Fn(Launcher<'_>) -> CliResult) -> CliResult;

/// An election must not end the command while the site is down.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const NODE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// One run of the command.
struct Adoption<'a> {
    runtime: &'a Runtime,
    deploy: &'a DeployArgs,
    application: Application<'a>,
    /// A client for the blocking work on volumes.
    volumes: Jobs<'a>,
    agent: Agent,
    file: &'a Path,
    outside_files: &'a BTreeSet<String>,
    project: Project,
    /// Docker at the last observation.
    engine: Engine,
    /// The calls that any observation has seen leave the project, by service.
    outside_calls: BTreeMap<String, SocketAddr>,
    inventory: Inventory,
    /// Whether the project has the volumes that its images declare.
    is_prepared: bool,
    /// The release, once it has been checked and its files are uploaded.
    intent: Option<Intent>,
    copies: Option<Copies>,
    /// The cause of the return to Docker.
    failure: Option<String>,
}

pub(in crate::job) fn run(
    runtime: &Runtime,
    file: &Path,
    deploy: &DeployArgs,
    destination: &str,
    with_root: WithRoot,
) -> CliResult {
    let DeployArgs { compose: args, connect, .. } = deploy;
    let (project, outside_files) = load::load(file, args)?;
    scope::enter(&project, file, args);
    super::check_findings(connect, &project)?;
    if deploy.detach {
        return Err("--adopt waits for the services' health, so it cannot take --detach".into());
    }
    if !args.dry_run && Confirmation::of(args.yes) == Confirmation::Unattended {
        return Err(format!("{UNCHANGED}: pass --yes to confirm without a terminal"));
    }

    let name = project.name.clone();
    let jobs = runtime.block_on(ready::connect(connect))?.scoped(Scope::Application(name.clone()));
    if runtime.block_on(jobs.is_confined()) {
        return Err(format!("{UNCHANGED}: only an administrator can copy data into volumes"));
    }

    let context = host::context(connect);
    with_root(destination, args.binaries.clone(), &|launch| {
        let adoption = Adoption {
            runtime,
            deploy,
            application: Application { connect, jobs: &jobs, name: &name },
            volumes: Jobs::connect(&context)?,
            agent: Agent::open(launch("job docker-agent")?, &name)?,
            file,
            outside_files: &outside_files,
            project: project.clone(),
            engine: Engine::default(),
            outside_calls: BTreeMap::new(),
            inventory: Inventory::default(),
            is_prepared: false,
            intent: None,
            copies: None,
            failure: None,
        };
        adoption.run()
    })
}

impl Adoption<'_> {
    fn view(&self) -> CliResult<JobSnapshot> {
        let began = Instant::now();
        loop {
            match self.volumes.view() {
                Err(_) if began.elapsed() < OUTAGE_MAX => std::thread::sleep(RETRY_DELAY),
                view => return view,
            }
        }
    }

    fn observe(&mut self) -> CliResult<Observation> {
        let Report { journal, engine } = self.agent.call(&Request::Inspect)?;
        self.outside_calls.extend(engine.outside_calls());
        // The host paths are there.
        self.project.local_machine.clone_from(&engine.machine);
        self.engine = engine;

        let view = self.view()?;
        let mounts = self.project.services.iter().flat_map(|service| &service.job.volumes);
        let targets = mounts.map(|mount| &mount.name).collect();
        Ok(Observation {
            journal,
            running: stop_order(&self.project, &self.engine.containers),
            dormant: dormant(&self.engine.containers),
            calls_outside: !self.outside_calls.is_empty(),
            cluster: Cluster::new(&view, &self.project.name, &targets),
        })
    }

    fn run(mut self) -> CliResult {
        let Application { connect, name, .. } = self.application;
        let mut progress = Progress::Begun;
        let mut seen = self.observe()?;
        loop {
            match next(&progress, &seen) {
                Step::End(ending) => {
                    let text = self.describe(ending, &seen)?;
                    connect
                        .print(serde_json::json!({ "application": name, "adopted": true }), text);
                    super::https::explain_adoption(&self.project);
                    return Ok(());
                }
                Step::Copy if self.deploy.compose.dry_run => return self.plan().map(drop),
                _ if self.deploy.compose.dry_run => {
                    note(&format!("an earlier adoption of {name} would be completed"));
                    return Ok(());
                }
                step => {
                    if let Step::Record(journal) = &step {
                        seen.journal = Some(journal.clone());
                    }

                    match self.take(step, &mut progress).and_then(|()| self.observe()) {
                        Ok(latest) => seen = latest,
                        Err(reason) if seen.is_starting() => {
                            note(&reason);
                            return self.describe(Ending::Unfinished, &seen).map(drop);
                        }
                        Err(reason) => return Err(reason),
                    }
                }
            }
        }
    }

    fn take(&mut self, step: Step, progress: &mut Progress) -> CliResult {
        let name = self.application.name;
        *progress = match step {
            Step::End(_) => return Ok(()),
            Step::Record(journal) => return self.agent.call(&Request::Record(journal)),
            Step::ResumeDocker => {
                note(&format!("starting {name} under Docker again"));
                return self.agent.call(&Request::Resume);
            }

            Step::Copy => self.copy()?,
            Step::StopDocker(tiers) => {
                let stopped = self.stop_docker(tiers);
                self.or_else(stopped, Progress::Failed)
            }
            Step::StopStrays(tiers) => {
                note(&format!(
                    "{name} has been adopted, and Docker runs it too. What it has written there since is not copied"
                ));
                self.confirm("Stop Docker's containers?")?;
                self.stop_docker(tiers)?
            }
            Step::CopyRest => {
                let staged = self.copy_rest();
                self.or_else(staged, Progress::Failed)
            }
            Step::Switch => {
                let switched = self.switch();
                self.or_else(switched, Progress::Failed)
            }
            Step::Release { starts_closed } => {
                let released = self.release(starts_closed);
                self.or_else(released, Progress::Unhealthy)
            }
            Step::StopCluster => self.stop_cluster()?,
        };
        Ok(())
    }

    /// Reports a step's failure at once, because the way back may fail too.
    fn or_else(&mut self, result: CliResult<Progress>, failed: Progress) -> Progress {
        result.unwrap_or_else(|reason| {
            note(&reason);
            self.failure = reason.lines().next().map(str::to_owned);
            failed
        })
    }

    fn confirm(&self, question: &str) -> CliResult {
        Confirmation::of(self.deploy.compose.yes).require(question, UNCHANGED)
    }

    fn read_inventory(&self) -> Inventory {
        let args = &self.deploy.compose;
        let waivers = Waivers {
            left_behind: &args.leave_behind,
            starts_empty: args.start_empty,
            lacks_image_volumes: !self.is_prepared,
        };
        Inventory::new(&self.project, &self.engine, waivers)
    }

    /// Gives the services their containers' host names, and their images instead of new builds or pulls.
    fn keep_identities(&mut self) {
        self.inventory = self.read_inventory();
        for (name, image) in &self.inventory.images {
            let users = self.engine.containers.iter().filter(|it| it.image.is_same(image));
            let paths = users.map(|user| &user.declared_volumes).min_by_key(|paths| paths.len());
            self.project.supplied_images.insert(name.clone(), paths.cloned().unwrap_or_default());
        }

        for service in &mut self.project.services {
            if let Some(hostname) = self.inventory.hostnames.get(&service.name) {
                service.keep_hostname(hostname);
            }
        }
    }

    /// Checks and prints the deployment's plan, and uploads its files.
    fn prepare(&mut self, starts_closed: bool) -> CliResult {
        let files = (self.file, self.outside_files);
        let prepared =
            super::prepare(self.application, &mut self.project, self.deploy, files, starts_closed);
        self.intent = self.runtime.block_on(prepared)?;
        self.is_prepared = true;
        Ok(())
    }

    /// Finds out what moves, and fails if data would be lost.
    fn take_inventory(&mut self) -> CliResult {
        self.inventory = self.read_inventory();
        match self.inventory.refusals.is_empty() {
            true => Ok(()),
            false => Err(format!("{UNCHANGED}:\n  {}", self.inventory.refusals.join("\n  "))),
        }
    }

    /// Copies the images, checks the deployment, and chooses the volumes' nodes.
    fn plan(&mut self) -> CliResult<(JobSnapshot, Vec<VolumeSwitch>)> {
        self.keep_identities();
        self.take_inventory()?;
        self.inventory.volumes.keys().for_each(|volume| self.project.expect_volume(volume));
        self.copy_images()?;

        // The images declare further volumes.
        self.prepare(true)?;
        self.take_inventory()?;

        let view = self.view()?;
        let switches = copies::plan(&view, &self.project, &self.inventory.volumes);
        let switches = switches.map_err(|reason| format!("{UNCHANGED}: {reason}"))?;
        for switch in &switches {
            for id in switch.copies() {
                let source = &self.inventory.volumes[&id.name].path;
                note(&format!("volume {} on {} gets Docker's {source}", id.name, switch.node));
            }
        }
        self.inventory.warnings.iter().for_each(|warning| note(&format!("warning: {warning}")));
        for (service, address) in &self.outside_calls {
            note(&format!(
                "{service} has a connection to {address}, through which it may take writes before all services are healthy. If one fails, Docker does not take over by itself"
            ));
        }
        Ok((view, switches))
    }

    fn copy_volumes(
        &mut self,
        view: JobSnapshot,
        switches: Vec<VolumeSwitch>,
    ) -> CliResult<Copies> {
        note(&format!("copying the volumes while {} runs", self.application.name));
        let mut copies = Copies::open(&self.volumes, view, switches, &self.inventory.volumes)?;
        copies.catch_up(&mut self.agent)?;
        note(&format!("copied {}", format_bytes(copies.bytes())));

        self.await_unpacking()?;
        Ok(copies)
    }

    fn copy(&mut self) -> CliResult<Progress> {
        let name = self.application.name;
        let (view, switches) = self.plan()?;

        self.start_unpacking(&view, &switches);
        let copies = self.copy_volumes(view, switches);
        self.end_unpacking();
        let mut copies = copies?;

        self.confirm(&format!("Stop {name} under Docker, copy the rest, and start it on Synod?"))?;
        copies.catch_up(&mut self.agent)?;

        let ids = copies.ids();
        self.copies = Some(copies);
        Ok(Progress::Copied(ids))
    }

    fn stop_docker(&mut self, tiers: Vec<Tier>) -> CliResult<Progress> {
        note(&format!("stopping {} under Docker", self.application.name));
        self.agent.call::<()>(&Request::Stop(tiers))?;
        Ok(Progress::DockerStopped)
    }

    fn copy_rest(&mut self) -> CliResult<Progress> {
        // A container that was recreated during the copy has another host name, and may have other volumes.
        let Inventory { volumes, hostnames, .. } = self.inventory.clone();
        self.take_inventory()?;
        if self.inventory.volumes != volumes || self.inventory.hostnames != hostnames {
            return Err("Docker's containers have been recreated during the copy".into());
        }

        let copies = self.copies.as_mut().ok_or("nothing has been copied")?;
        let bytes = copies.finish(&mut self.agent)?;
        note(&format!("copied the last {}", format_bytes(bytes)));
        Ok(Progress::Staged)
    }

    fn switch(&mut self) -> CliResult<Progress> {
        self.copies.take().ok_or("nothing has been copied")?.switch(&self.volumes)?;
        Ok(Progress::Switched)
    }

    fn release(&mut self, starts_closed: bool) -> CliResult<Progress> {
        if self.intent.is_none() {
            note("an earlier run has copied the volumes, so this one only starts the services");
            self.keep_identities();
            self.inventory.volumes.keys().for_each(|volume| self.project.expect_volume(volume));
            self.prepare(starts_closed)?;
        }

        let intent = self.intent.take().ok_or("there is no release to submit")?;
        self.runtime.block_on(async {
            tokio::select! {
                released = super::release(self.application, &self.project, intent, false) => released,
                node = self.await_lost_node() => Err(format!("{node} is down, and has a volume")),
            }
        })?;
        Ok(Progress::Healthy)
    }

    async fn await_lost_node(&self) -> String {
        let Application { jobs, name, .. } = self.application;
        loop {
            tokio::time::sleep(NODE_POLL_INTERVAL).await;

            let Ok(view) = jobs.view().await else { continue };
            if let Some(node) = Cluster::new(&view, name, &BTreeSet::new()).lost_node {
                return node;
            }
        }
    }

    fn stop_cluster(&mut self) -> CliResult<Progress> {
        let application = self.application;
        note(&format!("stopping {} on Synod", application.name));
        self.runtime.block_on(async {
            let plan = application.submit(Intent::Stop(None), false).await?;
            application.follow(&plan, false).await
        })?;
        Ok(Progress::ClusterStopped)
    }

    fn describe(&self, ending: Ending, seen: &Observation) -> CliResult<String> {
        ending.describe(
            self.application.name,
            seen,
            &self.engine.containers,
            self.failure.as_deref(),
        )
    }
}
