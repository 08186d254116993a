//! Compares the project's writable files with their volumes, before a deployment changes anything.
//! [`Project::apply_edits`] decides.

use super::ComposeArgs;
use super::directories::any_entry;
use crate::job::follow::Application;
use crate::job::with_timeout;
use crate::{CliResult, host};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use synod_api_records::upgrade::{UPGRADE_PATH, UpgradeStatus};
use synod_compose::{Answer, BindVolume, Edits, Project};
use synod_jobs_images::Archive;
use synod_jobs_records::{JobSnapshot, VolumeKey};
use synod_oci::project_files::{Comparison, Entry, Listing, Preferences, Proposal, Tree};
use synod_operations::volume_transfer::compare_project_files;

/// Decides which files each volume gets, and refuses the edits that would overwrite a container's writes.
/// `trees` has the entries of each local path that was packed.
pub(super) async fn check(
    application: Application<'_>,
    project: &mut Project,
    view: &JobSnapshot,
    (args, trees): (&ComposeArgs, &BTreeMap<String, Tree>),
) {
    let volumes = project.bind_volumes(view);
    for path in args.prefer_local.iter().chain(&args.prefer_volume) {
        if volumes.iter().all(|volume| place_in(&volume.source, path).is_none()) {
            let message = "--prefer-local and --prefer-volume need a path of a writable bind mount";
            project.findings.refuse(&path.display().to_string(), message);
        }
    }

    // A node that is not upgraded can neither compare these files nor read their mounts.
    if let Some(volume) = volumes.first()
        && let Err(reason) = check_upgraded(application).await
    {
        return project.findings.refuse(&volume.source, reason);
    }

    for volume in &volumes {
        let copies = view.volumes.iter().filter(|(key, stored)| {
            key.0 == volume.name && stored.record.initialized && !stored.record.removing
        });
        let keys = Vec::from_iter(copies.map(|(key, _)| key));
        let Some(first) = keys.first() else {
            project.deploy_files(volume, None, view);
            continue;
        };

        let filled_ms = volume.filled_ms(&view.volumes[*first].record, view);
        let edits = match read_edits(volume, args, trees, filled_ms) {
            Ok(edits) => edits,
            Err(reason) => {
                project.findings.refuse(&volume.source, reason);
                continue;
            }
        };

        let mut answers = Vec::new();
        while let Some(proposal) = project.apply_edits(&edits, &answers, view) {
            answers.push(compare(application, view, &keys, &proposal).await);
        }
    }
}

async fn check_upgraded(Application { connect, jobs, .. }: Application<'_>) -> CliResult {
    if with_timeout(connect, jobs.is_upgraded()).await? {
        return Ok(());
    }

    let progress = match jobs.client().fetch(UPGRADE_PATH).await {
        Ok(body) => {
            let status = serde_json::from_slice::<UpgradeStatus>(&body);
            status.map_err(|e| format!("invalid response: {e}"))?.progress()
        }
        // The previous version has no such page.
        Err(_) => Some("upgrade all nodes".to_owned()),
    };
    progress.map_or(Ok(()), |progress| Err(format!("an upgrade is not finished: {progress}")))
}

/// Returns the place of the user's `path` in a mount's volume, which is empty if it covers the whole mount.
fn place_in(source: &str, path: &Path) -> Option<String> {
    // The path may have been deleted, or may be a link that the directory holds.
    let resolve = |path: &Path| {
        let path = std::path::absolute(path).ok()?;
        let mut above = path.ancestors().skip(usize::from(path.file_name().is_some()));
        above.find_map(|dir| Some(dir.canonicalize().ok()?.join(path.strip_prefix(dir).ok()?)))
    };

    let path = resolve(path)?;
    let sources = [resolve(source.as_ref()), Path::new(source).canonicalize().ok()];
    sources.into_iter().flatten().find_map(|source| match path.strip_prefix(&source) {
        Ok(rest) => Some(rest.to_string_lossy().into_owned()),
        Err(_) => source.starts_with(&path).then(String::new),
    })
}

