//! The three-way merge of a project's changes into a volume.
//!
//! A container has changed a file if its contents differ from the base. Owners and modes do not count,
//! because many entrypoints set them.

use super::database;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The entries of a directory, by their relative paths.
pub type Tree = BTreeMap<String, Entry>;

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    pub kind: EntryKind,
    /// The permission bits, or 0 for a link.
    pub mode: u32,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum EntryKind {
    Directory,
    File {
        size: u64,
        hash: String,
    },
    Link {
        target: String,
    },
    /// Something that no project has, such as a socket.
    Other,
}

/// The user's decisions. A path covers everything below it, and an empty one the whole volume.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Preferences {
    /// In a conflict, the project's file replaces the container's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub local: Vec<String>,
    /// The project's changes are left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volume: Vec<String>,
    /// The paths that differ from a volume without a base, although the user has not changed them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unedited: Vec<String>,
}

impl Preferences {
    pub fn is_empty(&self) -> bool {
        self.local.is_empty() && self.volume.is_empty() && self.unedited.is_empty()
    }

    /// Returns whether the volume keeps what it has at a path.
    pub fn leaves_out(&self, path: &str) -> bool {
        let is_kept = |file: &String| covers(self.volume.iter().chain(&self.unedited), file);
        database::files(path).iter().any(is_kept)
    }
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Gives the path the project's entry, in the place of whatever is there.
    Put,
    /// Deletes a file, a link, or a directory that the other changes have emptied.
    Remove,
    SetMode(u32),
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Merge {
    /// Removals apply from the last path to the first, and then the others from the first to the last.
    pub changes: BTreeMap<String, Change>,
    /// The paths that stay as they are, although the project has changed them.
    pub conflicts: BTreeSet<String>,
}

fn kind<'a>(tree: &'a Tree, path: &str) -> Option<&'a EntryKind> {
    tree.get(path).map(|entry| &entry.kind)
}

fn is_directory(tree: &Tree, path: &str) -> bool {
    kind(tree, path) == Some(&EntryKind::Directory)
}

fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(at, _)| &path[..at])
}

pub(super) fn covers<'a>(prefixes: impl IntoIterator<Item = &'a String>, path: &str) -> bool {
    prefixes.into_iter().any(|prefix| {
        let rest = path.strip_prefix(prefix.as_str());
        rest.is_some_and(|rest| prefix.is_empty() || rest.is_empty() || rest.starts_with('/'))
    })
}

fn descendants<'a>(tree: &'a Tree, path: &str) -> impl Iterator<Item = &'a String> + use<'a> {
    let prefix = format!("{path}/");
    let following = tree.range(prefix.clone()..).map(|(below, _)| below);
    following.take_while(move |below| below.starts_with(&prefix))
}

pub(super) fn changed_paths<'a>(base: &'a Tree, local: &'a Tree) -> BTreeSet<&'a String> {
    base.keys().chain(local.keys()).filter(|path| base.get(*path) != local.get(*path)).collect()
}

/// Returns the paths of a volume that [`merge`] looks at. If one of them is a directory in the volume and
/// not in the project, [`merge`] also needs the names in it.
pub fn paths_to_read(base: &Tree, local: &Tree) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    for path in changed_paths(base, local) {
        paths.extend(ancestors(path).map(str::to_owned));
        paths.extend(database::files(path));
    }
    paths
}

/// Plans how the project's changes from `base` to `local` reach a volume.
pub fn merge(base: &Tree, local: &Tree, volume: &Tree, preferences: &Preferences) -> Merge {
    let mut merger = Merger { base, local, volume, preferences, merge: Merge::default() };

    // A directory's fate depends on that of its entries, which therefore come first.
    for path in changed_paths(base, local).into_iter().rev() {
        if !preferences.leaves_out(path) {
            merger.merge_path(path);
        }
    }
    merger.merge
}

struct Merger<'a> {
    base: &'a Tree,
    local: &'a Tree,
    volume: &'a Tree,
    preferences: &'a Preferences,
    merge: Merge,
}

impl Merger<'_> {
    /// Returns whether the volume has something at `path` that neither version of the project has.
    fn is_written(&self, path: &str) -> bool {
        let found = kind(self.volume, path);
        found != kind(self.base, path) && found != kind(self.local, path)
    }

    fn merge_path(&mut self, path: &str) {
        let wanted = kind(self.local, path);
        let files = database::files(path);

        // A database that the user names may differ only by its log.
        let is_named = self.preferences.local.iter().any(|named| named == path);
        let has_other_log = is_named && files.iter().any(|file| self.is_written(file));
        if wanted == kind(self.volume, path) && !has_other_log || wanted == kind(self.base, path) {
            return self.merge_mode(path);
        }

        let is_preferred = files.iter().any(|file| covers(&self.preferences.local, file));
        let keeps_entries = descendants(self.volume, path)
            .any(|below| self.merge.changes.get(below) != Some(&Change::Remove));

        // As with Git, a removed directory stays while it has the container's files.
        if wanted.is_none() && keeps_entries && is_directory(self.base, path) {
            return;
        }

        // A checkout that lacks a data directory's files looks like one whose user has deleted them all.
        let is_wiped = wanted.is_none()
            && !is_directory(self.volume, path)
            && !self.local.keys().any(|name| !name.starts_with('.'));
        let is_blocked = wanted.is_some() && ancestors(path).any(|above| self.blocks(above));
        let is_written = files.iter().any(|file| self.is_written(file));

        if !(is_written || keeps_entries || is_blocked || is_wiped) {
            self.take_local(path);
        } else if is_preferred && !self.is_under_kept_file(path) {
            let differing = files.iter().filter(|f| kind(self.volume, f) != kind(self.local, f));
            for file in Vec::from_iter(differing) {
                self.take_local(file);
            }
        } else {
            self.merge.conflicts.insert(path.to_owned());
        }
    }

    fn is_other_than_directory(&self, path: &str) -> bool {
        self.volume.contains_key(path) && !is_directory(self.volume, path)
    }

    /// Returns whether a container has put a file or a link where the project needs a directory.
    fn blocks(&self, path: &str) -> bool {
        self.is_other_than_directory(path)
            && (self.is_written(path) || self.preferences.leaves_out(path))
    }

    fn is_under_kept_file(&self, path: &str) -> bool {
        ancestors(path).any(|above| self.blocks(above) && !covers(&self.preferences.local, above))
    }

    fn take_local(&mut self, path: &str) {
        if !self.local.contains_key(path) {
            // A directory that a container has put in the place of a file goes only with its name.
            if descendants(self.volume, path).all(|below| self.merge.changes.contains_key(below)) {
                self.merge.changes.insert(path.to_owned(), Change::Remove);
            }
            return;
        }

        self.merge.changes.insert(path.to_owned(), Change::Put);
        for above in ancestors(path).filter(|above| !is_directory(self.volume, above)) {
            self.merge.changes.insert(above.to_owned(), Change::Put);
        }
    }

    fn merge_mode(&mut self, path: &str) {
        let entries = (self.base.get(path), self.local.get(path), self.volume.get(path));
        let (Some(base), Some(local), Some(found)) = entries else { return };

        let has_same_type =
            std::mem::discriminant(&local.kind) == std::mem::discriminant(&found.kind);
        if has_same_type && base.mode != local.mode && found.mode != local.mode {
            self.merge.changes.insert(path.to_owned(), Change::SetMode(local.mode));
        }
    }
}
