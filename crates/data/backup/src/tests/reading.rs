//! Dumps, single buckets, and the comparison with a restored cluster.

use super::*;
use bytes::Bytes;
use synod_kv_state::KeyValue;

#[test]
fn insertion_into_a_dump_sends_only_the_chunks_around_it() {
    let dir = tempfile::tempdir().unwrap();
    let repository = open(dir.path(), 1).unwrap();
    let mut cluster = Cluster { dump: noise(1, 12 << 20), ..Cluster::default() };
    let first = cluster.back_up(&repository).unwrap();
    cluster.dump.insert(1_000, 7);
    let second = cluster.back_up(&repository).unwrap();
    assert!(second.added_bytes * 3 < first.added_bytes, "{}", second.added_bytes);
    let (_, dump) = second.dumps().next().unwrap();
    let chunks: Result<Vec<Bytes>> = dump.read(&repository).collect();
    assert!(chunks.unwrap().concat() == cluster.dump, "the dump differs");

    let path = dir.path().join("target").join(dump.chunks[1].file_name());
    flip_bit(&path);
    assert_eq!(damaged_files(&repository, &second, dir.path()), [path]);
}

#[test]
fn bucket_reader_returns_every_object() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::populated_cluster();
    let repository = open(dir.path(), 1).unwrap();
    let manifest = cluster.back_up(&repository).unwrap();
    let missing = BucketReader::open(&repository, &manifest, "c");
    assert!(matches!(missing, Err(BackupError::NotFound(_))));
    let (mut reader, objects) = BucketReader::open(&repository, &manifest, "b").unwrap();
    assert_eq!(objects.len(), cluster.objects.len());
    for object in &objects {
        let pieces: Result<Vec<Bytes>> = reader.read(object).collect();
        let (_, data) = &cluster.objects[&object.key.parse::<u64>().unwrap()];
        assert!(pieces.unwrap().concat() == *data, "{} differs", object.key);
    }
}

#[test]
fn comparison_finds_missing_changed_and_extra_keys_and_damaged_objects() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::default();
    (0..3).for_each(|name| cluster.put(name, 1_000));
    let repository = open(dir.path(), 1).unwrap();
    let data_dir = dir.path().join("a");
    let manifest = cluster.back_up(&repository).unwrap();
    restore_into(&repository, &data_dir).unwrap();
    let mut saved = Vec::new();
    let collect = |pairs: Vec<KeyValue>| {
        saved.extend(pairs);
        Ok(())
    };
    read_keys(&repository, &manifest.cells[0], b"", collect).unwrap();
    let has_mismatch = |keys: &[KeyValue]| {
        let page = |_: u32, from: Bytes| -> Result<Vec<KeyValue>, String> {
            Ok(keys.iter().filter(|pair| pair.key >= from).take(2).cloned().collect())
        };
        match compare(&repository, &manifest, &data_dir, &page, &no_progress) {
            Ok(()) => false,
            Err(BackupError::Differs(_)) => true,
            Err(e) => panic!("{e}"),
        }
    };
    assert!(!has_mismatch(&saved) && has_mismatch(&saved[1..]));
    let mut changed = saved.clone();
    let mut extra = saved.clone();
    changed[0].value = "other".into();
    extra.push(KeyValue { key: "z".into(), ..KeyValue::default() });
    assert!(has_mismatch(&changed) && has_mismatch(&extra));

    let file = files(&data_dir.join("objects")).remove(0);
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[500] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    assert!(has_mismatch(&saved));
}

#[test]
fn unreadable_backup_is_reported_and_not_taken_for_absent() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::default();
    let repository = open(dir.path(), 1).unwrap();
    let manifests = dir.path().join("target/backups");
    let first = cluster.back_up(&repository).unwrap();
    flip_bit(&manifests.join(&first.id));
    let later = UNIX_EPOCH + Duration::from_secs(9);
    let second = create(&repository, &mut cluster, later, &no_progress).unwrap();
    assert!(second.warnings.concat().contains(&first.id), "{:?}", second.warnings);
    for selection in [Selection::Backup(&second.manifest.id), Selection::LatestOf(&first.cluster)] {
        assert!(repository.history(selection).unwrap().unreadable().contains_key(&first.id));
    }
    std::fs::remove_dir_all(&manifests).unwrap();
    std::fs::write(&manifests, "").unwrap();
    assert!(matches!(repository.manifests(), Err(BackupError::Target(_))));
}
