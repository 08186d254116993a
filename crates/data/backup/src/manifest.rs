//! The stored descriptions of a backup: its manifest, and the entries of its catalog of blobs.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
pub(crate) use synod_base::hex;
use synod_s3_client::BlobId;
use synod_s3_client::backup::{BlobEncryption, BlobRef};

pub(crate) fn parse_hex(text: &str) -> Option<[u8; 32]> {
    synod_base::parse_hex(text)?.try_into().ok()
}

/// The keyed hash of a chunk's content.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct ChunkId(pub(crate) [u8; 32]);

impl ChunkId {
    /// Returns the path of the chunk's file in the target.
    pub(crate) fn file_name(self) -> String {
        format!("chunks/{}/{}", hex(&self.0[..1]), hex(&self.0))
    }
}

impl From<ChunkId> for String {
    fn from(id: ChunkId) -> String {
        hex(&id.0)
    }
}

impl TryFrom<String> for ChunkId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<ChunkId, &'static str> {
        parse_hex(&text).map(ChunkId).ok_or("invalid chunk ID: expected 64 hexadecimal digits")
    }
}

/// A sequence of records, stored in chunks.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RecordList {
    /// The number of records.
    pub count: u64,
    /// The total length of the chunks' contents.
    pub bytes: u64,
    /// The chunks, in order.
    pub chunks: Vec<ChunkId>,
}

/// One cell of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CellManifest {
    pub name: String,
    pub number: u32,
    pub revision: i64,
    /// The number of live keys.
    pub keys: u64,
    pub state: RecordList,
}

impl CellManifest {
    /// Names the cell in errors.
    pub(crate) fn label(&self) -> String {
        format!("cell {}", self.name)
    }
}

/// The output of a dump command, or a stream of files.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Dump {
    /// The total length of the chunks' contents.
    pub bytes: u64,
    /// The chunks, in order.
    pub chunks: Vec<ChunkId>,
    /// Set if the chunks are a catalog and packs, from which [`Dump::read`] makes the stream of files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packed: Option<Packed>,
}

/// The layout of a copy of files on which a later backup can build.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Packed {
    /// The number of chunks that hold the catalog. Each further chunk is a pack.
    pub catalog_chunks: usize,
    /// The length of the catalog and of the files' data, in which equal blocks count each time.
    pub content_bytes: u64,
    /// The total length of the packs' files.
    pub stored_bytes: u64,
    /// The first four bytes of the ID from which the next backup authenticates packs.
    pub next_check: u32,
    /// Set if the pause for this copy was near its limit, the previous copy is damaged, or it may lack writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl Packed {
    /// Puts a warning before those that it has.
    pub fn add_warning(&mut self, text: &str) {
        let others = self.warning.take().map(|others| format!("; {others}")).unwrap_or_default();
        self.warning = Some(format!("{text}{others}"));
    }
}

/// An instance's volume dump, or the reason why the backup has none.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeData {
    Dump(Dump),
    /// Nothing, because they are not meant to be saved. Holds the reason.
    Skipped(String),
    /// Nothing, because saving them failed. Holds the reason.
    Failed(String),
}

/// The volumes of one instance of a service, which one dump covers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InstanceVolumes {
    /// The service. Empty for volumes that no service uses.
    pub service: String,
    /// The instance's number.
    pub instance: u32,
    pub names: Vec<String>,
    /// The creation time of each volume by name, which tells it from its namesakes.
    #[serde(default)]
    pub created_ms: BTreeMap<String, u64>,
    /// Their data, or why it is missing.
    pub data: VolumeData,
    /// Whether the dump is a stream of their files, instead of the output of a command.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_files: bool,
    /// For an automatic dump: its database, such as `postgresql`. The volumes' files then have an
    /// entry too, and a restore takes whichever comes first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub database: Option<String>,
    /// A warning, such as why the volumes have only one of these two kinds of copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remark: Option<String>,
    /// Whether a release ran during the backup, which may then have its code, but not its migrations.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_lack_migrations: bool,
    /// Whether the instance was the primary of a replicated database, before and after it was copied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_primary: bool,
    /// The services whose Redis had written all its data to these files before they were copied.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub flushed: Vec<String>,
}

impl InstanceVolumes {
    /// Returns whether one of the volumes has this name.
    pub fn has(&self, volume: &str) -> bool {
        self.names.iter().any(|name| name == volume)
    }

    /// Returns whether its names are paths on a machine. No entry has both those and volumes.
    pub fn is_of_host(&self) -> bool {
        self.names.iter().any(|name| name.starts_with('/'))
    }

    /// Returns the volumes as `NAME/NUMBER`, or the host paths.
    pub fn labels(&self) -> Vec<String> {
        if self.is_of_host() {
            return self.names.clone();
        }
        self.names.iter().map(|name| format!("{name}/{}", self.instance)).collect()
    }

