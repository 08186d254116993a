//! Relays Docker's volumes from the agent to the nodes.

use super::protocol::{Agent, Request};
use crate::CliResult;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader};
use std::time::{Duration, Instant};
use synod_adoption::VolumeCopy;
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
    /// Docker's directories, by their names in the stream.
    directories: BTreeMap<String, String>,
    upload: Upload,
}

/// Unfinished copies of all volumes. Dropping them deletes them.
pub(super) struct Copies {
    /// The snapshot in which they were planned.
    view: JobSnapshot,
    streams: Vec<Stream>,
}

/// Chooses the volumes' nodes. `sources` has Docker's directory for each volume.
pub(super) fn plan(
    view: &JobSnapshot,
    project: &Project,
    sources: &BTreeMap<String, String>,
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
        sources: &BTreeMap<String, String>,
    ) -> CliResult<Copies> {
        let mut streams = Vec::new();
        for switch in switches {
            let ids = switch.copies().into_iter();
            let directories =
                ids.map(|id| (volume_label(&id.key()), sources[&id.name].clone())).collect();
            let upload = Upload::start(jobs.context, &view, &switch)?;
            streams.push(Stream { switch, directories, upload });
        }
        Ok(Copies { view, streams })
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
        for (stream, Stream { switch, directories, upload }) in self.streams.iter_mut().enumerate()
        {
            let request = Request::Pass { stream, directories: directories.clone(), is_last };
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

    /// Sends the last changes, makes the copies the volumes' data, and returns the size of those changes.
    pub fn switch(mut self, agent: &mut Agent, jobs: &Jobs<'_>) -> CliResult<u64> {
        let bytes = self.pass(agent, true)?;
        for Stream { switch, upload, .. } in self.streams {
            upload.finish()?;
            fill::commit(jobs, &self.view, switch)?;
        }
        Ok(bytes)
    }
}
