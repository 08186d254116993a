//! Counts the copies of each volume in the manifests that audits read.

use crate::Manifest;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The backups that have the data which a volume had in its newest copy. Times are in Unix ms.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeStock {
    pub count: usize,
    pub oldest_ms: u64,
    pub newest_ms: u64,
}

/// The volumes that one backup has saved.
pub(super) struct Contents {
    began_ms: u64,
    /// By `NAME/NUMBER`: the time that tells a volume from its namesakes.
    volumes: BTreeMap<String, Option<u64>>,
}

impl Contents {
    pub fn of(backup: &Manifest) -> Contents {
        let volumes = backup.dumps().flat_map(|(copy, _)| {
            let identities = copy.names.iter().map(|name| copy.created_ms.get(name).copied());
            copy.labels().into_iter().zip(identities)
        });
        Contents { began_ms: backup.created_ms(), volumes: volumes.collect() }
    }
}

/// Counts the copies of the volumes that have one since `since_ms`. The backups come newest first.
pub(super) fn count<'a>(
    backups: impl Iterator<Item = &'a Contents>,
    since_ms: u64,
) -> BTreeMap<String, VolumeStock> {
    let mut found = BTreeMap::new();

    for Contents { began_ms, volumes } in backups {
        for (label, identity) in volumes {
            let first = VolumeStock { newest_ms: *began_ms, ..VolumeStock::default() };
            let (own, stock) = found.entry(label).or_insert((identity, first));
            if *own == identity {
                stock.count += 1;
                stock.oldest_ms = *began_ms;
            }
        }
    }

    let current = found.into_iter().filter(|(_, (_, stock))| stock.newest_ms >= since_ms);
    current.map(|(label, (_, stock))| (label.clone(), stock)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_before_a_volume_and_those_of_its_namesake_do_not_count() {
        let backup = |began_ms, volumes: &[(&str, u64)]| Contents {
            began_ms,
            volumes: volumes.iter().map(|(label, id)| (label.to_string(), Some(*id))).collect(),
        };
        let backups = [
            backup(40, &[("data/0", 25)]),
            backup(30, &[("data/0", 25), ("removed/0", 25)]),
            backup(20, &[("data/0", 15)]),
            backup(10, &[]),
        ];

        let expected = VolumeStock { count: 2, oldest_ms: 30, newest_ms: 40 };
        assert_eq!(count(backups.iter(), 40), [("data/0".to_owned(), expected)].into());
    }
}
