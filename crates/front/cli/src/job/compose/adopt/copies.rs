//! Relays Docker's volumes from the agent to the nodes.

use super::protocol::{Agent, Request};
use crate::CliResult;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader};
use std::time::{Duration, Instant};
use synod_adoption::{Source, VolumeCopy};
use synod_compose::Project;
use synod_jobs_records::{JobSnapshot, VolumeSwitch, volume_label};
use synod_operations::cluster::Jobs;
use synod_operations::fill::{self, Upload};

/// A pass that takes longer than this is followed by another while the containers still run.
const SHORT_PASS: Duration = Duration::from_secs(3);
const LIVE_PASSES_MAX: usize = 4;
const BUFFER_BYTES: usize = 256 << 10;

/// The volumes that go to one node.
struct Stream {
    switch: VolumeSwitch,
    /// Docker's data, by the volumes' names in the stream.
    sources: BTreeMap<String, Source>,
    upload: Upload,
}

/// The copies of all volumes. Dropping them deletes the unfinished ones.
pub(super) struct Copies {
    /// The snapshot in which they were planned.
    view: JobSnapshot,
    streams: Vec<Stream>,
    /// The switches whose copies are complete.
    finished: Vec<VolumeSwitch>,
}

/// Chooses the volumes' nodes. `sources` has Docker's data for each volume.
pub(super) fn plan(
    view: &JobSnapshot,
    project: &Project,
    sources: &BTreeMap<String, Source>,
) -> CliResult<Vec<VolumeSwitch>> {
    let keys = sources.keys().map(|name| (name.clone(), 0)).collect();
    let jobs = Vec::from_iter(project.services.iter().map(|service| &service.job));
    fill::plan(view, &project.name, &keys, &jobs)
}

impl Copies {
    pub fn open(
        jobs: &Jobs<'_>,
        view: JobSnapshot,
        switches: Vec<VolumeSwitch>,
        sources: &BTreeMap<String, Source>,
    ) -> CliResult<Copies> {
        let mut streams = Vec::new();
        for switch in switches {
            let ids = switch.copies().into_iter();
            let sources =
                ids.map(|id| (volume_label(&id.key()), sources[&id.name].clone())).collect();
            let upload = Upload::start(jobs.context, &view, &switch)?;
            streams.push(Stream { switch, sources, upload });
        }
        Ok(Copies { view, streams, finished: Vec::new() })
    }

    pub fn ids(&self) -> BTreeSet<VolumeCopy> {
        let ids = self.streams.iter().flat_map(|stream| stream.switch.copies());
        ids.map(|id| (id.name, id.created_ms)).collect()
    }

    /// Returns the number of bytes so far.
    pub fn bytes(&self) -> u64 {
        self.streams.iter().map(|stream| stream.upload.bytes()).sum()
    }

    /// Sends the changes, and returns their size.
    fn pass(&mut self, agent: &mut Agent, is_last: bool) -> CliResult<u64> {
        let before = self.bytes();
        for (stream, Stream { switch, sources, upload }) in self.streams.iter_mut().enumerate() {
            let request = Request::Pass { stream, sources: sources.clone(), is_last };
            agent.receive(&request, |changes| {
                let copied = io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, changes), upload);
                copied.map_err(|e| format!("cannot copy the volumes to {}: {e}", switch.node))
            })?;

            // The node should not flush gigabytes while the site is down.
            if !is_last {
                upload.await_checkpoint()?;
            }
        }
        Ok(self.bytes() - before)
    }

    /// Copies while the containers run, until little is left.
    pub fn catch_up(&mut self, agent: &mut Agent) -> CliResult {
        for _ in 0..LIVE_PASSES_MAX {
            let began = Instant::now();
            self.pass(agent, false)?;
            if began.elapsed() < SHORT_PASS {
                break;
            }
        }
        Ok(())
    }

    /// Sends the last changes, waits until the copies are durable, and returns the size of those changes.
    pub fn finish(&mut self, agent: &mut Agent) -> CliResult<u64> {
        let bytes = self.pass(agent, true)?;
        for Stream { switch, upload, .. } in self.streams.drain(..) {
            upload.finish()?;
            self.finished.push(switch);
        }
        Ok(bytes)
    }

    /// Makes the finished copies the volumes' data.
    pub fn switch(self, jobs: &Jobs<'_>) -> CliResult {
        self.finished.into_iter().try_for_each(|switch| fill::commit(jobs, &self.view, switch))
    }
}
