//! Remembers the edits that `--prefer-volume` has left out, so that `--prefer-local` can bring them later.
//!
//! The base of a merge moves on in spite of them. They would otherwise look like a container's writes to
//! files that the user has never changed.

use super::merge::{changed_paths, covers};
use super::{Entry, EntryKind, Preferences, Tree};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The share of a marker that the paths may take, as JSON.
const BYTES_MAX: usize = 1_200;

/// The paths of such edits. If they are too many, their directories stand for them.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct LeftOut(BTreeSet<String>);

impl LeftOut {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a base against which the paths that the user asks for count as edited: those that were left
    /// out, and each file of the project that the user names itself.
    pub fn reopen(&self, base: &Tree, local: &Tree, preferences: &Preferences) -> Tree {
        let mut base = base.clone();
        for (path, entry) in local {
            let is_named = entry.kind != EntryKind::Directory && preferences.local.contains(path);
            if is_named || covers(&preferences.local, path) && covers(&self.0, path) {
                base.remove(path);
            }
        }

        let deleted = self.0.iter().filter(|path| !path.is_empty() && !local.contains_key(*path));
        for path in deleted.filter(|path| covers(&preferences.local, path)) {
            base.entry(path.clone()).or_insert(Entry { kind: EntryKind::Other, mode: 0 });
        }
        base
    }

    /// Returns what is left out once the changes from `base` to `local` have been merged.
    pub fn after(&self, base: &Tree, local: &Tree, preferences: &Preferences) -> LeftOut {
        let mut paths = self.0.clone();
        paths.retain(|path| !covers(&preferences.local, path) || preferences.leaves_out(path));

        for path in changed_paths(base, local) {
            match preferences.leaves_out(path) && !preferences.unedited.contains(path) {
                true => paths.insert(path.clone()),
                false => paths.remove(path),
            };
        }

        let bytes = |path: &String| serde_json::json!(path).to_string().len() + 1;
        while paths.iter().map(bytes).sum::<usize>() > BYTES_MAX {
            let depth = |path: &str| path.matches('/').count();
            let deepest = paths.iter().map(|path| depth(path)).max().unwrap_or(0);
            let shorten = |path: &String| match depth(path) == deepest {
                true => path.rsplit_once('/').map_or("", |(parent, _)| parent).to_owned(),
                false => path.clone(),
            };
            paths = paths.iter().map(shorten).collect();
        }
        LeftOut(paths)
    }
}
