//! The messages with which Synod's commands describe, list and remove the images of its registry.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use synod_oci::Digest;

/// The path below `/v2` that lists the images. No repository's name starts with an underscore.
pub const IMAGES_PATH: &str = "_images";
/// The header with a tag's [`Provenance`], in requests that write the tag and in responses.
pub const PROVENANCE_HEADER: &str = "synod-provenance";
/// Makes the deletion of a tag conditional: its image is unused, and it has this revision.
pub const UNUSED_PARAM: &str = "synod-unused";

/// How an image came to have its tag. It is no part of the image, so that a build with the same
/// result has the same digest.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Provenance {
    /// By any other client, or the record does not say. This may be the only copy.
    #[default]
    Pushed,
    /// A deployment has copied it from another registry.
    Pulled {
        /// Identifies that registry's manifest, and the architectures that were copied from it.
        origin: Option<Digest>,
    },
    /// A deployment has built it.
    Built {
        /// Identifies the files and settings, unless some of them could not be read.
        inputs: Option<Digest>,
        /// The base images, each with its identity if the engine had it in its own store.
        bases: BTreeMap<String, Option<Digest>>,
    },
}

impl Provenance {
    /// Reads a header. Anything unknown counts as pushed, which is never removed unasked.
    pub fn from_header(text: &str) -> Provenance {
        serde_json::from_str(text).unwrap_or_default()
    }

    pub fn to_header(&self) -> String {
        serde_json::json!(self).to_string()
    }

    pub fn name(&self) -> &'static str {
        match self {
            Provenance::Pushed => "pushed",
            Provenance::Pulled { .. } => "pulled",
            Provenance::Built { .. } => "built",
        }
    }
}

/// A tag, or an image that has lost its tag and is still in use.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredImage {
    pub repository: String,
    pub tag: Option<String>,
    /// `None` if the tag cannot be read.
    pub digest: Option<Digest>,
    /// The tag's provenance.
    pub provenance: Option<Provenance>,
    /// The size of its layers, which other images may share. `None` if that cannot be read.
    pub bytes: Option<u64>,
    pub stored_ms: u64,
    /// The revision of the last write.
    pub revision: i64,
    /// Describes the records that need it.
    pub used_by: BTreeSet<String>,
}

impl StoredImage {
    /// Returns `REPOSITORY:TAG`, or only the repository.
    pub fn name(&self) -> String {
        match &self.tag {
            Some(tag) => format!("{}:{tag}", self.repository),
            None => self.repository.clone(),
        }
    }

    /// Returns whether it is known that nothing needs it.
    pub fn is_unused(&self) -> bool {
        self.digest.is_some() && self.used_by.is_empty()
    }

    /// Returns whether a deployment has stored it, and so can store it again.
    pub fn is_replaceable(&self) -> bool {
        matches!(self.provenance, Some(Provenance::Pulled { .. } | Provenance::Built { .. }))
    }
}
