//! The part of a standby's node in a failover: it has the images ready, and promotes the copy when asked.

use super::{Site, on_thread, seal};
use crate::task_runner::AgentContext;
use crate::volumes::DATA_DIR;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use synod_jobs::exec::VOLUMES_DIR;
use synod_jobs::model::volumes::standby::{StandbyRecord, StandbyReport};
use synod_jobs::{Digest, VolumeId};
use tokio::task::JoinSet;

const PROMOTION_RETRY_DELAY: Duration = Duration::from_secs(5);
const PULL_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The images that stay unpacked, so that a failover does not wait for them.
#[derive(Default)]
pub(super) struct ReadyImages(BTreeMap<Digest, JoinSet<()>>);

impl ReadyImages {
    pub fn update<'a>(
        &mut self,
        agent: &Arc<AgentContext>,
        records: impl Iterator<Item = &'a StandbyRecord>,
    ) {
        let armed = records.filter_map(|record| record.armed.as_ref());
        let wanted = BTreeSet::from_iter(armed.flat_map(|armed| armed.images.iter().cloned()));
        self.0.retain(|digest, _| wanted.contains(digest));
        for digest in wanted {
            let start = |digest: &Digest| JoinSet::from_iter([pin(agent.clone(), digest.clone())]);
            self.0.entry(digest).or_insert_with_key(start);
        }
    }
}

async fn pin(agent: Arc<AgentContext>, digest: Digest) {
    let Some(containers) = &agent.containers else { return };
    loop {
        match containers.image(&agent, &digest).await {
            Ok(_pinned) => std::future::pending::<()>().await,
            Err(error) => tracing::warn!(error, "cannot pull an image for a standby; retrying"),
        }
        tokio::time::sleep(PULL_RETRY_DELAY).await;
    }
}

/// Returns the copy's time, once each volume has its new directory.
fn make_directories(jobs_dir: &Path, id: u64, volumes: &[VolumeId]) -> io::Result<u64> {
    let exists = |old: &VolumeId| {
        let new = VolumeId { created_ms: id, ..old.clone() };
        jobs_dir.join(VOLUMES_DIR).join(new.dir_name()).join(DATA_DIR).is_dir()
    };
    let copied_ms = seal(jobs_dir, id)?.filter(|_| volumes.iter().all(exists));
    copied_ms.ok_or_else(|| io::Error::other("the standby has no copy of these volumes"))
}

pub(super) async fn promote(site: &Site, id: u64, record: StandbyRecord) {
    let last = site.reports.borrow().get(&id).cloned().unwrap_or_default();
    let mut report = StandbyReport { id, application: record.application, ..last };
    let jobs_dir = site.agent.settings.dir.clone();
    let volumes = record.volumes;
    let work = move || make_directories(&jobs_dir, id, &volumes);

    // The report of the damage has crossed the scheduler's decision, and its flag may not be on disk.
    if report.is_damaged {
        return;
    }

    loop {
        let made = on_thread(work.clone()).await;
        report.is_damaged = made.as_ref().is_err_and(synod_volume_archive::is_damage);
        (report.copied_ms, report.is_promoted) = (made.as_ref().ok().copied(), made.is_ok());
        report.is_sealed |= made.is_ok();
        report.error = made.is_err().then(|| "it cannot be promoted; see its node's log".into());
        site.publish(&report);
        let Err(e) = made else { return };
        tracing::warn!(error = %e, "cannot promote a standby; retrying");
        tokio::time::sleep(PROMOTION_RETRY_DELAY).await;
    }
}
