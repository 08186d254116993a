//! Dumps, single buckets, and the comparison with a restored cluster.

use super::*;
use bytes::Bytes;
use synod_kv_state::KeyValue;

#[test]
fn insertion_into_a_dump_sends_only_the_chunks_around_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let repository = open(dir.path(), 1).expect("a target");
    let mut cluster = Cluster { dump: noise(1, 12 << 20), ..Cluster::default() };
    let first = cluster.back_up(&repository).expect("a backup");
    cluster.dump.insert(1_000, 7);
    let second = cluster.back_up(&repository).expect("a backup");
    assert!(second.added_bytes * 3 < first.added_bytes, "{}", second.added_bytes);
    let (_, dump) = second.dumps().next().expect("a dump");
    let chunks: Result<Vec<Bytes>> = dump.read(&repository).collect();
    assert!(chunks.expect("intact").concat() == cluster.dump, "the dump differs");

    let path = dir.path().join("target").join(dump.chunks[1].file_name());
    flip_bit(&path);
    assert_eq!(damaged_files(&repository, &second, dir.path()), [path]);
}

#[test]
fn bucket_reader_returns_every_object() {
    let (dir, mut cluster) = (tempfile::tempdir().expect("a directory"), Cluster::filled());
    let repository = open(dir.path(), 1).expect("a target");
    let manifest = cluster.back_up(&repository).expect("a backup");
    let missing = BucketReader::open(&repository, &manifest, "c");
    assert!(matches!(missing, Err(BackupError::NotFound(_))));
    let (mut reader, objects) = BucketReader::open(&repository, &manifest, "b").expect("a bucket");
    assert_eq!(objects.len(), cluster.objects.len());
    for object in &objects {
        let pieces: Result<Vec<Bytes>> = reader.read(object).collect();
        let (_, data) = &cluster.objects[&object.key.parse::<u64>().expect("a number")];
        assert!(pieces.expect("intact").concat() == *data, "{} differs", object.key);
    }
}

#[test]
fn comparison_finds_missing_changed_and_extra_keys_and_damaged_objects() {
    let (dir, mut cluster) = (tempfile::tempdir().expect("a directory"), Cluster::default());
    (0..3).for_each(|name| cluster.put(name, 1_000));
    let (repository, data_dir) = (open(dir.path(), 1).expect("a target"), dir.path().join("a"));
    let manifest = cluster.back_up(&repository).expect("a backup");
    restore_into(&repository, &data_dir).expect("a restore");
    let mut saved = Vec::new();
    let collect = |pairs: Vec<KeyValue>| {
        saved.extend(pairs);
        Ok(())
    };
    read_keys(&repository, &manifest.cells[0], b"", collect).expect("intact");
    let differs = |keys: &[KeyValue]| {
        let page = |_: u32, from: Bytes| -> Result<Vec<KeyValue>, String> {
            Ok(keys.iter().filter(|pair| pair.key >= from).take(2).cloned().collect())
        };
        match compare(&repository, &manifest, &data_dir, &page, &quiet) {
            Ok(()) => false,
            Err(BackupError::Differs(_)) => true,
            Err(e) => panic!("{e}"),
        }
    };
    assert!(!differs(&saved) && differs(&saved[1..]));
    let (mut changed, mut extra) = (saved.clone(), saved.clone());
    changed[0].value = "other".into();
    extra.push(KeyValue { key: "z".into(), ..KeyValue::default() });
    assert!(differs(&changed) && differs(&extra));

    let file = files(&data_dir.join("objects")).remove(0);
    let mut bytes = std::fs::read(&file).expect("a read");
    bytes[500] ^= 1;
    std::fs::write(&file, bytes).expect("a write");
    assert!(differs(&saved));
}
