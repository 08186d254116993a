//! Node paths and their keys.

use super::FILES;
use crate::prefix_range;
use bytes::Bytes;
use std::fmt;
use std::str::FromStr;
use synod_kv_state::KeyRange;

/// Maximum length of a path, in bytes.
const PATH_BYTES_MAX: usize = 1_024;
/// Maximum components in a path. Keys encode the depth in two digits, so they sort by it.
const DEPTH_MAX: usize = 64;

/// A node's path, with components separated by `/`. The root has an empty path, and has children
/// but no contents.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct FilePath(String);

/// An error in parsing a path, with the reason.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InvalidPath(&'static str);

impl fmt::Display for InvalidPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invalid path (expected NAME/NAME/...): {}", self.0)
    }
}

impl std::error::Error for InvalidPath {}

impl fmt::Display for FilePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for FilePath {
    type Err = InvalidPath;

    fn from_str(text: &str) -> Result<FilePath, InvalidPath> {
        if text.is_empty() {
            return Ok(FilePath::default());
        }
        if text.len() > PATH_BYTES_MAX {
            return Err(InvalidPath("the path is longer than 1024 bytes"));
        }
        if text.split('/').count() > DEPTH_MAX {
            return Err(InvalidPath("the path has more than 64 components"));
        }
        if text.split('/').any(str::is_empty) {
            return Err(InvalidPath(
                "the path has an empty component (a leading, trailing or doubled /)",
            ));
        }
        if text.split('/').any(|name| name == "." || name == "..") {
            return Err(InvalidPath(". and .. are not allowed"));
        }
        if text.chars().any(char::is_control) {
            return Err(InvalidPath("the path contains control characters"));
        }
        if text.split('/').next() == Some("synod") {
            return Err(InvalidPath("the prefix synod/ is reserved"));
        }
        Ok(FilePath(text.into()))
    }
}

impl FilePath {
    /// Returns the path as a string, which is also the name of the node's lock.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether this is the root.
    pub fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the parent's path, or `None` for the root.
    pub fn parent(&self) -> Option<FilePath> {
        if self.is_root() {
            return None;
        }
        let parent = self.0.rsplit_once('/').map_or("", |(parent, _)| parent);
        Some(FilePath(parent.into()))
    }

    /// Returns the last component.
    pub fn name(&self) -> &str {
        self.0.rsplit_once('/').map_or(&self.0, |(_, name)| name)
    }

    fn depth(&self) -> usize {
        if self.is_root() { 0 } else { self.0.split('/').count() }
    }

    /// Returns the node's key.
    pub fn key(&self) -> Bytes {
        format!("{FILES}node/{:02}/{}", self.depth(), self.0).into()
    }

    /// Returns the key range of the node's children.
    pub fn children(&self) -> KeyRange {
        let separator = if self.is_root() { "" } else { "/" };
        let prefix = format!("{FILES}node/{:02}/{}{separator}", self.depth() + 1, self.0);
        prefix_range(prefix.as_bytes())
    }

    /// Parses the path from a node's key. Returns `None` for other keys.
    pub fn from_key(key: &[u8]) -> Option<FilePath> {
        let rest = std::str::from_utf8(key).ok()?.strip_prefix(FILES)?.strip_prefix("node/")?;
        let path: FilePath = rest.split_once('/')?.1.parse().ok()?;
        (path.key() == key).then_some(path)
    }
}

/// The cached aspect of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum CacheKeyKind {
    /// The node's contents or absence.
    Contents,
    /// The names of the node's children.
    Children,
}

impl CacheKeyKind {
    fn as_str(self) -> &'static str {
        match self {
            CacheKeyKind::Contents => "contents",
            CacheKeyKind::Children => "children",
        }
    }
}

/// The unit of caching and invalidation.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CacheKey {
    /// The aspect of the node.
    pub kind: CacheKeyKind,
    /// The node's path.
    pub path: FilePath,
}

impl CacheKey {
    /// Returns the object for a node's contents or absence.
    pub fn contents(path: FilePath) -> CacheKey {
        CacheKey { kind: CacheKeyKind::Contents, path }
    }

    /// Returns the object for a node's list of children.
    pub fn children(path: FilePath) -> CacheKey {
        CacheKey { kind: CacheKeyKind::Children, path }
    }

    /// Returns the key range that stores the object.
    pub fn range(&self) -> KeyRange {
        match self.kind {
            CacheKeyKind::Contents => KeyRange { key: self.path.key(), end: Bytes::new() },
            CacheKeyKind::Children => self.path.children(),
        }
    }

    /// Returns `NAMESPACE/KIND/PATH//` under [`FILES`]. Paths have no empty components, so no other
    /// object shares this prefix.
    fn prefix(&self, namespace: &str) -> String {
        format!("{FILES}{namespace}/{}/{}//", self.kind.as_str(), self.path)
    }

    /// Returns the key range of the object's registrations.
    pub fn registrations(&self) -> KeyRange {
        prefix_range(self.prefix("cache").as_bytes())
    }

    /// Returns the key of a session's registration.
    pub fn registration(&self, session: i64) -> Bytes {
        format!("{}{session:x}", self.prefix("cache")).into()
    }

    /// Returns the key range of the object's marks.
    pub fn marks(&self) -> KeyRange {
        prefix_range(self.prefix("mark").as_bytes())
    }

    /// Returns the key of the mark of the writer with this lease.
    pub fn mark(&self, lease: i64) -> Bytes {
        format!("{}{lease:x}", self.prefix("mark")).into()
    }

    /// Parses the object from the key of a registration or mark.
    pub(super) fn from_key(key: &[u8], namespace: &str) -> Option<CacheKey> {
        let rest = std::str::from_utf8(key).ok()?.strip_prefix(FILES)?.strip_prefix(namespace)?;
        let (kind, rest) = rest.strip_prefix('/')?.split_once('/')?;
        let path = rest.rsplit_once("//")?.0.parse().ok()?;
        let kinds = [CacheKeyKind::Contents, CacheKeyKind::Children];
        let kind = kinds.into_iter().find(|k| k.as_str() == kind)?;
        Some(CacheKey { kind, path })
    }
}
