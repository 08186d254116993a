//! `synod volume import` and `synod volume export`.

use crate::cluster::Jobs;
use crate::dump::parent_of;
use crate::sequence::{Runner, new_id};
use crate::volume_move::{select as select_volume, wait_for_services};
use crate::volume_transfer::Reseeder;
use crate::volumes::RemoteCommand;
use crate::{Context, OpResult};
use serde_json::json;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use synod_backup::ProgressFn;
use synod_base::printable;
use synod_formats::format_bytes;
use synod_jobs_client::exec::{FRAME_BYTES_MAX, VolumeOperation};
use synod_jobs_client::now_ms;
use synod_jobs_placement::validate_name;
use synod_jobs_records::volumes::orphans::orphaned_volumes;
use synod_jobs_records::volumes::replicas::database_with;
use synod_jobs_records::volumes::sequence::{Effect, Health, Sequence, Source};
use synod_jobs_records::volumes::switch::{plan_replacement, plan_switch};
use synod_jobs_records::{
    DEFAULT_APPLICATION, JobSnapshot, SeedSource, VolumeId, VolumeKey, VolumeRecord, VolumeSwitch,
    volume_label,
};
use synod_volume_archive::{Exporter, Pass, Spooled, extract, from_tar};
use tokio::runtime::Runtime;

/// The first bytes of gzip, Zstandard and xz files.
const COMPRESSED: [&[u8]; 3] = [b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"\xfd7zXZ"];

/// Fills a volume from a directory or a tar archive. The source `-` is standard input.
pub struct Import {
    pub volume: String,
    pub source: PathBuf,
    pub replace: bool,
    pub strip_components: usize,
    pub node: Option<String>,
    pub application: Option<String>,
}

/// Writes a volume's files to a directory or a tar archive. The target `-` is standard output.
pub struct Export {
    pub volume: String,
    pub target: PathBuf,
    pub orphan: Option<u64>,
}

/// Counts and reports the bytes that pass.
pub(super) struct Metered<'a> {
    remote: RemoteCommand,
    bytes: u64,
    progress: ProgressFn<'a>,
    unread: io::Cursor<Vec<u8>>,
    /// Whether the node has ended the operation, and so knows the reason for an error.
    has_ended: bool,
}

impl<'a> Metered<'a> {
    pub fn new(remote: RemoteCommand, progress: ProgressFn<'a>) -> Metered<'a> {
        Metered { remote, bytes: 0, progress, unread: io::Cursor::default(), has_ended: false }
    }

    fn count(&mut self, bytes: usize) -> usize {
        self.bytes += bytes as u64;
        (self.progress)("copied", self.bytes, None);
        bytes
    }

    /// Returns the number of bytes, if both this side and the node have succeeded.
    pub fn finish(self, local: io::Result<()>, path: &Path) -> OpResult<u64> {
        if local.is_ok() || self.has_ended {
            self.remote.finish()?;
        }
        local.map(|()| self.bytes).map_err(|e| printable(&format!("{}: {e}", path.display())))
    }
}

impl Write for Metered<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(FRAME_BYTES_MAX)];
        // An empty frame would end the input.
        self.has_ended |=
            !piece.is_empty() && !self.remote.send(piece).map_err(io::Error::other)?;
        if self.has_ended { Err(ErrorKind::BrokenPipe.into()) } else { Ok(self.count(piece.len())) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for Metered<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.fill_buf()?.is_empty() && !self.has_ended {
            let next = self.remote.next_output().map_err(io::Error::other)?;
            self.has_ended = next.is_none();
            self.unread = io::Cursor::new(next.unwrap_or_default());
            self.count(self.unread.get_ref().len());
        }
        self.unread.read(buffer)
    }
}

/// Parses the name of a volume that need not exist.
pub fn parse_key(view: &JobSnapshot, volume: &str) -> OpResult<VolumeKey> {
    let (name, number) = volume.split_once('/').unwrap_or((volume, "0"));
    if database_with(&view.jobs, volume).is_some() {
        return Ok((volume.to_owned(), 0));
    }
    let is_similar = |key: &VolumeKey| key.0 == volume || key.0.ends_with(&format!("_{volume}"));
    if view.volumes.keys().any(is_similar) {
        return select_volume(view, volume);
    }
    validate_name("volume", name)?;
    let number = number.parse().map_err(|_| format!("{volume:?}: expected NAME or NAME/NUMBER"))?;
    Ok((name.to_owned(), number))
}

/// Says how to go back to a directory that has become an orphan.
pub(super) fn orphan_advice(node: &str, orphan: &VolumeId) -> String {
    let label = volume_label(&orphan.key());
    let created_ms = orphan.created_ms;
    format!(
        "the old data is kept as an orphan: {} goes back to it, \
         and {} deletes it",
        synod_advice::volume_adopt_replacing(node, &label, created_ms),
        synod_advice::volume_remove_orphan(&label, created_ms)
    )
}

