//! Backups and restores of a state in memory, with a directory as the target.

mod archive_costs;
mod audits;
mod blind_spots;
mod interruptions;
mod overwrites;
mod protected;
mod pruning;
mod reading;
mod rebuilds;
mod salvage;
mod second_target;
mod stolen_key;
mod store;
mod versioned;

use crate::check::verify;
use crate::stream::{CellHeader, StateHeader, frame};
use crate::*;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use synod_base::NodeId;
use synod_consensus::Protocol;
use synod_kv_coordination::txn::{change_if, put};
use synod_kv_runtime::RestoreTarget;
use synod_kv_state::{
    AlarmKind, Command, FIRST_CELL, MemStore, SnapshotCursor, SnapshotWriter, StateLimits,
    StateMachine,
};
use synod_s3_records::BlobId;
use synod_s3_records::backup::BlobRange;

/// A cluster whose bucket `b` has one object for each blob.
#[derive(Default)]
struct Cluster {
    id: u64,
    objects: BTreeMap<u64, (BlobId, Vec<u8>)>,
    lost: Option<BlobId>,
    /// A blob at which the store stops answering.
    unavailable: Option<BlobId>,
    alarm: Option<AlarmKind>,
    read_bytes: u64,
    clock: u64,
    /// The output of a service's dump command, if there is one.
    dump: Vec<u8>,
    /// The number of streams that break off before one is complete.
    broken_streams: usize,
    /// Runs in the middle of a backup.
    meanwhile: Option<Box<dyn Fn()>>,
}

impl ClusterSource for Cluster {
    fn dump_volumes(
        &mut self,
        repository: &Repository,
        _: ProgressFn<'_>,
    ) -> Result<Vec<InstanceVolumes>> {
        if self.dump.is_empty() {
            return Ok(Vec::new());
        }
        let mut writer = DumpWriter::new(repository);
        writer.write(&self.dump)?;
        let names = vec!["data".into()];
        let data = VolumeData::Dump(writer.finish()?);
        let service = "db".into();
        let created_ms = BTreeMap::new();
        Ok(vec![InstanceVolumes {
            service,
            instance: 0,
            names,
            created_ms,
            data,
            is_files: false,
            database: None,
            remark: None,
            is_primary: false,
            flushed: Vec::new(),
            may_lack_migrations: false,
        }])
    }

    fn open_cells(&mut self) -> Result<Box<dyn io::Read + '_>, String> {
        if let Some(meanwhile) = self.meanwhile.take() {
            meanwhile();
        }
        let mut stream = self.stream();
        if self.broken_streams > 0 {
            self.broken_streams -= 1;
            stream.truncate(1_000);
        }
        Ok(Box::new(io::Cursor::new(stream)))
    }
}

