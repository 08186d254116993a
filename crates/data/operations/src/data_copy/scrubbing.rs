//! Turns one service's data into scrubbed files that fit the target.
//!
//! A database passes two temporary servers. The *raw* one has the source's spec and a copy of its files, and is
//! scrubbed. The *clean* one has the target's spec, settings and accounts, and loads the raw one's dump.

use crate::OpResult;
use crate::cluster::Jobs;
use crate::model::data_copy::{Method, Part, Party, Task, filled_databases};
use crate::model::postgres_upgrade::{Server, Task as Shared, compare_inventories};
use crate::sequence::new_id;
use crate::workbench::{
    self, Errand, Instance, Side, Workbench, temporary_postgres, temporary_server,
};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use synod_jobs_records::volumes::operations::Scrub;
use synod_jobs_records::volumes::sequence_state::Directory;
use synod_jobs_records::{Job, VolumeKey};
use synod_jobs_rules::volumes::databases::Script;
use synod_jobs_rules::volumes::status::volume_bytes;

/// Trials and upgrades wait meanwhile.
const SCRUB_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Scrubbing may rewrite every row, and the target's new directory may be on the same node.
const COPIES: u64 = 2;

impl Errand for Task<'_> {
    const PARTIES: [&'static str; 2] = ["the dump", "the load"];

    fn script_for(&self, job: &Job) -> Script {
        self.script(job)
    }

    fn needs_whole_dump(&self) -> bool {
        matches!(self, Task::Shared(Shared::Load | Shared::ImportGrants))
    }
}

/// Data that the target may get.
pub(super) struct Scrubbed<'a> {
    jobs: &'a Jobs<'a>,
    part: &'a Part,
    /// Files that need no scrubbing come straight from the source.
    workbench: Option<Workbench<'a>>,
}

/// Reads a PostgreSQL's facts. What stands in the way of an upgrade is left behind in a copy.
fn describe(instance: &Instance<'_>) -> OpResult<Server> {
    Server::parse(instance.ask(Shared::Describe)?.lines().next().unwrap_or_default())
}

fn serve_postgres<'a>(workbench: &Workbench<'a>) -> OpResult<(Instance<'a>, Server)> {
    let (instance, server) = workbench.serve(describe)?;
    server.check_idle()?;
    Ok((instance, server))
}

/// Drops the repetitions of a volume that is mounted at several paths.
fn copy_each_once(jobs: &Jobs<'_>, pairs: Vec<(Directory, Directory)>) -> OpResult {
    let unique = BTreeMap::from_iter(pairs.into_iter().map(|pair| (pair.0.id.clone(), pair)));
    workbench::copy(jobs, &Vec::from_iter(unique.into_values()))
}

impl<'a> Scrubbed<'a> {
    /// An error may quote unscrubbed data.
    pub fn prepare(jobs: &'a Jobs<'a>, part: &'a Part) -> OpResult<Scrubbed<'a>> {
        let mut copy = Scrubbed { jobs, part, workbench: None };
        copy.workbench = match part.method {
            Method::Postgresql => Some(copy.of_postgres()?),
            Method::Mysql => Some(copy.of_mysql()?),
            Method::Files if part.scrub == Scrub::Unneeded => None,
            Method::Files => Some(copy.of_files()?),
        };

        workbench::stop_servers(jobs)?;
        if let (Method::Postgresql, Some(clean)) = (part.method, &copy.workbench) {
            clean.open_files()?.ask(Shared::CheckShutdown)?;
            workbench::stop_servers(jobs)?;
        }
        Ok(copy)
    }

    /// Fills the target's new directories.
    pub fn deliver(&self, destination: &dyn Fn(&VolumeKey) -> OpResult<Directory>) -> OpResult {
        let origin = |path: &String| match &self.workbench {
            Some(workbench) => workbench.directory(path),
            None => Ok(self.part.inputs[path].clone()),
        };

        let outputs = &self.part.outputs;
        let pairs = outputs.iter().map(|(path, key)| Ok((origin(path)?, destination(key)?)));
        copy_each_once(self.jobs, pairs.collect::<OpResult<_>>()?)?;

        // If the workbench has given way meanwhile, its files were being deleted during the copy.
        outputs.keys().try_for_each(|path| origin(path).map(drop))
    }

    fn live(&self, Party { job, instance }: &Party) -> OpResult<Instance<'a>> {
        Instance::find(self.jobs, job, *instance)
    }

    /// Reserves the raw workbench, with the source's files, or the clean one.
    fn reserve(&self, side: Side, server: Option<&Server>) -> OpResult<Workbench<'a>> {
        let Scrubbed { jobs, part, .. } = *self;
        let service = if side == Side::Old { &part.source.job } else { &part.target.job };
        let name = format!("{:.70}-copy-{:08x}", service.name, new_id() as u32);

