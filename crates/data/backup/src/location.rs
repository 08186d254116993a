//! Checks that a directory is a safe place for backups.

use crate::Target;
use std::path::{Path, PathBuf};

/// Resolves the links in a path whose last parts may not exist yet.
fn resolve(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolved = path.ancestors().find_map(|existing| {
        Some(existing.canonicalize().ok()?.join(path.strip_prefix(existing).ok()?))
    });
    resolved.unwrap_or_else(|| path.clone())
}

/// A line of `/etc/fstab` or `/proc/mounts`.
struct Mount<'a> {
    source: &'a str,
    point: PathBuf,
    /// Whether it is meant to show a part of a file system that is also mounted elsewhere.
    is_partial: bool,
}

fn parse_mounts(table: &str) -> impl Iterator<Item = Mount<'_>> {
    table.lines().filter(|line| !line.trim_start().starts_with('#')).filter_map(|line| {
        let mut fields = line.split_whitespace();
        let source = fields.next()?;
        let point = fields.next().filter(|p| p.starts_with('/'))?;
        let is_partial = fields.any(|field| field.contains("bind") || field.contains("subvol"));
        Some(Mount { source, point: point.replace("\\040", " ").into(), is_partial })
    })
}

/// Returns a mount point at or above `dir` that `fstab` lists and `mounts` does not.
fn missing_mount(dir: &Path, fstab: &str, mounts: &str) -> Option<PathBuf> {
    let mounts: Vec<Mount<'_>> = parse_mounts(mounts).collect();
    let source_at = |point: &Path| Some(mounts.iter().rfind(|m| m.point == point)?.source);
    parse_mounts(fstab).find_map(|listed| {
        let point = resolve(&listed.point);
        let parent = point.parent().filter(|_| dir.starts_with(&point))?;
        // systemd's `ReadWritePaths` mounts an empty mount point onto itself.
        let is_own_disk = |source: &str| {
            listed.is_partial
                || !source.starts_with("/dev/")
                || parent.ancestors().find_map(source_at) != Some(source)
        };
        (!source_at(&point).is_some_and(is_own_disk)).then_some(point)
    })
}

impl Target {
    /// Returns a hash of the target's location.
    pub fn fingerprint(&self) -> u64 {
        match self {
            Target::Directory(dir) => {
                let dir: PathBuf = resolve(dir).components().collect();
                synod_base::hash64(&[dir.as_os_str().as_encoded_bytes()])
            }
            Target::S3(bucket) => {
                let url = bucket.url();
                synod_base::hash64(&[url.bucket.as_bytes(), url.key.as_bytes()])
            }
        }
    }

    /// Returns whether both name the same files. Two stores may each have a bucket of one name.
    pub fn is_same_place(&self, other: &Target) -> bool {
        match (self, other) {
            (Target::S3(a), Target::S3(b)) => {
                a.endpoint == b.endpoint && a.url().join("") == b.url().join("")
            }
            _ => self.fingerprint() == other.fingerprint(),
        }
    }

    /// Fails if the target's file system is not mounted. Returns a warning if the target would be
    /// lost together with a node.
    pub fn check_location(&self) -> Result<Option<String>, String> {
        let Target::Directory(dir) = self else { return Ok(None) };
        let dir = resolve(dir);
        if let [Ok(fstab), Ok(mounts)] = ["/etc/fstab", "/proc/mounts"].map(std::fs::read_to_string)
            && let Some(point) = missing_mount(&dir, &fstab, &mounts)
        {
            return Err(format!(
                "the target is in {0}, which /etc/fstab lists but is not mounted: run `mount {0}`",
                point.display()
            ));
        }
        let is_data_dir =
            |dir: &Path| ["member.json", "jobs/volumes"].iter().any(|name| dir.join(name).exists());
        let warning = "the target is in a node's data directory, and would be lost with it";
        Ok(dir.ancestors().any(is_data_dir).then(|| warning.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmounted_file_system_is_found() {
        let fstab = "# nas:/old /no/such nfs\n/dev/sda1 / ext4 defaults 0 1\n/swap none swap sw\n\
                     nas:/backups /no/such/my\\040nas/ nfs nofail 0 0\n";
        let missing = |dir: &str, mounts| missing_mount(Path::new(dir), fstab, mounts);
        assert_eq!(missing("/no/such/my nas/synod", ""), Some("/no/such/my nas".into()));
        assert_eq!(
            missing("/no/such/my nas/synod", "nas:/backups /no/such/my\\040nas nfs rw"),
            None
        );
        assert_eq!(missing("/no/such/other", ""), None);
        let onto_itself = "/dev/sda1 / ext4 rw\n/dev/sda1 /no/such/my\\040nas ext4 rw";
        assert!(missing("/no/such/my nas", onto_itself).is_some());
        let bound = "/home/backups /no/such/my\\040nas none defaults,bind 0 0";
        assert_eq!(missing_mount(Path::new("/no/such/my nas"), bound, onto_itself), None);
    }

    #[test]
    fn target_in_a_data_directory_gets_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::Directory(dir.path().join("new/backups"));
        assert_eq!(target.check_location(), Ok(None));
        std::fs::write(dir.path().join("member.json"), "{}").unwrap();
        assert!(target.check_location().unwrap().is_some());
    }
}
