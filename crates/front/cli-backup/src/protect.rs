//! The commands that protect backups from a stolen access key, and that undo its damage.

use crate::location::second_variable;
use crate::{CliResult, LocationArgs, SourceArgs};
use serde_json::{Value, json};
use std::io::ErrorKind;
use synod_backup::{BackupError, CopyReport, Repair, Target};
use synod_cli::client::OutputFormat;
use synod_cli::host;
use synod_cli_base::{note, printable};
use synod_formats::format_timestamp_ms;
use synod_jobs_client::now_ms;
use synod_operations::{Backups, Location};
use synod_s3_client::time::DAY_MS;

const REPAIR_REACH_MS: u64 = 7 * DAY_MS;

fn print(source: &SourceArgs, json: &Value, lines: &[String]) {
    match source.output {
        OutputFormat::Json => println!("{json}"),
        OutputFormat::Text => lines.iter().for_each(|line| println!("{}", printable(line))),
    }
}

pub(super) fn test_key(source: &SourceArgs) -> CliResult {
    let rights = source.location.locate()?.target.test_key().map_err(|e| e.to_string())?;

    let mut json = json!(rights);
    json["survives_theft"] = rights.survives_theft().into();
    print(source, &json, &rights.describe());
    Ok(())
}

pub(super) fn extend_locks(source: &SourceArgs) -> CliResult {
    let repository = source.location.locate()?.open()?;
    let extension = repository.extend_locks().map_err(|e| e.to_string())?;

    let files = extension.files;
    let line = extension
        .lock
        .as_ref()
        .map(|lock| format!("locked {files} files for {} d from now", lock.days));
    print(source, &json!(extension), line.as_slice());
    if extension.lock.is_none() {
        return Err("nothing was locked: the target has no default retention of Object Lock, or the key may not read it".into());
    }
    if let Some(id) = extension.damaged.last() {
        return Err(format!(
            "backup {id} has lost files, whose earlier versions will lose their locks: run `synod backup repair --since TIME`"
        ));
    }
    Ok(())
}

pub(super) fn copy(
    source: &SourceArgs,
    to: &str,
    cluster: Option<&str>,
    archives_only: bool,
    skip_damaged: bool,
) -> CliResult {
    let from = source.location.locate()?;
    let target = Target::parse(to, second_variable, note)?;
    if target.is_same_place(&from.target) {
        return Err("--to names the target that has the backups: choose another".into());
    }
    if let Some(warning) = target.check_location()? {
        note(&format!("warning: {warning}"));
    }

    let second = Location { name: to.to_owned(), target, key: from.key.clone(), own_cluster: None };
    source.location.key.check_outside(&second)?;
    let second = second.open()?;
    host::without_cluster(source.output).host.release_on_interrupt(&second)?;

    note(&printable(&format!("copying the backups to {to}")));
    let first = from.open()?;
    let report = match cluster.filter(|_| archives_only) {
        Some(cluster) => synod_backup::copy_archives(&first, &second, cluster)
            .map(|archives| CopyReport { archives, ..CopyReport::default() }),
        None => synod_backup::copy(&first, &second, cluster),
    };
    let report = report.map_err(|e| e.to_string())?;
    for (id, reason) in &report.skipped {
        note(&printable(&format!("warning: the earlier backup {id} was not copied: {reason}")));
    }

    let mut lines = Vec::from_iter(report.backups.iter().map(|id| format!("{to} has backup {id}")));
    for (service, until_ms) in &report.archives {
        lines.push(format!(
            "{to} has the WAL of {service} up to {}",
            format_timestamp_ms(*until_ms)
        ));
    }
    print(source, &json!(report), &lines);

    if report.skipped.is_empty() || skip_damaged {
        return Ok(());
    }
    Err("not all backups were copied; to accept the loss of the damaged ones, pass --skip-damaged"
        .into())
}

pub(super) fn repair(source: &SourceArgs, since_ms: Option<u64>) -> CliResult {
    let Location { target, key, .. } = source.location.locate()?;
    let since_ms = since_ms.unwrap_or(now_ms().saturating_sub(REPAIR_REACH_MS));
    let since = format_timestamp_ms(since_ms);
    note(&format!("putting back the files that were deleted or overwritten since {since}"));

    let repair = Repair::begin(target, key).map_err(|e| e.to_string())?;
    host::without_cluster(source.output).host.release_on_interrupt(&repair.repository)?;
    let report = repair.run(since_ms).map_err(|e| e.to_string())?;

    let mut lines = Vec::from_iter(report.restored.iter().map(|name| format!("put back {name}")));
    lines
        .extend(report.unusable.iter().map(|name| format!("hid {name}, which cannot be restored")));
    lines.push(format!("put back {} files of data: now run `synod backup check`", report.files));
    print(source, &json!(report), &lines);

    let (backups, unreadable) = repair.repository.manifests().map_err(|e| e.to_string())?;
    if backups.is_empty() || !unreadable.is_empty() {
        return Err("backups are still missing or damaged: try an earlier --since".into());
    }
    Ok(())
}

/// Returns the value of `--as-of`, null if the newest backup needs none, or false if the bucket shows no versions.
pub(super) fn salvage_time(location: &LocationArgs) -> CliResult<Value> {
    let Location { target, key, .. } = location.locate()?;
    match synod_backup::salvage_time(target, &key) {
        Ok(time_ms) => Ok(json!(time_ms.map(format_timestamp_ms))),
        Err(BackupError::Target(e)) if e.kind() == ErrorKind::Unsupported => Ok(json!(false)),
        Err(e) => Err(e.to_string()),
    }
}

/// Tells the user of a target with missing or damaged backups whether its earlier versions have them.
pub(super) fn advise_earlier_time(location: &LocationArgs) {
    if location.as_of.is_none()
        && let Ok(Value::String(time)) = salvage_time(location)
    {
        note(&format!(
            "files were deleted or overwritten, but the bucket has their earlier versions: add `--as-of {time}` \
             to read them, or put them back with `synod backup repair`"
        ));
    }
}