        let job = match server {
            Some(server) => temporary_postgres(service, name, side, server.has_workers),
            None => temporary_server(service, name, side, "SIGTERM"),
        };
        let mut job = job.ok_or("it runs in no container of its own")?;
        if part.method == Method::Mysql && service.starts_database() {
            job.command.push("--event-scheduler=OFF".into());
        }

        // A server logs the rows in its errors, and the log archive would outlast the copy.
        if let Some(isolation) = &mut job.isolation {
            isolation.discards_output |= side == Side::Old && part.scrub != Scrub::Unneeded;
        }

        let view = jobs.view()?;
        let sizes = part
            .inputs
            .values()
            .map(|one| volume_bytes(&view.offers, &view.volumes, &one.id.key()));
        let bytes = sizes.flatten().sum::<u64>().max(server.map_or(0, |server| server.bytes));
        let filled = part.inputs.keys().map(String::as_str).filter(|_| side == Side::Old);
        let filled = Vec::from_iter(filled);
        let workbench = Workbench::reserve(jobs, job, &filled, bytes.saturating_mul(COPIES))?;

        if side == Side::Old {
            jobs.context.note(&format!("copying the data of {}", service.name));
            let pairs = part
                .inputs
                .iter()
                .map(|(path, from)| Ok((from.clone(), workbench.directory(path)?)));
            copy_each_once(jobs, pairs.collect::<OpResult<_>>()?)?;
        }
        Ok(workbench)
    }

    fn scrub(&self, raw: &Instance<'_>) -> OpResult {
        let Scrub::Script(text) = &self.part.scrub else { return Ok(()) };
        self.jobs.context.note(&format!("scrubbing the copy of {}", self.part.service));

        let command = raw.start(&Task::Scrub(self.part.method, text))?;
        let passed = command.finish_by(Instant::now() + SCRUB_TIMEOUT);
        passed.map_err(|reason| format!("the scrubbing step has failed: {reason}"))
    }

    fn of_files(&self) -> OpResult<Workbench<'a>> {
        let raw = self.reserve(Side::Old, None)?;
        self.scrub(&raw.open_files()?)?;
        Ok(raw)
    }

    fn of_postgres(&self) -> OpResult<Workbench<'a>> {
        let Scrubbed { jobs, part, .. } = *self;
        let original = describe(&self.live(&part.source)?)?;
        let target = self.live(&part.target)?;
        let needs = Server { bytes: original.bytes, ..describe(&target)? };

        let clean = self.reserve(Side::New, Some(&needs))?;
        let (empty, _) = serve_postgres(&clean)?;
        let [export, import] = [Shared::ExportSettings, Shared::ImportSettings].map(Task::Shared);
        target.pipe(export, &empty, import)?;
        workbench::stop_servers(jobs)?;

        // An image that finds no data creates an empty database, whose dump would load well.
        let (raw, server) = serve_postgres(&self.reserve(Side::Old, Some(&original))?)?;
        if server.system_id != original.system_id {
            return Err("PostgreSQL has not found the data in a copy of its volume".into());
        }
        self.scrub(&raw)?;
        let inventory = raw.ask(Shared::Inventory)?;
        part.check_covers(filled_databases(&inventory))?;

        jobs.context.note(&format!("loading the copy of {} into a new database", part.service));
        let (loaded, _) = serve_postgres(&clean)?;
        raw.pipe(Task::PostgresDump, &loaded, Task::Shared(Shared::Load))?;
        raw.pipe(Shared::ExportGrants, &loaded, Shared::ImportGrants)?;
        let (tables, rows) = compare_inventories(&inventory, &loaded.ask(Shared::Inventory)?)?;
        jobs.context
            .note(&format!("the copy of {} has {rows} rows in {tables} tables", part.service));

        if let Err(reason) = loaded.ask(Shared::Analyze) {
            jobs.context.warn(&format!("queries may be slow until you run ANALYZE: {reason}"));
        }
        target.pipe(Task::PostgresRoles, &loaded, Task::Shared(Shared::ImportGrants))?;
        Ok(clean)
    }

    fn of_mysql(&self) -> OpResult<Workbench<'a>> {
        let greet = |instance: &Instance<'_>| instance.ask(Task::MysqlAwait);
        let (raw, _) = self.reserve(Side::Old, None)?.serve(greet)?;
        self.scrub(&raw)?;
        self.part.check_covers(raw.ask(Task::MysqlDatabases)?.lines())?;

        let service = &self.part.service;
        self.jobs.context.note(&format!("loading the copy of {service} into a new database"));
        let clean = self.reserve(Side::New, None)?;
        let (loaded, _) = clean.serve(greet)?;
        self.live(&self.part.target)?.pipe(Task::MysqlAccounts, &loaded, Task::MysqlLoad)?;
        raw.pipe(Task::MysqlDump, &loaded, Task::MysqlLoad)?;
        Ok(clean)
    }
}
