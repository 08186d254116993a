//! Finds the user's deletions in a directory whose files no release knows.
//!
//! An entry that only the volume has is either a container's or one that the user has deleted. Their times
//! tell them apart.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The user's directories that have gained or lost an entry since their volume was filled.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Listing {
    /// When the volume was filled, in Unix ms.
    pub filled_ms: u64,
    /// The names in each directory, by its relative path. That of the mount is empty.
    pub directories: BTreeMap<String, BTreeSet<String>>,
}

impl Listing {
    /// Returns whether an entry of the volume has come from the project. A move renews its time of
    /// creation, and a container's write that of modification.
    pub fn is_original(&self, created_ms: Option<u64>, modified_ms: u64) -> bool {
        created_ms.map_or(modified_ms, |ms| ms.min(modified_ms)) <= self.filled_ms
    }
}