fn read_edits<'a>(
    volume: &'a BindVolume,
    args: &ComposeArgs,
    trees: &BTreeMap<String, Tree>,
    filled_ms: u64,
) -> CliResult<Edits<'a>> {
    let source = Path::new(&volume.source);
    let file = volume.files.as_ref().and_then(|files| files.file.as_ref());
    let places = |paths: &[PathBuf]| {
        let places = paths.iter().filter_map(|path| place_in(&volume.source, path));
        places.map(|place| file.cloned().unwrap_or(place)).collect()
    };

    let here = std::env::current_dir().unwrap_or_default();
    let relative = source.strip_prefix(here).map(|rest| Path::new(".").join(rest));
    let mut edits = Edits {
        volume,
        argument: relative.unwrap_or_else(|_| source.into()),
        preferences: Preferences {
            local: places(&args.prefer_local),
            volume: places(&args.prefer_volume),
            unedited: Vec::new(),
        },
        touched: BTreeSet::new(),
        tree: trees.get(&volume.source).cloned().unwrap_or_default(),
        listing: Listing { filled_ms, directories: BTreeMap::new() },
    };
    if volume.needs_times() {
        edits.touched = touched_files(source, file, filled_ms);
        edits.touched.retain(|path| !edits.preferences.leaves_out(path));
    }

    // A later checkout has never had the data of a small directory.
    let is_later = volume.files.is_some() && is_created_after(source, filled_ms);
    if volume.needs_times() && file.is_none() && !is_later {
        edits.listing.directories = touched_directories(source, filled_ms);
        edits.listing.directories.retain(|path, _| !edits.preferences.leaves_out(path));
    }

    for path in edits.touched.iter().filter(|_| volume.files.is_none()) {
        let kind = File::open(source.join(path)).and_then(Archive::describe_file).map_err(|e| {
            let argument = edits.argument_of("");
            format!("{path}: {e}; to deploy without it, pass --prefer-volume {argument}")
        })?;
        edits.tree.insert(path.clone(), Entry { kind, mode: 0 });
    }
    Ok(edits)
}

fn is_created_after(path: &Path, since_ms: u64) -> bool {
    let created = path.metadata().and_then(|metadata| metadata.created());
    created.is_ok_and(|time| time > UNIX_EPOCH + Duration::from_millis(since_ms))
}

fn has_changed(metadata: &Metadata, since_ms: u64) -> bool {
    // Unlike the time of modification, `cp -p` and `tar` cannot set this one.
    let changed_ms = metadata.ctime().saturating_mul(1_000) + metadata.ctime_nsec() / 1_000_000;
    changed_ms > since_ms as i64
}

/// Returns the names in each readable directory of a mount that may have lost an entry since a time.
fn touched_directories(source: &Path, since_ms: u64) -> BTreeMap<String, BTreeSet<String>> {
    let mut directories = BTreeMap::new();
    let mut visit = |path: &Path, metadata: &Metadata| {
        if metadata.is_dir() && has_changed(metadata, since_ms) {
            let names = std::fs::read_dir(source.join(path)).and_then(|entries| {
                entries.map(|it| Ok(it?.file_name().to_string_lossy().into_owned())).collect()
            });
            directories.extend(names.map(|names| (path.to_string_lossy().into_owned(), names)));
        }
        false
    };

    if let Ok(metadata) = source.metadata() {
        visit(Path::new(""), &metadata);
        let _ = any_entry(source, &mut visit);
    }
    directories
}

/// Returns the files of a mount that may have changed since a time. `file` names a single file.
fn touched_files(source: &Path, file: Option<&String>, since_ms: u64) -> BTreeSet<String> {
    let is_touched = |metadata: &Metadata| metadata.is_file() && has_changed(metadata, since_ms);
    if let Some(name) = file {
        let is_old = source.metadata().is_ok_and(|metadata| !is_touched(&metadata));
        return BTreeSet::from_iter((!is_old).then(|| name.clone()));
    }

    // A database's directory may belong to the container's user, and then has none of this user's edits.
    let mut files = BTreeSet::new();
    let _ = any_entry(source, &mut |path, metadata| {
        files.extend(is_touched(metadata).then(|| path.to_string_lossy().into_owned()));
        false
    });
    files
}

/// Asks the node of each copy of a volume. There are several if each replica has its own.
async fn compare(
    application: Application<'_>,
    view: &JobSnapshot,
    keys: &[&VolumeKey],
    proposal: &Proposal,
) -> Answer {
    let context = host::context(application.connect);
    let mut all = Comparison::default();
    for key in keys.iter().rev() {
        let compared = compare_project_files(&context, view, key, proposal).await;
        let Comparison { marker, merge } = compared.map_err(|reason| {
            format!("cannot compare your changes with volume {}: {reason}", key.0)
        })?;

        all.marker = marker;
        all.merge.changes.extend(merge.changes);
        all.merge.conflicts.extend(merge.conflicts);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preference_names_a_place_in_the_volume() {
        let dir = tempfile::tempdir().unwrap();
        let html = dir.path().join("html");
        std::fs::create_dir(&html).unwrap();
        let place = |path: &str| place_in(html.to_str().unwrap(), &dir.path().join(path));

        assert_eq!(place("html/deleted/a.css").as_deref(), Some("deleted/a.css"));
        assert_eq!(place("html/../html/a").as_deref(), Some("a"));
        assert_eq!(["html/", "."].map(place), [Some(String::new()), Some(String::new())]);
        assert_eq!(place("html2"), None);
    }
}
