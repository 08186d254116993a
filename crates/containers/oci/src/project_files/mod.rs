//! A project's file or directory that containers write to, and that therefore lives in a volume.
//!
//! Under Docker, the user and the containers change the same files. Here the user's changes arrive with a
//! release, and a container's node merges them into the volume before the container starts. The volume's
//! [`Marker`] names the files of the last merge, which are the base of the next.
//!
//! **Invariants**
//! - What a container has written is replaced only at a path that the user has named for this deployment.
//! - A release's files are merged once. A restart changes nothing, even while the services that share the
//!   volume have different releases.

pub mod database;
mod left_out;
mod listing;
mod merge;
#[cfg(test)]
mod tests;

pub use left_out::LeftOut;
pub use listing::Listing;
pub use merge::{Change, Entry, EntryKind, Merge, Preferences, Tree, merge, paths_to_read};

use crate::Content;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A marker has to fit an extended attribute of 4 KiB.
const USERS_MAX: usize = 200;

/// The files that a release has for a volume.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct ProjectFiles {
    /// `None` for an empty directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content: Option<Content>,
    /// If a single file is mounted: its name in the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// Orders the deployments of the volume's files. With 0, they only fill an empty volume.
    pub revision: u64,
    /// The revision of the marker with which the deployment has compared these files. It is 0 if the volume
    /// had no marker, and `None` if there was no volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follows: Option<u64>,
    /// The files from which a volume without a marker was filled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<Content>,
    #[serde(default, skip_serializing_if = "Preferences::is_empty")]
    pub preferences: Preferences,
}

/// Says which of the project's files a volume has got. It travels with the volume's data.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Marker {
    /// The files of the last merge.
    pub content: Option<Content>,
    /// The highest revision so far.
    pub revision: u64,
    /// The checksums of the names of the jobs that have started with `content`.
    pub users: BTreeSet<u32>,
    #[serde(default, skip_serializing_if = "LeftOut::is_empty")]
    pub left_out: LeftOut,
}

/// What a node does to a volume before it starts a container.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    Leave,
    /// Only writes the next marker.
    Mark,
    /// Merges the changes since `base`, and writes the next marker.
    Merge {
        base: Option<Content>,
        preferences: Preferences,
        /// Whether a conflict fails the start. Otherwise the container's file stays, because a rollback
        /// or a restore must not leave the service down.
        is_strict: bool,
    },
}

/// A deployment's question to the node of a volume: what would a merge of these files do?
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Proposal {
    pub files: ProjectFiles,
    /// The entries of `files.content`.
    pub tree: Tree,
    /// Whether `tree` has only some of the directory's files, so that no base applies.
    pub is_partial: bool,
    /// Asks for the entries that the user has deleted, as removals.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listing: Option<Listing>,
}

/// The answer to a [`Proposal`].
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Comparison {
    pub marker: Option<Marker>,
    pub merge: Merge,
}

/// Returns whether two archives have the same files.
pub fn has_same_files(first: Option<&Content>, second: Option<&Content>) -> bool {
    first.map(|content| &content.fingerprint) == second.map(|content| &content.fingerprint)
}

impl ProjectFiles {
    /// Returns whether an empty volume without a marker gets these files as a whole. One that the
    /// containers have used as an empty directory keeps its owner.
    pub fn fills_empty_volume(&self) -> bool {
        self.file.is_none() && (self.follows != Some(0) || self.seed.is_some())
    }

    /// Returns whether a volume has yet to get these files, for which it was checked as it is now.
    pub fn is_next_for(&self, marker: Option<&Marker>) -> bool {
        self.follows == Some(marker.map_or(0, |marker| marker.revision))
    }

    /// Decides what the start of a container does. `user` is the checksum of its job's name.
    pub fn step(&self, marker: Option<&Marker>, user: u32, is_empty: bool) -> Step {
        let merge = |base: &Option<Content>| {
            let is_strict = self.is_next_for(marker);
            let mut preferences = self.preferences.clone();
            // The user has agreed to lose the writes that the deployment has found, and no others.
            preferences.local.retain(|_| is_strict);
            Step::Merge { base: base.clone(), preferences, is_strict }
        };

        let Some(marker) = marker else {
            return match self.revision {
                0 => Step::Leave,
                _ if is_empty => merge(&None),
                _ if self.is_next_for(None) => merge(&self.seed),
                // The volume has just been filled, or the user has imported its data.
                _ => Step::Mark,
            };
        };

        let takes_local = !self.preferences.local.is_empty() && self.is_next_for(Some(marker));
        if has_same_files(marker.content.as_ref(), self.content.as_ref()) && !takes_local {
            let is_current = self.next_marker(Some(marker), user) == *marker;
            return if is_current { Step::Leave } else { Step::Mark };
        }

        // A job that had the marker's files, and now has older ones, was rolled back. Any other job with
        // older files still waits for its update.
        match self.revision > marker.revision || marker.users.contains(&user) {
            true => merge(&marker.content),
            false => Step::Leave,
        }
    }

    /// Returns the marker of a volume that has got these files.
    pub fn next_marker(&self, marker: Option<&Marker>, user: u32) -> Marker {
        let same = marker.filter(|old| has_same_files(old.content.as_ref(), self.content.as_ref()));
        let mut users = same.map(|marker| marker.users.clone()).unwrap_or_default();
        if users.len() < USERS_MAX {
            users.insert(user);
        }

        let revision = marker.map_or(0, |marker| marker.revision).max(self.revision);
        let left_out = marker.map(|marker| marker.left_out.clone()).unwrap_or_default();
        Marker { content: self.content.clone(), revision, users, left_out }
    }
}