/// Returns bytes that do not compress, from a linear congruential generator.
fn noise(seed: u64, size: usize) -> Vec<u8> {
    let step = |x: &u64| Some(x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
    std::iter::successors(Some(seed), step).take(size).map(|x| (x >> 56) as u8).collect()
}

impl ObjectSource for Cluster {
    fn read(&mut self, ranges: &[BlobRange]) -> Result<Vec<u8>, ReadError> {
        let mut data = Vec::new();
        for range in ranges {
            if Some(range.blob) == self.lost {
                return Err(ReadError::Lost("no copy is left".into()));
            }
            if Some(range.blob) == self.unavailable {
                return Err(ReadError::Unavailable("connection refused".into()));
            }
            let (_, bytes) = self.objects.values().find(|(id, _)| *id == range.blob).unwrap();
            data.extend_from_slice(&bytes[range.from as usize..range.to as usize]);
        }
        self.read_bytes += data.len() as u64;
        Ok(data)
    }

    fn keep_alive(&mut self) {}
}

impl Cluster {
    /// Creates 300 small objects and one that needs two chunks.
    fn populated_cluster() -> Cluster {
        let mut cluster = Cluster::default();
        (0..300).for_each(|name| cluster.put(name, 10_000));
        cluster.put(300, 5 << 20);
        cluster
    }

    fn put(&mut self, name: u64, size: usize) {
        self.clock += 1;
        let data = noise(self.clock, size);
        self.objects.insert(name, (BlobId(u128::from(self.clock).to_be_bytes()), data));
    }

    fn stream(&self) -> Vec<u8> {
        let mut state = StateMachine::open(MemStore::default(), StateLimits::default()).unwrap();
        let puts = self.objects.iter().map(|(name, (blob, data))| {
            let size = data.len();
            let meta =
                serde_json::json!({ "size": size, "etag": "", "modified": 0, "pieces": [[blob, size]] });
            put(format!("synod/s3/object/b/{name}"), meta.to_string(), 0)
        });
        let puts = puts.chain([put("synod/s3/bucket/b", "{}", 0)]);
        let txn = Command::Txn(change_if(Vec::new(), puts.collect()));
        state.apply(1, 1, &txn).unwrap().unwrap();
        if let Some(kind) = self.alarm {
            let alarm = Command::Alarm { raise: true, member: NodeId(0), kind };
            state.apply(2, 1, &alarm).unwrap().unwrap();
        }
        state.commit().unwrap();
        let cells = vec![CellHeader { name: "main".into(), number: FIRST_CELL }];
        let header = serde_json::to_vec(&StateHeader { cluster: self.id.to_string(), cells });
        let mut stream = frame(&header.unwrap()).to_vec();
        let writer = SnapshotWriter::new(state.reader().published(), 64 << 10);
        let mut cursor = SnapshotCursor::default();
        while let Some((chunk, next)) = writer.chunk(&cursor).unwrap() {
            stream.extend_from_slice(&frame(&chunk));
            cursor = next;
        }
        stream.extend_from_slice(&frame(&[]));
        stream
    }

    fn back_up(&mut self, repository: &Repository) -> Result<Manifest> {
        self.clock += 1;
        self.read_bytes = 0;
        let began = UNIX_EPOCH + Duration::from_secs(self.clock);
        create(repository, self, began, &no_progress).map(|created| created.manifest)
    }
}

fn no_progress(_: &'static str, _: u64, _: Option<u64>) {}

fn open(dir: &Path, key: u8) -> Result<Repository> {
    Repository::open(Target::Directory(dir.join("target")), BackupKey::derive(&[key; 32])?)
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).unwrap().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

fn restore_into(repository: &Repository, dir: &Path) -> Result<i64> {
    let member = NewMember {
        data_dir: dir.into(),
        name: "a".into(),
        members: vec!["a".into()],
        revision_bump: synod_kv_state::REVISION_BUMP,
        is_rehearsal: false,
        takes_over: false,
        is_temporary: false,
    };
    let members = [("a".to_owned(), "http://127.0.0.1:1".to_owned())];
    let create_target = || {
        RestoreTarget::create(dir, "a", &members, "t", Protocol::Raft).map_err(|e| e.to_string())
    };
    restore(
        repository,
        &repository.select(Selection::Latest)?,
        &member,
        create_target,
        &no_progress,
    )
}

#[test]
fn second_backup_reads_and_sends_only_what_changed() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::populated_cluster();
    let repository = open(dir.path(), 1).unwrap();
    let first = cluster.back_up(&repository).unwrap();
    assert_eq!((first.catalog.count, first.blob_bytes), (301, cluster.read_bytes));
    [7, 150, 299].into_iter().for_each(|name| cluster.put(name, 10_000));
    let second = cluster.back_up(&repository).unwrap();
    assert_eq!(cluster.read_bytes, 30_000);
    assert!(second.added_bytes * 100 < first.added_bytes * 3, "{}", second.added_bytes);
    assert_eq!(repository.list().unwrap(), [first.id.clone(), second.id]);
    verify(&repository, &first, &no_progress).expect("the first is intact");

    restore_into(&repository, &dir.path().join("a")).unwrap();
    let restored = files(&dir.path().join("a/objects"));
    assert_eq!(restored.len(), 301);
    for (blob, data) in cluster.objects.values().filter(|(_, data)| data.len() == 10_000) {
        let path = restored.iter().find(|path| path.ends_with(blob.to_string())).unwrap();
        // A checksum and the footer follow the only frame.
        let file = std::fs::read(path).unwrap();
        assert!(file[..file.len() - 20].ends_with(data), "{blob}");
    }
}

#[test]
fn failed_backup_is_resumed() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::populated_cluster();
    let repository = open(dir.path(), 1).unwrap();
    cluster.broken_streams = 5;
    assert!(matches!(cluster.back_up(&repository), Err(BackupError::Cluster(_))));
    // The next run succeeds in reading the cells at its third attempt.
    assert_eq!(cluster.broken_streams, 2);
    cluster.unavailable = Some(cluster.objects[&300].0);
    assert!(matches!(cluster.back_up(&repository), Err(BackupError::Cluster(_))));
    assert!(repository.list().unwrap().is_empty());
    cluster.unavailable = None;
    let resumed = cluster.back_up(&repository).unwrap();
    assert!(resumed.added_bytes < resumed.blob_bytes - (1 << 20), "{}", resumed.added_bytes);
    verify(&repository, &resumed, &no_progress).expect("the backup is intact");
}