/// Returns the node of an application's newest volume that no service mounts yet. One service may
/// come to mount it together with `key`, and could not start if the two were apart.
fn node_of_imports<'a>(
    view: &'a JobSnapshot,
    application: &str,
    key: &VolumeKey,
) -> Option<&'a str> {
    let siblings = view.volumes.iter().filter(|(other, stored)| {
        stored.record.application_name() == application
            && other.1 == key.1
            && view.volume_users(other).is_empty()
    });
    let newest = siblings.map(|(_, stored)| &stored.record).max_by_key(|record| record.created_ms);
    newest.map(|record| record.node.as_str())
}

impl Import {
    /// Returns the application that is to own the volume.
    fn owner<'a>(&'a self, view: &'a JobSnapshot, key: &VolumeKey) -> OpResult<&'a str> {
        let recorded = view.volumes.get(key).map(|stored| stored.record.application_name());
        let known = recorded.or(view.jobs_with([key]).first().map(|job| job.application_name()));
        match (known, self.application.as_deref(), key.0.split_once('_')) {
            (Some(owner), Some(given), _) if owner != given => {
                Err(format!("volume {} belongs to application {owner}", key.0))
            }
            (Some(owner), ..) => Ok(owner),
            (None, Some(given), _) => validate_name("application", given).map(|()| given),
            // Another application could not mount it.
            (None, None, Some((prefix, _))) => Err(format!(
                "say who will use the volume: `--application {prefix}`, or `--application {DEFAULT_APPLICATION}` for none"
            )),
            (None, None, None) => Ok(DEFAULT_APPLICATION),
        }
    }

    fn plan(
        &self,
        runtime: &Runtime,
        view: &JobSnapshot,
        key: &VolumeKey,
        database: Option<Reseeder<'_>>,
    ) -> OpResult<VolumeSwitch> {
        let is_replaced =
            |other: &VolumeKey| other == key || database.is_some() && other.0 == key.0;
        if view.volumes.keys().any(is_replaced) && !self.replace {
            return Err(format!(
                "volume {} exists. With --replace, its services switch to the imported data, and what it has now becomes an orphan",
                volume_label(key)
            ));
        }
        let owner = Some(self.owner(view, key)?).filter(|name| *name != DEFAULT_APPLICATION);
        let record = VolumeRecord {
            application: owner.unwrap_or_default().into(),
            ..VolumeRecord::default()
        };
        let records = BTreeMap::from([(key.clone(), record)]);
        let jobs = view.jobs_with([key]);
        match (database, &self.node) {
            (Some(_), Some(_)) => {
                Err("--node is not for the volumes of a replicated database".into())
            }
            (Some(database), None) => runtime.block_on(database.plan(
                view,
                SeedSource::Copies(records),
                Default::default(),
            )),
            (None, Some(node)) => plan_switch(view, records, &jobs, node, now_ms()),
            (None, None) => {
                let is_free = jobs.is_empty() && !view.volumes.contains_key(key);
                let node =
                    owner.filter(|_| is_free).and_then(|owner| node_of_imports(view, owner, key));
                let beside = |node| plan_switch(view, records.clone(), &jobs, node, now_ms()).ok();
                node.and_then(beside)
                    .map_or_else(|| plan_replacement(view, &records, &jobs, now_ms()), Ok)
            }
        }
    }

    fn write_stream(&self, label: &str, out: &mut dyn Write) -> io::Result<()> {
        let input: Box<dyn Read> = if self.source == Path::new("-") {
            Box::new(io::stdin())
        } else if self.source.is_dir() {
            let mut exporter = Exporter::new([(label.to_owned(), self.source.clone())]);
            exporter.pass(out, &Pass { is_last: true, ..Pass::default() })?;
            return exporter.finish(out).map(drop);
        } else {
            Box::new(File::open(&self.source)?)
        };
        let mut input = BufReader::new(input);
        let start = input.fill_buf()?;
        if COMPRESSED.iter().any(|magic| start.starts_with(magic)) {
            return Err(io::Error::other(
                "it is compressed: decompress it into a pipe, and import -",
            ));
        }
        from_tar(input, label, self.strip_components, out)
    }

