//! Backups of one application's volumes, which its team can make at any time.
//!
//! They form the series `CLUSTER/APPLICATION`. They have neither objects nor other volumes, so they must
//! never pass for the cluster's latest backup, or displace one.

use crate::{BackupError, InstanceVolumes, Manifest, Repository, Result};

/// The age below which the cluster's own retention does not end an application's backup.
const AGE_MIN_MS: u64 = 30 * 86_400_000;

impl Manifest {
    /// Returns the application, if the backup has only its volumes.
    pub fn application(&self) -> Option<&str> {
        Some(self.cluster.split_once('/')?.1)
    }

    /// Returns the ID of the cluster that made the backup.
    pub fn cluster_id(&self) -> &str {
        self.cluster.split('/').next().unwrap_or_default()
    }

    /// Returns whether this is an application's backup that is older than all of its cluster's that are
    /// `kept`, and no volume's last copy. The rules alone would keep the end of each series for ever.
    pub(crate) fn is_outlived(&self, kept: &[&Manifest], now_ms: u64) -> bool {
        let mut whole = kept.iter().filter(|backup| backup.cluster == self.cluster_id());
        let Some(latest) = whole.clone().max_by_key(|backup| backup.revision()) else {
            return false;
        };
        let is_needed = |copy: &InstanceVolumes, name: &str| {
            let mut listed =
                latest.volumes.iter().filter(|v| v.has(name) && v.instance == copy.instance);
            listed.clone().next().is_some() && listed.all(|v| v.dump().is_none())
        };
        self.application().is_some()
            && now_ms.saturating_sub(self.created_ms()) > AGE_MIN_MS
            && whole.all(|backup| backup.revision() > self.revision())
            && !self.dumps().any(|(copy, _)| copy.names.iter().any(|name| is_needed(copy, name)))
    }
}

impl Repository {
    /// Lets selections and histories include applications' backups, for a command that reads only volumes.
    pub fn for_volumes(mut self) -> Repository {
        self.has_application_backups = true;
        self
    }

    pub(crate) fn shows(&self, backup: &Manifest) -> bool {
        self.has_application_backups || backup.application().is_none()
    }

    /// Reads a backup that the user has named.
    pub(crate) fn selected(&self, id: &str) -> Result<Manifest> {
        let backup = self.manifest(id)?;
        match backup.application().filter(|_| !self.shows(&backup)) {
            Some(name) => Err(BackupError::Unsupported(format!(
                "backup {id} has only the volumes of application {name}: restore them with `synod volume restore`"
            ))),
            None => Ok(backup),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn backup(cluster: &str, revision: i64, has_copy: bool) -> Manifest {
        let data = match has_copy {
            true => json!({ "dump": { "bytes": 1, "chunks": [] } }),
            false => json!({ "failed": "no" }),
        };
        let volumes = json!([{ "service": "db", "instance": 0, "names": ["data"], "data": data }]);
        let state = json!({ "count": 0, "bytes": 0, "chunks": [] });
        let cells = json!([{ "name": "main", "number": 0, "revision": revision, "keys": 0, "state": state }]);
        Manifest {
            cluster: cluster.into(),
            volumes: serde_json::from_value(volumes).unwrap(),
            cells: serde_json::from_value(cells).unwrap(),
            ..Manifest::default()
        }
    }

    #[test]
    fn backup_ends_only_after_its_cluster_has_replaced_it() {
        let own = backup("a/shop", 5, true);
        let newer = backup("a", 6, true);
        let later = AGE_MIN_MS + 1;
        assert!(own.is_outlived(&[&own, &newer], later));
        assert!(!own.is_outlived(&[&newer], AGE_MIN_MS));
        assert!(!own.is_outlived(&[&backup("a", 4, true), &newer], later));
        assert!(!own.is_outlived(&[&backup("a", 6, false)], later));
        assert!(!own.is_outlived(&[&own, &backup("b", 6, true)], later));
        assert!(!backup("a", 5, true).is_outlived(&[&newer], later));
    }
}
