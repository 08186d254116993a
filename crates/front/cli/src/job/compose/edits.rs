//! Compares the project's writable files with their volumes, before a deployment changes anything.

use super::ComposeArgs;
use super::directories::any_entry;
use crate::job::follow::Application;
use crate::{CliResult, host};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use synod_compose::{BindVolume, Project};
use synod_jobs_records::{Archive, JobSnapshot, VolumeKey};
use synod_oci::project_files::{
    Change, Comparison, Entry, Merge, Preferences, ProjectFiles, Proposal, Tree, has_same_files,
};
use synod_operations::volume_transfer::compare_project_files;

/// The files that a message names.
const NAMES_MAX: usize = 5;
/// The paths that a job's spec may list as left out.
const LEFT_OUT_MAX: usize = 500;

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

    for volume in &volumes {
        let places = |paths: &[PathBuf]| {
            paths.iter().filter_map(|path| place_in(&volume.source, path)).collect()
        };
        let preferences =
            Preferences { local: places(&args.prefer_local), volume: places(&args.prefer_volume) };

        let copies = view.volumes.iter().filter(|(key, stored)| {
            key.0 == volume.name && stored.record.initialized && !stored.record.removing
        });
        let keys = Vec::from_iter(copies.map(|(key, _)| key.clone()));
        if keys.is_empty() {
            project.deploy_files(volume, None, view);
            continue;
        }

        let check = Check { application, view, volume, keys };
        let checked = match volume.proposal() {
            Some(files) => {
                let tree = trees.get(&volume.source).cloned().unwrap_or_default();
                let files = ProjectFiles { preferences, ..files };
                check.upload(project, Proposal { files, tree, is_partial: false }).await
            }
            None => check.large_directory(project, preferences).await,
        };
        if let Err(reason) = checked {
            project.findings.refuse(&volume.source, reason);
        }
    }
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

fn list<'a>(paths: impl IntoIterator<Item = &'a String>) -> String {
    let paths = Vec::from_iter(paths.into_iter().map(String::as_str));
    match paths.split_at_checked(NAMES_MAX) {
        Some((named, rest @ [_, ..])) => format!("{} and {} more", named.join(", "), rest.len()),
        _ => paths.join(", "),
    }
}

/// The check of one volume that has data.
struct Check<'a> {
    application: Application<'a>,
    view: &'a JobSnapshot,
    volume: &'a BindVolume,
    /// Several if each replica has its own.
    keys: Vec<VolumeKey>,
}

