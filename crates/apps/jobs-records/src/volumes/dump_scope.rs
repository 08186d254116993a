//! Decides which of a service's mounts its own dump command stands for.
//!
//! **Invariant**: a dump takes the place of a volume's files only if the user has named the volume, a
//! database keeps its data there, or the service writes nowhere else.

use crate::{DUMP_VARIABLE, Job, VolumeMount};
use std::collections::BTreeSet;

/// The variable that lists the volumes and host paths whose data the dump command writes.
pub const DUMP_SCOPE_VARIABLE: &str = "SYNOD_BACKUP_DUMP_OF";

/// The data that a service's dump command writes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DumpScope<'a> {
    /// The names of volumes that the service owns.
    pub volumes: BTreeSet<&'a str>,
    pub host_paths: BTreeSet<&'a str>,
    /// Whether nothing shows which of the volumes it has, so that their files are copied too.
    pub is_guess: bool,
}

impl DumpScope<'_> {
    /// Returns whether backups have the dump instead of this volume's files.
    pub fn replaces_files_of(&self, volume: &str) -> bool {
        !self.is_guess && self.volumes.contains(volume)
    }
}

/// A volume or a host path that a dump could stand for.
struct Candidate<'a> {
    /// The volume's name, or the path on the machine.
    source: &'a str,
    path: &'a str,
    /// Whether the service may keep its own data there.
    is_plausible: bool,
}

impl Job {
    /// Returns whether a variable's list has a mount's source or its path.
    pub(super) fn lists_mount(&self, variable: &str, source: &str, path: &str) -> bool {
        let listed = self.command_in(variable).unwrap_or_default().split(',');
        let mut listed = listed.map(|entry| entry.trim().trim_end_matches('/'));
        listed
            .any(|entry| !entry.is_empty() && [source, path.trim_end_matches('/')].contains(&entry))
    }

    fn dump_candidates(&self) -> Vec<Candidate<'_>> {
        let volumes = self.own_volumes().map(|volume| Candidate {
            source: &volume.name,
            path: &volume.path,
            is_plausible: !self.is_read_only(volume)
                && !self.excludes_from_backups(&volume.name)
                && self.mount_at(&volume.path).is_none_or(|mount| mount.volume_file().is_none()),
        });

        // The command runs in one instance, which sees the paths of only one machine.
        let host_paths = self.host_data().filter(|_| self.is_service && !self.every_node);
        let host_paths = host_paths.map(|(source, path)| Candidate {
            source,
            path,
            is_plausible: !self.excludes_from_backups(source),
        });
        volumes.chain(host_paths).collect()
    }

    /// Returns what the job's dump command stands for, which is nothing if it has none.
    pub fn dump_scope(&self) -> DumpScope<'_> {
        if self.command_in(DUMP_VARIABLE).is_none() {
            return DumpScope::default();
        }

        let candidates = self.dump_candidates();
        let select = |is_wanted: &dyn Fn(&Candidate<'_>) -> bool| {
            let wanted = candidates.iter().filter(|candidate| is_wanted(candidate));
            BTreeSet::from_iter(wanted.map(|candidate| candidate.source))
        };
        let named = select(&|one| self.lists_mount(DUMP_SCOPE_VARIABLE, one.source, one.path));
        let databases =
            select(&|one| self.database_in(&VolumeMount::new(one.source, one.path)).is_some());
        let plausible = select(&|one| one.is_plausible);

        // A list that names nothing is misspelt, and must cost neither the dump nor the files.
        let known = match self.command_in(DUMP_SCOPE_VARIABLE) {
            Some(_) => named,
            None if !databases.is_empty() => databases,
            None if plausible.len() == 1 => plausible,
            None => BTreeSet::new(),
        };
        if known.is_empty() {
            let volumes = self.own_volumes().map(|volume| volume.name.as_str()).collect();
            let is_guess =
                self.own_volumes().any(|volume| !self.excludes_from_backups(&volume.name));
            return DumpScope { volumes, host_paths: BTreeSet::new(), is_guess };
        }

        let (host_paths, volumes) = known.into_iter().partition(|source| source.starts_with('/'));
        DumpScope { volumes, host_paths, is_guess: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Isolation, PinnedImage};
    use synod_oci::{Mount, MountSource};

    const POSTGRES: &str = "/var/lib/postgresql/data";

    /// Returns what the dump of a service with these mounts and settings stands for.
    fn scope(mounts: &[(&str, &str)], settings: &[(&str, &str)]) -> String {
        let image = Some(PinnedImage { name: "app".into(), digest: None });
        let mut job = Job { image, ..Job::service("db") };
        let mut isolation = Isolation::default();
        for (source, path) in mounts {
            if source.starts_with('/') {
                let source = MountSource::Host(source.to_string());
                let mount = Mount { path: path.to_string(), read_only: false, source };
                isolation.container.mounts.push(mount);
            } else {
                job.volumes.push(VolumeMount::new(*source, *path));
            }
        }
        job.isolation = Some(isolation);
        job.env.insert(DUMP_VARIABLE.into(), "dump".into());
        job.env.extend(settings.iter().map(|(name, value)| (name.to_string(), value.to_string())));

        let DumpScope { volumes, host_paths, is_guess } = job.dump_scope();
        let guess = is_guess.then_some("?");
        Vec::from_iter(volumes.into_iter().chain(host_paths).chain(guess)).join(" ")
    }

    #[test]
    fn dump_of_a_database_stands_for_no_other_mount() {
        assert_eq!(scope(&[("pg", POSTGRES), ("dumps", "/backups")], &[]), "pg");
        assert_eq!(scope(&[("/srv/pg", POSTGRES), ("dumps", "/backups")], &[]), "/srv/pg");
    }

    #[test]
    fn dump_stands_for_the_only_mount_with_data() {
        assert_eq!(scope(&[("rows", "/rows"), ("/run/app", "/sockets")], &[]), "rows");
        assert_eq!(scope(&[("/srv/media", "/media")], &[]), "/srv/media");

        let mounts = [("rows", "/rows"), ("cache", "/cache")];
        assert_eq!(scope(&mounts, &[("SYNOD_BACKUP_EXCLUDE", "/cache/")]), "rows");
    }

    #[test]
    fn dump_replaces_none_of_several_mounts_until_they_are_named() {
        let mounts = [("rows", "/rows"), ("uploads", "/uploads"), ("/srv/media", "/media")];
        assert_eq!(scope(&mounts, &[]), "rows uploads ?");
        assert_eq!(scope(&mounts, &[(DUMP_SCOPE_VARIABLE, "/row")]), "rows uploads ?");
        assert_eq!(scope(&mounts, &[(DUMP_SCOPE_VARIABLE, "rows, /media")]), "rows /srv/media");
    }
}
