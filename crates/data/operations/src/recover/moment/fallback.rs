//! Returns a database to the data of its former primary, after the replay of a moment has failed.

use super::{Recovery, saved_keys};
use crate::OpResult;
use crate::load::{Loader, POLL_INTERVAL};
use crate::volume_transfer::{self, Reseeder};
use std::time::{Duration, Instant};
use synod_jobs::SeedSource;

/// How long a node may take to report the replaced directory as an orphan.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(90);

/// Returns false if the restored data may have had clients, or there was no primary to return to.
fn fall_back(recovery: &Recovery<'_>, loader: &Loader<'_>, failed: Reseeder<'_>) -> OpResult<bool> {
    let (job, started) = (failed.job, Instant::now());
    let (view, seed, source) = loop {
        let view = loader.view()?;
        let Some((seed, created_ms)) = view.due_fallback(job, failed.seed) else {
            return Ok(false);
        };
        let source = view
            .orphaned_volumes()
            .find(|(_, id)| {
                job.owns(&id.name) && (id.instance, id.created_ms) == (seed, created_ms)
            })
            .map(|(node, _)| SeedSource::Orphans(node.to_owned(), created_ms));
        if let Some(source) = source {
            break (view, seed, source);
        }
        if started.elapsed() > ORPHAN_TIMEOUT {
            return Err("no node that is up has the former primary's directory".into());
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    recovery
        .context
        .note(&format!("the replay has failed, so {} returns to its earlier data", job.name));
    // They only help to tell Patroni's keys from others, and the target may be down.
    let saved = saved_keys(recovery, job).unwrap_or_default();
    let reseeder = Reseeder { seed, ..failed };
    let switch = recovery.runtime.block_on(reseeder.plan(&view, source, saved))?;
    let switched = volume_transfer::switch(failed.context, failed.jobs, &switch, async { Ok(()) });
    recovery.runtime.block_on(switched)?;
    recovery.runtime.block_on(reseeder.finish(&switch.copies())).map(|()| true)
}

/// Falls back if a restore has failed in its replay, and adds the outcome to the reason.
pub(super) fn handle_failure(
    recovery: &Recovery<'_>,
    loader: &Loader<'_>,
    failed: Reseeder<'_>,
    reason: String,
) -> String {
    match fall_back(recovery, loader, failed) {
        Ok(false) => reason,
        Ok(true) => format!("{reason}. The database runs with its earlier data again"),
        Err(error) => {
            format!("{reason}. The database has not returned to its earlier data: {error}")
        }
    }
}