    pub fn run(&self, context: &Context) -> OpResult {
        if self.strip_components > 0 && self.source.is_dir() {
            return Err("--strip-components is only for archives: name the inner directory".into());
        }

        let jobs = Jobs::connect(context)?;
        let view = jobs.view()?;
        let key = parse_key(&view, &self.volume)?;
        let reseeder = |job| Reseeder { context, jobs: &jobs.client, job, seed: key.1 };
        let database = database_with(&view.jobs, &key.0).map(reseeder);
        let label = volume_label(&key);
        let switch = self.plan(&jobs.runtime, &view, &key, database)?;
        let node = &switch.node;

        let mut bytes = 0;
        let mut stage = |view: &JobSnapshot| -> OpResult {
            let request = (VolumeOperation::Receive, switch.copies());
            let progress = context.progress();
            let remote = RemoteCommand::start_transfer(context, view, node, request)?;
            let mut out =
                BufWriter::with_capacity(FRAME_BYTES_MAX, Metered::new(remote, &progress));
            let written = self.write_stream(&label, &mut out);
            let sent = out.into_parts().0.finish(written, &self.source);
            bytes = sent.map_err(|reason| format!("nothing was imported: {reason}"))?;
            Ok(())
        };
        if let Some(database) = database {
            let mut runner = database.runner(database.begin(&view, &switch, Source::Files));
            database.run(&jobs.runtime, &mut runner, &mut stage)?;
        } else {
            let sequence =
                Sequence::switch(new_id(), &view, switch.clone(), Source::Files, Health::Deferred);
            let mut runner = Runner::new(context, &jobs.client, sequence);
            runner.run(&jobs.runtime, &mut |effect, view| match effect {
                Effect::Stage => stage(view),
                _ => Ok(()),
            })?;
        }

        let old = view.volumes.get(&key).map(|stored| &stored.record);
        let orphan = old.map(|old| json!({ "node": old.node, "created_ms": old.created_ms }));
        let json = json!({
            "volume": key.0, "instance": key.1, "node": node, "bytes": bytes, "orphan": orphan,
        });
        context
            .report(json, vec![format!("imported {} into {label} on {node}", format_bytes(bytes))]);
        if let Some(old) = old.filter(|_| database.is_none()) {
            context.advise(&orphan_advice(&old.node, &VolumeId::new(&key, old)));
        }

        jobs.runtime.block_on(wait_for_services(context, &jobs.client, &[key]))
    }
}

impl Export {
    /// Returns the node to ask, the operation and the directory.
    fn source<'a>(&self, view: &'a JobSnapshot) -> OpResult<(&'a str, VolumeOperation, VolumeId)> {
        let Some(created_ms) = self.orphan else {
            let key = select_volume(view, &self.volume)?;
            let record = &view.volumes[&key].record;
            let id = VolumeId::new(&key, record);
            return Ok((record.node.as_str(), VolumeOperation::Snapshot, id));
        };
        let (name, instance) = parse_key(view, &self.volume)?;
        let id = VolumeId { name, instance, created_ms };
        let found = orphaned_volumes(view).find(|(_, orphan)| **orphan == id);
        let (node, _) =
            found.ok_or("no node that is up has that orphan; see `synod volume list`")?;
        Ok((node, VolumeOperation::ReadOrphan, id))
    }

    /// Stores the stream under a temporary name, which it loses only when it is complete.
    fn store(&self, label: &str, input: &mut dyn Read) -> io::Result<()> {
        let target = &self.target;
        let parent = parent_of(&self.target);
        if target == Path::new("-") {
            Spooled::read(input, tempfile::tempfile()?)?.write_tar(BufWriter::new(io::stdout()))
        } else if target.extension().is_some_and(|extension| extension == "tar") {
            let spooled = Spooled::read(input, tempfile::tempfile_in(parent)?)?;
            let file = tempfile::NamedTempFile::new_in(parent)?;
            spooled.write_tar(BufWriter::new(file.as_file()))?;
            file.as_file().sync_all()?;
            file.persist_noclobber(target).map(drop).map_err(|e| e.error)
        } else {
            let dir = tempfile::tempdir_in(parent)?;
            extract(input, &[(label.to_owned(), dir.path().to_owned())].into(), &mut || Ok(()))?;
            std::fs::rename(dir.keep(), target)
        }
    }

    /// Returns the volume, and the number of bytes.
    pub fn run(&self, context: &Context) -> OpResult<(VolumeKey, u64)> {
        let is_stdout = self.target == Path::new("-");
        let target = self.target.display();

        if !is_stdout && self.target.symlink_metadata().is_ok() {
            return Err(format!("{target} already exists: choose another name"));
        }
        if self
            .target
            .extension()
            .is_some_and(|e| ["gz", "tgz", "zst", "xz"].iter().any(|c| e == *c))
        {
            return Err(
                "archives are not compressed: export to -, and pipe that into a compressor".into(),
            );
        }
        let view = Jobs::connect(context)?.view()?;
        let (node, operation, id) = self.source(&view)?;
        let key = id.key();
        let label = volume_label(&key);
        let request = (operation, vec![id]);
        let progress = context.progress();
        let remote = RemoteCommand::start_transfer(context, &view, node, request)?;
        let mut input = Metered::new(remote, &progress);
        let stored = self.store(&label, &mut input);
        let bytes = input.finish(stored, &self.target)?;
        Ok((key, bytes))
    }
}
