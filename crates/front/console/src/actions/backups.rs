//! Submits an application's backups and restores, which a node then runs as commands.

use super::call::{Call, Outcome, Receipt, Refusal};
use serde_json::json;
use synod_jobs_records::api::methods;
use synod_jobs_records::volumes::operations::{
    BackupSelection, Command, Kind, Operation, OperationQuery, VolumeBackups, VolumeRestore,
};
use synod_jobs_records::volumes::status::newest_replica_ms;
use synod_jobs_records::{DEFAULT_APPLICATION, JobSnapshot, VolumeKey, volume_label};

fn operation_id(call: &Call) -> Result<String, Refusal> {
    Ok(format!("{:012x}", call.request_id()?))
}

async fn submit(call: &Call, command: Command) -> Outcome {
    let is_json = command.kind() == Kind::VolumeBackups;
    let mut request = synod_changes::operation_request(Some(&call.name), command, is_json);
    request.id = operation_id(call)?;
    match call.jobs.call::<methods::Operate>(&request).await? {
        true => Ok(Receipt::following(json!({ "operation": request.id }))),
        false => Err(Refusal::conflict(
            "nothing was done: the cluster has no target for backups, or refuses writes",
        )),
    }
}

pub(super) async fn create(call: Call) -> Outcome {
    if call.name == DEFAULT_APPLICATION {
        return Err(Refusal::conflict(
            "only the cluster's backups have the jobs without an application",
        ));
    }
    submit(&call, Command::BackupCreate).await
}

/// Returns the application's volume that the parameter `volume` names, as `NAME/NUMBER`.
fn volume_of(call: &Call, view: &JobSnapshot) -> Result<VolumeKey, Refusal> {
    let label = call.required("volume")?;
    let own = view.volumes.iter().filter(|(_, it)| it.record.application_name() == call.name);
    let found = own.map(|(key, _)| key).find(|key| volume_label(key) == label).cloned();
    found.ok_or_else(|| Refusal::conflict(format!("{} has no volume {label:?}", call.name)))
}

/// Each line of the operation's output is a copy of the volume, as JSON.
pub(super) async fn list(call: Call) -> Outcome {
    let key = volume_of(&call, &call.view(&call.name).await?)?;
    let options = VolumeBackups { volume: volume_label(&key) };
    submit(&call, Command::VolumeBackups(options)).await
}

/// Returns the operation that this request has submitted before. If that exists but cannot be read, the
/// job API still refuses a second one with its ID.
async fn earlier_attempt(call: &Call) -> Option<Operation> {
    let query = OperationQuery { id: Some(operation_id(call).ok()?), ..OperationQuery::default() };
    call.jobs.call::<methods::Operations>(&query).await.ok()?.pop()
}

/// Replaces a volume's data with that of the parameter `backup`.
pub(super) async fn restore(call: Call, dry_run: bool) -> Outcome {
    if !dry_run && call.query.get("confirm") != Some(&call.name) {
        return Err(Refusal::invalid("nothing was changed: confirm with the application's name"));
    }
    let view = call.view(&call.name).await?;
    let key = volume_of(&call, &view)?;
    let backup = call.required("backup")?;
    // A restore changes this time, and the job API takes only an equal request for a repetition.
    let seen_ms = match earlier_attempt(&call).await.map(|earlier| earlier.request.command) {
        Some(Command::VolumeRestore(earlier)) => earlier.seen_ms,
        _ => newest_replica_ms(&view.jobs, &view.volumes, &key),
    };

    let options = VolumeRestore {
        volume: volume_label(&key),
        selection: BackupSelection { backup: Some(backup), cluster: None },
        replace: true,
        seen_ms,
        dry_run,
        ..VolumeRestore::default()
    };
    submit(&call, Command::VolumeRestore(options)).await
}