    /// Returns the dump, unless the volumes were left out.
    pub fn dump(&self) -> Option<&Dump> {
        match &self.data {
            VolumeData::Dump(dump) => Some(dump),
            VolumeData::Skipped(_) | VolumeData::Failed(_) => None,
        }
    }

    /// Returns why the volumes are missing from the backup, or `None` if they are included.
    pub fn omission_reason(&self) -> Option<&str> {
        match &self.data {
            VolumeData::Dump(_) => None,
            VolumeData::Skipped(reason) | VolumeData::Failed(reason) => Some(reason),
        }
    }
}

/// A blob whose data the cluster could not read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnreadableBlob {
    pub blob: BlobId,
    /// A description of its object.
    pub object: String,
    /// The cluster's error.
    pub reason: String,
}

/// The root of a complete backup.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Manifest {
    /// The backup's ID. IDs sort by time.
    pub id: String,
    /// When the backup began, in RFC 3339.
    pub created: String,
    /// The release that wrote the backup.
    pub release: String,
    /// The cluster's ID in hex.
    pub cluster: String,
    /// The format of the cells' records: see [`synod_kv_state::SNAPSHOT_FORMAT`].
    pub state_format: u64,
    /// Whether the secrets are sealed, with a key that is not in the backup.
    pub sealed: bool,
    /// The cells, beginning with `main`.
    pub cells: Vec<CellManifest>,
    /// One entry for each blob, sorted by the blobs' IDs.
    pub catalog: RecordList,
    /// The total length of the blobs.
    pub blob_bytes: u64,
    /// The bytes of the chunks that this backup added to the target.
    pub added_bytes: u64,
    /// All volumes of the cluster, including those that were left out.
    #[serde(default)]
    pub volumes: Vec<InstanceVolumes>,
    /// The blobs that the keys refer to, but that are not in the catalog.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreadable: Vec<UnreadableBlob>,
}

impl Manifest {
    /// Returns the number of live keys in all cells.
    pub fn keys(&self) -> u64 {
        self.cells.iter().map(|cell| cell.keys).sum()
    }

    /// Returns the dumps, each with its instance.
    pub fn dumps(&self) -> impl Iterator<Item = (&InstanceVolumes, &Dump)> + Clone {
        self.volumes.iter().filter_map(|volumes| Some((volumes, volumes.dump()?)))
    }

    /// Returns the warnings about its copies of files.
    pub fn copy_warnings(&self) -> impl Iterator<Item = String> {
        self.dumps().filter_map(|(volumes, dump)| {
            let warning = dump.packed.as_ref()?.warning.as_ref()?;
            Some(format!("volume {}: {warning}", volumes.labels().join(", ")))
        })
    }

    /// Returns when the backup began, in Unix ms.
    pub fn created_ms(&self) -> u64 {
        synod_formats::parse_timestamp(&self.created).unwrap_or(0)
    }

    /// Returns the revision of the cell `main`.
    pub fn revision(&self) -> i64 {
        self.cells.first().map_or(0, |main| main.revision)
    }

    /// Returns whether no dump has failed, and every object was readable.
    pub fn is_good(&self) -> bool {
        !self.has_failed_dump() && self.unreadable.is_empty()
    }

    pub(crate) fn lacks_blob(&self, blob: BlobId) -> bool {
        self.unreadable.iter().any(|unreadable| unreadable.blob == blob)
    }

    /// Returns whether a volume that should have been saved is missing.
    pub fn has_failed_dump(&self) -> bool {
        self.volumes.iter().any(|volumes| matches!(volumes.data, VolumeData::Failed(_)))
    }
}

/// A range of a chunk's content.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Extent {
    pub chunk: ChunkId,
    pub offset: u32,
    pub length: u32,
    /// The length of the chunk's file, if it was recorded.
    #[serde(default)]
    pub stored: Option<u64>,
}

/// A blob, and where its data is. `blob` is the first field, so that the JSON sorts by it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct CatalogEntry {
    pub blob: BlobId,
    pub size: u64,
    pub bucket: String,
    pub key: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload: Option<(String, u32)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<BlobEncryption>,
    pub extents: Vec<Extent>,
}

impl CatalogEntry {
    pub fn new(BlobRef { blob, size, bucket, key, upload, encryption }: BlobRef) -> CatalogEntry {
        CatalogEntry { blob, size, bucket, key, upload, encryption, extents: Vec::new() }
    }

    #[cfg(feature = "server")]
    pub fn to_ref(&self) -> BlobRef {
        let CatalogEntry { blob, size, bucket, key, upload, encryption, .. } = self.clone();
        BlobRef { blob, size, bucket, key, upload, encryption }
    }

    /// Returns a display name for the blob's object.
    pub fn describe(&self) -> String {
        match &self.upload {
            Some((id, part)) if self.bucket.is_empty() => {
                format!("part {part} of the unfinished upload {id}")
            }
            _ => format!("{}/{} (blob {})", self.bucket, self.key.escape_debug(), self.blob),
        }
    }
}
