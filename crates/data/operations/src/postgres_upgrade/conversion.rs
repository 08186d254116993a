//! Turns the files of one major version into those of another. An image has only one version's programs,
//! so a dump passes from a temporary server of the old image to one of the new.

use super::instance::Instance;
use super::workbench::{self, Side, Workbench};
use crate::OpResult;
use crate::cluster::Jobs;
use crate::model::postgres_upgrade::{Task, Upgrade, compare_inventories};
use crate::transfer::Metered;
use crate::volumes::RemoteCommand;
use std::collections::BTreeMap;
use std::io::{self, BufReader, BufWriter, Write};
use std::path::Path;
use synod_jobs_client::exec::{FRAME_BYTES_MAX, VolumeOperation};
use synod_jobs_records::volumes::sequence_state::Directory;
use synod_jobs_records::{VolumeSwitch, volume_label};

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

/// Copies a volume's directory to a new directory of another volume.
fn copy(jobs: &Jobs<'_>, from: &Directory, to: &Directory) -> OpResult {
    let view = jobs.view()?;
    let start = |operation: VolumeOperation, Directory { node, id }: &Directory| {
        RemoteCommand::start_transfer(jobs.context, &view, node, (operation, vec![id.clone()]))
    };

    let progress = jobs.context.progress();
    let receiver = Metered::new(start(VolumeOperation::Receive, to)?, &progress);
    let mut sender = Metered::new(start(VolumeOperation::Snapshot, from)?, &progress);
    let mut out = BufWriter::with_capacity(FRAME_BYTES_MAX, receiver);

    let names = BTreeMap::from([(volume_label(&from.id.key()), volume_label(&to.id.key()))]);
    let passed = synod_volume_archive::rename(BufReader::new(&mut sender), &names, &mut out);
    let passed = passed.and_then(|()| out.flush());

    // Either node may know the reason for a failure.
    let received = out.into_parts().0.finish(passed, Path::new(&to.node));
    let received = received.map(drop).map_err(io::Error::other);
    sender.finish(received, Path::new("copying the files")).map(drop)
}

impl<'a> Conversion<'a> {
    /// Does all that is possible while the database serves.
    pub fn rehearse(jobs: &'a Jobs<'a>, upgrade: &'a Upgrade) -> OpResult<Conversion<'a>> {
        let primary = Instance::find(jobs, &upgrade.old, upgrade.source.id.instance)?;
        let server = primary.describe()?;
        server.check(&upgrade.old)?;

        jobs.context.note(&format!(
            "trying the settings and the schema of {} in PostgreSQL {}, while it still serves",
            upgrade.old.name, upgrade.to
        ));
        workbench::clear(jobs)?;
        let new = Workbench::reserve(jobs, &upgrade.new, Side::New, &server)?;

        let (empty, created) = new.serve()?;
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
        let (target, configured) = new.serve()?;
        configured.check(&upgrade.new)?;
        primary.pipe(Task::DumpSchema, &target, Task::Load)?;

        let old = Workbench::reserve(jobs, &upgrade.old, Side::Old, &server)?;
        Ok(Conversion { jobs, upgrade, primary, system_id: server.system_id, old, new, target })
    }

    /// Fails unless the planned instance is still the primary. Call it once the standbys have stopped.
    pub fn check_primary(&self) -> OpResult {
        self.primary.describe().map(drop)
    }

    /// Fills the directory of a switch with the data of the stopped database.
    pub fn fill(&self, switch: &VolumeSwitch) -> OpResult {
        let Conversion { jobs, upgrade, target, .. } = self;
        jobs.context.note(&format!("loading the data into PostgreSQL {}", upgrade.to));
        copy(jobs, &upgrade.source, &self.old.directory()?)?;

        // An image that finds no data creates an empty database, whose dump would load well.
        let (source, server) = self.old.serve()?;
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
        copy(jobs, &self.new.directory()?, &Directory { node: switch.node.clone(), id })?;

        // If the trial has given way meanwhile, its files were being deleted during the copy.
        self.new.directory().map(drop)
    }
}
