//! Turns the files of one major version into those of another. An image has only one version's programs,
//! so a dump passes from a temporary server of the old image to one of the new.

use crate::OpResult;
use crate::cluster::Jobs;
use crate::model::postgres_upgrade::{Server, Task, Upgrade, compare_inventories};
use crate::workbench::{self, Errand, Instance, Side, Workbench, copy, temporary_postgres};
use synod_jobs_records::volumes::sequence_state::Directory;
use synod_jobs_records::{Job, VolumeSwitch};
use synod_jobs_rules::volumes::databases::Script;

/// Both temporary servers and the new directory may be on one node.
const COPIES: u64 = 3;

impl Errand for Task {
    const PARTIES: [&'static str; 2] = ["the old version", "the new version"];

    fn script_for(&self, job: &Job) -> Script {
        self.script(job)
    }

    fn needs_whole_dump(&self) -> bool {
        *self == Task::Load
    }
}

/// An upgrade whose new version has accepted the database's settings and schema.
pub(super) struct Conversion<'a> {
    jobs: &'a Jobs<'a>,
    upgrade: &'a Upgrade,
    primary: Instance<'a>,
    system_id: String,
    old: Workbench<'a>,
    new: Workbench<'a>,
    target: Instance<'a>,
}

fn describe(instance: &Instance<'_>) -> OpResult<Server> {
    Server::parse(&instance.ask(Task::Describe)?)
}

fn data_path(service: &Job) -> OpResult<&str> {
    Ok(&service.postgres_mount().ok_or("its data is in no volume")?.path)
}

fn reserve<'a>(
    jobs: &'a Jobs<'a>,
    service: &Job,
    side: Side,
    original: &Server,
) -> OpResult<Workbench<'a>> {
    let name = service.postgres_major().map(|major| format!("{:.80}-pg{major}", service.name));
    let job = name.and_then(|name| temporary_postgres(service, name, side, original.has_workers));
    let job = job.ok_or("it runs in no container of its own")?;

    let filled = if side == Side::Old { vec![data_path(service)?] } else { Vec::new() };
    Workbench::reserve(jobs, job, &filled, original.bytes.saturating_mul(COPIES))
}

/// Starts a temporary server, and waits until it answers.
fn serve<'a>(workbench: &Workbench<'a>) -> OpResult<(Instance<'a>, Server)> {
    let (instance, server) = workbench.serve(describe)?;
    server.check_idle()?;
    Ok((instance, server))
}

impl<'a> Conversion<'a> {
    /// Does all that is possible while the database serves.
    pub fn rehearse(jobs: &'a Jobs<'a>, upgrade: &'a Upgrade) -> OpResult<Conversion<'a>> {
        let primary = Instance::find(jobs, &upgrade.old, upgrade.source.id.instance)?;
        let server = describe(&primary)?;
        server.check(&upgrade.old)?;

        jobs.context.note(&format!(
            "trying the settings and the schema of {} in PostgreSQL {}, while it still serves",
            upgrade.old.name, upgrade.to
        ));
        workbench::clear(jobs)?;
        let new = reserve(jobs, &upgrade.new, Side::New, &server)?;

        let (empty, created) = serve(&new)?;
        created.check(&upgrade.new)?;
        if upgrade.new.archives_wal() {
            empty.ask(Task::CheckArchiver).map_err(|reason| {
                format!(
                    "the image needs a pgBackRest that knows PostgreSQL {}: {reason}",
                    upgrade.to
                )
            })?;
        }

        primary.pipe(Task::ExportSettings, &empty, Task::ImportSettings)?;
        workbench::stop_servers(jobs)?;
        let (target, configured) = serve(&new)?;
        configured.check(&upgrade.new)?;
        primary.pipe(Task::DumpSchema, &target, Task::Load)?;

        let old = reserve(jobs, &upgrade.old, Side::Old, &server)?;
        Ok(Conversion { jobs, upgrade, primary, system_id: server.system_id, old, new, target })
    }

    /// Fails unless the planned instance is still the primary. Call it once the standbys have stopped.
    pub fn check_primary(&self) -> OpResult {
        describe(&self.primary).map(drop)
    }

    /// Fills the directory of a switch with the data of the stopped database.
    pub fn fill(&self, switch: &VolumeSwitch) -> OpResult {
        let Conversion { jobs, upgrade, target, .. } = self;
        jobs.context.note(&format!("loading the data into PostgreSQL {}", upgrade.to));
        copy(jobs, &[(upgrade.source.clone(), self.old.directory(data_path(&upgrade.old)?)?)])?;

        // An image that finds no data creates an empty database, whose dump would load well.
        let (source, server) = serve(&self.old)?;
        if server.system_id != self.system_id {
            return Err("the old version has not found the data in a copy of its volume".into());
        }

        source.pipe(Task::Dump, target, Task::Load)?;
        source.pipe(Task::ExportGrants, target, Task::ImportGrants)?;
        if let Err(reason) = target.ask(Task::Analyze) {
            jobs.context.warn(&format!("queries may be slow until you run ANALYZE: {reason}"));
        }

        let (tables, rows) =
            compare_inventories(&source.ask(Task::Inventory)?, &target.ask(Task::Inventory)?)?;
        jobs.context.note(&format!("both versions have {rows} rows in {tables} tables"));

        workbench::stop_servers(jobs)?;
        self.new.open_files()?.ask(Task::CheckShutdown)?;

        let id = switch.copies().pop().ok_or("the switch has no directory")?;
        let path = data_path(&upgrade.new)?;
        copy(jobs, &[(self.new.directory(path)?, Directory { node: switch.node.clone(), id })])?;

        // If the trial has given way meanwhile, its files were being deleted during the copy.
        self.new.directory(path).map(drop)
    }
}