#[test]
fn lost_object_is_named_and_the_rest_is_saved() {
    for lost in [42, 300] {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::populated_cluster();
        let repository = open(dir.path(), 1).unwrap();
        cluster.lost = Some(cluster.objects[&lost].0);
        let backup = cluster.back_up(&repository).unwrap();
        let names = Vec::from_iter(backup.unreadable.iter().map(|blob| &blob.object));
        assert!(names.len() == 1 && names[0].starts_with(&format!("b/{lost} ")), "{names:?}");
        assert!(!backup.is_good() && repository.strict_manifest(&backup.id).is_ok());
        restore_into(&repository, &dir.path().join("a")).unwrap();
        assert_eq!(files(&dir.path().join("a/objects")).len(), 300);
        let (mut reader, objects) = BucketReader::open(&repository, &backup, "b").unwrap();
        for object in objects.iter().filter(|object| backup.has_data_of(object)) {
            let data = reader.read(object).collect::<Result<Vec<_>>>().unwrap().concat();
            assert!(data == cluster.objects[&object.key.parse().unwrap()].1, "{}", object.key);
        }
        cluster.lost = None;
        assert!(cluster.back_up(&repository).unwrap().is_good());
    }
}

#[test]
fn damage_or_a_wrong_key_is_refused_before_anything_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::default();
    (0..3).for_each(|name| cluster.put(name, 100));
    let repository = open(dir.path(), 1).unwrap();
    cluster.back_up(&repository).unwrap();
    assert!(matches!(open(dir.path(), 2), Err(BackupError::WrongKey)));
    let data_dir = dir.path().join("a");
    let chunks = files(&dir.path().join("target/chunks"));
    assert!(chunks.len() >= 3, "keys, data and the catalog");
    for path in &chunks {
        let mut bytes = std::fs::read(path).unwrap();
        bytes[30] ^= 1;
        std::fs::write(path, bytes).unwrap();
        assert!(matches!(restore_into(&repository, &data_dir), Err(BackupError::Damaged { .. })));
        std::fs::remove_file(path).unwrap();
        assert!(matches!(restore_into(&repository, &data_dir), Err(BackupError::Damaged { .. })));
        assert!(!data_dir.exists());
        let next = cluster.back_up(&repository).unwrap();
        verify(&repository, &next, &no_progress).expect("the missing chunk is written again");
    }
}

#[test]
fn alarm_that_names_no_member_does_not_prevent_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster { alarm: Some(AlarmKind::NoSpace), ..Cluster::default() };
    cluster.put(0, 100);
    let repository = open(dir.path(), 1).unwrap();
    cluster.back_up(&repository).unwrap();
    restore_into(&repository, &dir.path().join("a")).unwrap();
    assert_eq!(files(&dir.path().join("a/objects")).len(), 1);
}

fn damaged_files(repository: &Repository, manifest: &Manifest, dir: &Path) -> Vec<PathBuf> {
    let damage = check(repository, manifest, &no_progress).unwrap();
    damage.iter().map(|damage| dir.join("target").join(&damage.name)).collect()
}

fn flip_bit(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[30] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

#[test]
fn chunk_of_the_wrong_length_is_replaced_by_the_next_backup() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::default();
    cluster.put(0, 100);
    cluster.put(1, 1 << 20);
    let repository = open(dir.path(), 1).unwrap();
    let first = cluster.back_up(&repository).unwrap();
    let chunks = files(&dir.path().join("target/chunks"));
    assert!(chunks.len() >= 4, "keys, two blobs and the catalog");
    for path in &chunks {
        for length in [0, 40, target::FILE_BYTES_MAX + 1] {
            let file = std::fs::File::options().write(true).open(path).unwrap();
            file.set_len(length).unwrap();
            assert_eq!(damaged_files(&repository, &first, dir.path()), std::slice::from_ref(path));
            let before = repository.replaced_chunks();
            let next = cluster.back_up(&repository).unwrap();
            assert_eq!(repository.replaced_chunks(), before + 1);
            verify(&repository, &next, &no_progress).expect("the new backup is intact");
            verify(&repository, &first, &no_progress).expect("the first is repaired");
        }
    }
}

