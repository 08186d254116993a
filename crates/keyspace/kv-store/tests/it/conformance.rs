//! Runs the store conformance suite against the disk store.

use synod_kv_state::conformance::{StoreFixture, run};
use synod_kv_store::{DiskOptions, DiskStore};
use tempfile::TempDir;

struct Disk {
    dir: TempDir,
    options: DiskOptions,
}

impl StoreFixture for Disk {
    type Store = DiskStore;

    fn create(&mut self) -> DiskStore {
        self.dir = tempfile::tempdir().unwrap();
        DiskStore::open(self.dir.path(), self.options).unwrap()
    }

    fn crash(&mut self, store: DiskStore) -> DiskStore {
        // Dropping the store loses in-memory data, as a crash would.
        drop(store);
        DiskStore::open(self.dir.path(), self.options).unwrap()
    }
}

fn conforms(options: DiskOptions) {
    run(&mut Disk { dir: tempfile::tempdir().unwrap(), options });
}

#[test]
fn conforms_with_default_options() {
    conforms(DiskOptions::default());
}

/// Tiny memtables fill every few commits, so flushes, compactions and views overlap constantly.
#[test]
fn conforms_with_tiny_memtables() {
    conforms(DiskOptions { memtable_bytes: 4 << 10, ..DiskOptions::default() });
}

#[test]
fn directory_is_locked_while_open() {
    let dir = tempfile::tempdir().unwrap();
    let first = DiskStore::open(dir.path(), DiskOptions::default()).unwrap();
    let second = DiskStore::open(dir.path(), DiskOptions::default());
    let error = second.err().expect("a locked directory is refused").to_string();
    assert!(error.contains("in use") && error.contains("stop the other"), "{error}");
    drop(first);
    DiskStore::open(dir.path(), DiskOptions::default()).expect("the lock is released");
}

#[test]
fn missing_current_file_deletes_no_generation() {
    let dir = tempfile::tempdir().unwrap();
    let generation = dir.path().join("generation-7");
    std::fs::create_dir(&generation).unwrap();
    let error = DiskStore::open(dir.path(), DiskOptions::default()).err().expect("opening fails");
    assert!(error.is_corruption() && error.to_string().contains("CURRENT is missing"), "{error}");
    assert!(generation.exists());
}
