//! Records in the target which cluster was rebuilt in the place of which.
//!
//! **Invariants**
//! - A record is sealed with the backups' key, and names both clusters by their random IDs. Whoever can
//!   only write to the target can neither make one nor apply one to another cluster.
//! - Only a cluster that has an [`Origin`] writes one, and a rehearsal has none.
//! - A record's name is random, so that nobody can occupy it in a bucket that forbids overwriting.

use crate::key::random;
use crate::manifest::hex;
use crate::repository::read_file;
use crate::{BackupError, History, Manifest, Repository, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The key that holds a rebuilt cluster's [`Origin`].
pub const ORIGIN_KEY: &str = "synod/backup/origin";
/// The keys that hold the [`Successors`] that a cluster has found, and those that a user has dismissed.
pub const SUCCESSORS_KEY: &str = "synod/backup/successors";
pub const DISMISSED_KEY: &str = "synod/backup/dismissed";
pub(crate) const SUCCESSIONS: &str = "successions";

/// The IDs of clusters that have taken another's place.
pub type Successors = BTreeSet<String>;

/// The backup from which a cluster was rebuilt.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Origin {
    /// The ID of the cluster that made the backup.
    pub cluster: String,
    /// The backup's revision, after which the two clusters differ.
    pub revision: i64,
    /// When the restore ran, in Unix ms.
    pub rebuilt_ms: u64,
}

#[derive(Serialize, Deserialize)]
struct Succession {
    successor: String,
    origin: Origin,
}

/// All rebuilds in one target.
pub struct Lineage(Vec<Succession>);

impl Origin {
    /// Returns whether a backup belongs to the past that the rebuilt cluster shares with this original.
    pub fn includes(&self, backup: &Manifest) -> bool {
        backup.cluster_id() == self.cluster && backup.revision() <= self.revision
    }
}

impl Lineage {
    fn origin_of(&self, cluster: &str) -> Option<&Origin> {
        self.0.iter().find(|one| one.successor == cluster).map(|one| &one.origin)
    }

    /// Returns a cluster's origin, then the origin of that cluster, and so on.
    pub fn origins(&self, cluster: &str) -> Vec<&Origin> {
        let first = self.origin_of(cluster);
        let chain = std::iter::successors(first, |origin| self.origin_of(&origin.cluster));
        chain.take(self.0.len()).collect()
    }

    /// Returns the clusters that were rebuilt from this one, or after it from a common original.
    pub fn successors(&self, cluster: &str) -> Successors {
        let own = self.origins(cluster);
        let takes_over = |other: &&Succession| {
            let theirs = self.origins(&other.successor);
            let descends_from = |id: &str| theirs.iter().any(|origin| origin.cluster == id);

            // No clock may turn an original into the successor of its own rebuild.
            let is_ancestor = own.iter().any(|origin| origin.cluster == other.successor);
            let is_related = own.iter().any(|origin| descends_from(&origin.cluster));
            let is_later = own.first().is_some_and(|it| it.rebuilt_ms < other.origin.rebuilt_ms);
            descends_from(cluster) || (is_related && is_later && !is_ancestor)
        };
        self.0.iter().filter(takes_over).map(|other| other.successor.clone()).collect()
    }
}

impl Repository {
    /// Reads the wanted JSON files of a directory, in the order of their names. It skips those that the
    /// key has not sealed, because anybody with the bucket's credentials can add files.
    pub(crate) fn read_authentic<T: DeserializeOwned>(
        &self,
        dir: &str,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> Result<Vec<T>> {
        let (target, key) = self.parts();
        let mut names = target.list(dir).map_err(BackupError::Target)?;
        names.retain(|name| is_wanted(name));
        names.sort();

        let mut records = Vec::new();
        for name in names {
            let path = format!("{dir}/{name}");
            let opened = read_file(target, &path)
                .and_then(|file| file.map(|file| key.open(&path, file)).transpose());
            let json = match opened {
                Ok(Some(json)) => json,
                Ok(None) | Err(BackupError::Damaged { .. }) => continue,
                Err(e) => return Err(e),
            };
            records
                .push(serde_json::from_slice(&json).map_err(|e| BackupError::damaged(&path, e))?);
        }
        Ok(records)
    }

    pub fn lineage(&self) -> Result<Lineage> {
        let is_record = |name: &str| name.bytes().all(|byte| byte.is_ascii_hexdigit());
        self.read_authentic(SUCCESSIONS, &is_record).map(Lineage)
    }

    /// Records that a cluster has taken its original's place, unless the target already says so.
    pub fn record_succession(&self, successor: &str, origin: Origin) -> Result<()> {
        if self.lineage()?.origin_of(successor).is_some() {
            return Ok(());
        }

        let name = format!("{SUCCESSIONS}/{}", hex(&random::<16>()?));
        let record = Succession { successor: successor.to_owned(), origin };
        let json = serde_json::to_vec(&record).map_err(BackupError::local)?;
        self.write_once(&name, &json).map(drop)
    }

    /// Extends a rebuilt cluster's history back through the backups of its originals.
    pub fn with_inherited(&self, history: History) -> Result<History> {
        let lineage = self.lineage()?;
        let origins = lineage.origins(history.backups().last().map_or("", Manifest::cluster_id));
        if origins.is_empty() {
            return Ok(history);
        }

        // The history already names the earlier backups that are unreadable.
        let (mut inherited, _) = self.manifests()?;
        inherited.retain(|backup| origins.iter().any(|origin| origin.includes(backup)));
        Ok(history.preceded_by(inherited))
    }
}
