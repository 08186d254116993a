//! Gives an application's volumes their data before the release that mounts them.

use crate::cluster::Jobs;
use crate::model::sequence::Sequence;
use crate::sequence::{Runner, new_id};
use crate::volumes::RemoteCommand;
use crate::{Context, OpResult, volume_transfer};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use synod_jobs_client::exec::{FRAME_BYTES_MAX, VolumeOperation};
use synod_jobs_client::now_ms;
use synod_jobs_records::volumes::sequence_state::{Health, Source};
use synod_jobs_records::{Job, JobSnapshot, VolumeKey, VolumeSwitch, volume_label};
use synod_volume_archive::{Exporter, Pass};
use tokio::runtime::Builder;

/// Chooses nodes for volumes, where `jobs` could run with them. Returns one switch for each node.
pub fn plan(
    view: &JobSnapshot,
    application: &str,
    volumes: &BTreeSet<VolumeKey>,
    jobs: &[&Job],
) -> OpResult<Vec<VolumeSwitch>> {
    crate::model::fill::plan(view, application, volumes, jobs, now_ms())
}

/// A stream to the new directories of a switch. Dropping it deletes them.
pub struct Upload {
    remote: RemoteCommand,
    progress: Box<dyn Fn(&'static str, u64, Option<u64>)>,
    bytes: u64,
    /// Why the node has ended the stream.
    failure: Option<String>,
}

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(FRAME_BYTES_MAX)];

        // An empty frame would end the input.
        if !piece.is_empty() && !self.remote.send(piece).map_err(io::Error::other)? {
            return Err(io::Error::other(self.failure()));
        }

        self.bytes += piece.len() as u64;
        (self.progress)("copied", self.bytes, None);
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload {
    pub fn start(context: &Context, view: &JobSnapshot, switch: &VolumeSwitch) -> OpResult<Upload> {
        let request = (VolumeOperation::Receive, switch.copies());

        // The node's pings must be read while the caller waits for its user, or serves another stream.
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(|e| format!("cannot start a runtime: {e}"))?;
        let remote = RemoteCommand::open_on(runtime, false, |frames| {
            volume_transfer::start(context, view, &switch.node, request, frames)
        })?;
        Ok(Upload { remote, progress: Box::new(context.progress()), bytes: 0, failure: None })
    }

    fn failure(&mut self) -> String {
        self.failure.get_or_insert_with(|| self.remote.reason_for_end()).clone()
    }

    /// Returns the number of bytes so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Waits until the node has made the stream durable. It must have ended with a checkpoint.
    pub fn await_checkpoint(&mut self) -> OpResult {
        match self.remote.next_output()? {
            Some(_) => Ok(()),
            None => Err(self.failure()),
        }
    }

    /// Waits until the directories are complete and durable.
    pub fn finish(self) -> OpResult {
        self.failure.map_or_else(|| self.remote.finish(), Err)
    }
}

/// Makes finished uploads the volumes' data. `view` is the one in which the switch was planned.
pub fn commit(jobs: &Jobs<'_>, view: &JobSnapshot, switch: VolumeSwitch) -> OpResult {
    let sequence = Sequence::switch(new_id(), view, switch, Source::Files, Health::Deferred);
    Runner::new(jobs.context, &jobs.client, sequence).run(&jobs.runtime, &mut |_, _| Ok(()))
}

/// Creates volumes from local directories. Fails if one of the volumes exists by now.
pub fn from_directories(
    context: &Context,
    application: &str,
    directories: &BTreeMap<VolumeKey, PathBuf>,
    users: &[&Job],
) -> OpResult {
    let jobs = Jobs::connect(context)?;
    let view = jobs.view()?;
    if let Some(key) = directories.keys().find(|key| view.volumes.contains_key(*key)) {
        return Err(format!("volume {} was created meanwhile: try again", volume_label(key)));
    }

    for switch in plan(&view, application, &directories.keys().cloned().collect(), users)? {
        let keys = switch.copies().into_iter().map(|id| id.key());
        let mut exporter =
            Exporter::new(keys.map(|key| (volume_label(&key), directories[&key].clone())));

        let upload = Upload::start(context, &view, &switch)?;
        let mut out = BufWriter::with_capacity(FRAME_BYTES_MAX, upload);
        let sent = exporter.pass(&mut out, &Pass { is_last: true, ..Pass::default() });
        sent.and_then(|()| exporter.finish(&mut out)).map_err(|e| e.to_string())?;

        out.into_parts().0.finish()?;
        commit(&jobs, &view, switch)?;
    }
    Ok(())
}