#[test]
fn check_names_every_damaged_chunk_and_deleting_them_recovers() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::populated_cluster();
    let repository = open(dir.path(), 1).unwrap();
    let first = cluster.back_up(&repository).unwrap();
    assert!(damaged_files(&repository, &first, dir.path()).is_empty());
    let mut chunks = files(&dir.path().join("target/chunks"));
    chunks.retain(|path| !first.catalog.chunks.iter().any(|id| path.ends_with(id.file_name())));
    chunks.sort();
    for path in &chunks {
        flip_bit(path);
    }
    assert_eq!(damaged_files(&repository, &first, dir.path()), chunks);

    // A backup replaces the chunks of keys, but does not read those of unchanged objects.
    let second = cluster.back_up(&repository).unwrap();
    let left = damaged_files(&repository, &second, dir.path());
    assert_eq!(left.len(), chunks.len() - first.cells[0].state.chunks.len());
    for path in &left {
        std::fs::remove_file(path).unwrap();
    }
    let third = cluster.back_up(&repository).unwrap();
    assert!(damaged_files(&repository, &third, dir.path()).is_empty());
    restore_into(&repository, &dir.path().join("a")).unwrap();
}

#[test]
fn target_of_several_clusters_needs_a_choice_and_stays_incremental() {
    let dir = tempfile::tempdir().unwrap();
    let mut old = Cluster::default();
    old.put(0, 100);
    let repository = open(dir.path(), 1).unwrap();
    assert!(matches!(repository.select(Selection::Latest), Err(BackupError::NotFound(_))));
    let first = old.back_up(&repository).unwrap();
    assert_eq!(repository.select(Selection::Latest).unwrap(), first);

    // A restored cluster has a new ID and the old blobs.
    let objects = old.objects.clone();
    let mut restored = Cluster { id: 1, objects, clock: 100, ..Cluster::default() };
    restored.back_up(&repository).unwrap();
    assert_eq!(restored.read_bytes, 0);
    let mut other = Cluster { id: 2, clock: 200, ..Cluster::default() };
    other.put(0, 100);
    let foreign_backup = other.back_up(&repository).unwrap();
    restored.clock = 300;
    let latest = restored.back_up(&repository).unwrap();
    assert_eq!(restored.read_bytes, 0);
    verify(&repository, &latest, &no_progress).expect("the backup is intact");

    let error = repository.select(Selection::Latest).expect_err("three clusters").to_string();
    for manifest in [first, latest, foreign_backup] {
        let Manifest { id, cluster, .. } = &manifest;
        assert!(error.contains(&format!("cluster {cluster}: latest backup {id}")), "{error}");
        assert_eq!(repository.select(Selection::LatestOf(cluster)).unwrap(), manifest);
        assert_eq!(repository.select(Selection::Backup(id)).unwrap(), manifest);
    }
    assert!(matches!(repository.select(Selection::LatestOf("3")), Err(BackupError::NotFound(_))));
}

#[test]
fn damaged_manifest_is_never_skipped_in_silence() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::default();
    cluster.put(0, 100);
    let repository = open(dir.path(), 1).unwrap();
    let [first, second] = [(); 2].map(|()| cluster.back_up(&repository).unwrap());
    let path = dir.path().join("target/backups").join(&second.id);
    flip_bit(&path);
    for selection in [Selection::Latest, Selection::LatestOf("0")] {
        let error = repository.select(selection).expect_err("it is damaged").to_string();
        assert!(error.contains(&second.id) && error.contains("--backup"), "{error}");
    }
    assert_eq!(repository.select(Selection::Backup(&first.id)).unwrap(), first);
    let third = cluster.back_up(&repository).unwrap();
    std::fs::remove_file(path).unwrap();
    assert_eq!(repository.select(Selection::Latest).unwrap(), third);
}
