//! Removes the trial of a backup if its command has died, or if production needs its room.

use crate::status::read_key;
use std::time::Duration;
use synod_backup::trials::TRIAL_LOCK_KEY;
use synod_client::{Access, Client, Condition};
use synod_jobs_client::{JobClient, now_ms};
use synod_jobs_records::PendingLoad;
use synod_jobs_records::state::keys::PENDING_LOADS;
use synod_jobs_records::state::records::decode;
use synod_jobs_records::volumes::trial::{end_trials, trial_must_give_way};
use synod_kv_coordination::prefix_range;
use synod_kv_runtime::MemberHandle;
use synod_kv_state::KeyValue;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(super) fn list(handle: &MemberHandle, prefix: &str) -> Result<Vec<KeyValue>, String> {
    let page = handle.published().page(&prefix_range(prefix.as_bytes()), usize::MAX, usize::MAX);
    page.map_err(|e| format!("cannot read {prefix}: {e}"))
}

async fn sweep(handle: &MemberHandle, endpoint: &str, access: &Access) -> Result<(), String> {
    // Only a trial's load names a directory.
    let directory = |kv: &KeyValue| decode::<PendingLoad>(&kv.value)?.directory;
    if !handle.is_leader() || list(handle, PENDING_LOADS)?.iter().all(|kv| directory(kv).is_none())
    {
        return Ok(());
    }
    let lock = read_key(handle, TRIAL_LOCK_KEY)?.map_or(0, |kv| kv.mod_revision);
    let client = Client::connect_as([endpoint.to_owned()], access).await;
    let jobs = JobClient::new(client.map_err(|e| e.to_string())?);
    let view = jobs.view().await.map_err(|e| e.to_string())?;
    let decide = move || match lock == 0 || trial_must_give_way(&view, now_ms()) {
        true => end_trials(&view, now_ms()),
        false => Vec::new(),
    };
    for mut write in synod_task::spawn_blocking(decide).await.map_err(|e| e.to_string())? {
        let reason = if lock == 0 { "its command has ended" } else { "production needs its room" };
        tracing::info!(reason, "removing the trial of a backup");
        write.conditions.push(Condition::Modified(TRIAL_LOCK_KEY.into(), lock));
        jobs.commit(write).await.map_err(|e| e.to_string())?;
    }
    Ok(())
}

/// Runs on every member, and acts while it leads.
pub(super) async fn supervise(handle: MemberHandle, endpoint: String, access: Access) {
    loop {
        synod_kv_runtime::sleep_aligned(POLL_INTERVAL).await;
        if let Err(error) = sweep(&handle, &endpoint, &access).await {
            tracing::warn!(error, "cannot supervise the trials of backups");
        }
    }
}