impl Check<'_> {
    async fn compare(&self, proposal: &Proposal) -> CliResult<Comparison> {
        let context = host::context(self.application.connect);
        let mut all = Comparison::default();
        for key in self.keys.iter().rev() {
            let compared = compare_project_files(&context, self.view, key, proposal).await;
            let Comparison { marker, merge } = compared.map_err(|reason| {
                format!("cannot compare your changes with volume {}: {reason}", key.0)
            })?;

            all.marker = marker;
            all.merge.changes.extend(merge.changes);
            all.merge.conflicts.extend(merge.conflicts);
        }
        Ok(all)
    }

    async fn upload(&self, project: &mut Project, mut proposal: Proposal) -> CliResult {
        let Check { view, volume, .. } = *self;
        let content = proposal.files.content.clone();
        let is_deployed =
            |files: &ProjectFiles| has_same_files(files.content.as_ref(), content.as_ref());

        // A volume that was streamed, imported or adopted has files that no release knows.
        let lacks_base = volume.deployed.is_empty() && proposal.files.file.is_none();
        let touched = if lacks_base { self.touched_files() } else { BTreeSet::new() };

        let mut comparison = match self.compare(&proposal).await {
            Ok(comparison) => comparison,
            // A machine that is down must not hold up a deployment that has nothing for its volume.
            Err(_) if lacks_base && touched.is_empty() => {
                project.keep_files(volume, view);
                return Ok(());
            }
            Err(_) if !volume.deployed.is_empty() && volume.deployed.iter().all(is_deployed) => {
                project.deploy_files(volume, None, view);
                return Ok(());
            }
            Err(reason) => return Err(reason),
        };

        let asked = proposal.files.preferences.clone();
        let preferences = &mut proposal.files.preferences;
        if lacks_base && comparison.marker.is_none() {
            // Where the user has changed nothing since the copy, the difference is the container's.
            let Merge { changes, conflicts } = &comparison.merge;
            let is_touched =
                |path: &String| touched.iter().any(|file| Path::new(file).starts_with(path));
            let differing = changes.keys().chain(conflicts).cloned();
            let (edited, stale): (Vec<_>, Vec<_>) = differing.partition(is_touched);

            if edited.is_empty() && asked.is_empty() {
                project.keep_files(volume, view);
                return Ok(());
            }
            if stale.len() > LEFT_OUT_MAX {
                return Err(self.describe_unmergeable(&edited));
            }
            preferences.volume.extend(stale);
        } else if let Some(pending) = volume.pending(comparison.marker.as_ref())
            && asked.is_empty()
        {
            // The user's decisions stand until a container has started with them.
            if is_deployed(pending) {
                preferences.clone_from(&pending.preferences);
            } else if comparison.marker.is_none() {
                preferences.volume.clone_from(&pending.preferences.volume);
            }
        }
        if proposal.files.preferences != asked {
            comparison = self.compare(&proposal).await?;
        }

        let Comparison { marker, merge } = comparison;
        if !merge.conflicts.is_empty() {
            return Err(self.describe_conflicts(&proposal, &merge.conflicts));
        }
        if let Some(path) = merge.changes.keys().find(|path| path.contains('\u{fffd}')) {
            return Err(format!(
                "{path} cannot be updated, because its name is not UTF-8: rename it"
            ));
        }

        project.deploy_files(volume, Some((&proposal.files, marker.as_ref())), view);
        for (verb, is_removal) in [("updates", false), ("deletes", true)] {
            let changes = merge.changes.iter();
            let changes = changes.filter(|(_, change)| (**change == Change::Remove) == is_removal);
            let names = list(changes.map(|(path, _)| path));
            if !names.is_empty() {
                let message = format!("the deployment {verb} {names} in volume {}", volume.name);
                project.findings.ignore(&volume.source, message);
            }
        }
        Ok(())
    }

    /// Refuses the edits in a directory that is not uploaded, unless its volume has them.
    async fn large_directory(&self, project: &mut Project, preferences: Preferences) -> CliResult {
        project.keep_files(self.volume, self.view);
        if preferences.volume.contains(&String::new()) {
            return Ok(());
        }

        let mut tree = Tree::new();
        for path in self.touched_files() {
            let file = std::fs::File::open(Path::new(&self.volume.source).join(&path));
            let kind = file.and_then(Archive::describe_file).map_err(|e| {
                format!(
                    "{path}: {e}; to deploy without it, pass --prefer-volume {}",
                    self.argument("")
                )
            })?;
            tree.insert(path, Entry { kind, mode: 0 });
        }
        if tree.is_empty() {
            return Ok(());
        }

        let files = ProjectFiles { preferences, ..ProjectFiles::default() };
        let merge = self.compare(&Proposal { files, tree, is_partial: true }).await?.merge;
        let edited = Vec::from_iter(merge.changes.into_keys().chain(merge.conflicts));
        if edited.is_empty() { Ok(()) } else { Err(self.describe_unmergeable(&edited)) }
    }

    /// Returns the local files that may have changed since the volume got its files. A copy from Docker ends
    /// after the volume's creation, and before its services are deployed.
    fn touched_files(&self) -> BTreeSet<String> {
        let key = &self.keys[0];
        let volume = &self.view.volumes[key].record;
        let users = self.view.volume_users(key).into_iter();
        let deployed_ms = users.filter_map(|name| Some(self.view.record(name)?.submitted_ms)).min();
        let created_ms = if volume.origin_ms > 0 { volume.origin_ms } else { volume.created_ms };
        let filled_ms = created_ms.max(deployed_ms.unwrap_or(0)) as i64;

        // A database's directory may belong to the container's user, and then has none of this user's edits.
        let mut files = BTreeSet::new();
        let _ = any_entry(self.volume.source.as_ref(), &mut |path, metadata| {
            // Unlike the time of modification, `cp -p` and `tar` cannot set this one.
            let changed_ms =
                metadata.ctime().saturating_mul(1_000) + metadata.ctime_nsec() / 1_000_000;
            if metadata.is_file() && changed_ms > filled_ms {
                files.insert(path.to_string_lossy().into_owned());
            }
            false
        });
        files
    }

    /// Returns a path in the mount as the user would type it.
    fn argument(&self, place: &str) -> String {
        let mut path = PathBuf::from(&self.volume.source);
        path.extend(Some(place).filter(|place| !place.is_empty()));

        let here = std::env::current_dir().unwrap_or_default();
        let relative = path.strip_prefix(here).map(|rest| Path::new(".").join(rest));
        synod_advice::quote_path(&relative.unwrap_or(path))
    }

    fn describe_conflicts(&self, proposal: &Proposal, conflicts: &BTreeSet<String>) -> String {
        let volume = &self.volume.name;
        let names = list(conflicts);
        let is_single = conflicts.len() == 1 && proposal.files.file.is_none();
        let path =
            self.argument(conflicts.first().filter(|_| is_single).map_or("", String::as_str));

        if proposal.tree.keys().all(|name| name.starts_with('.')) && proposal.files.file.is_none() {
            return format!(
                "the directory is missing or empty here, but volume {volume} has {names}. To keep the \
                 volume's files, pass --prefer-volume {path}; to delete them, pass --prefer-local {path}"
            );
        }
        format!(
            "both you and a container have changed {names} in volume {volume}. To keep the container's \
             version, pass --prefer-volume {path}; to replace it with yours, pass --prefer-local {path}. \
             `synod cp` fetches the container's version"
        )
    }

    fn describe_unmergeable(&self, edited: &[String]) -> String {
        format!(
            "your changes to {} cannot be merged into volume {}, because the directory is too large, \
             or has no mount of its own. Copy them with `synod cp`, or deploy without them: --prefer-volume {}",
            list(edited),
            self.volume.name,
            self.argument("")
        )
    }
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
