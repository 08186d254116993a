//! The requests and the space that a WAL archive takes in a bucket.

use super::store::{Policy, Store};
use crate::wal_archive::WalArchive;
use crate::wal_archive::tests::{push, push_tail, set_bases};

#[test]
fn hour_takes_few_requests_and_overwrites_nothing() {
    let (store, repository) = Store::start(Policy::Open);
    let archive = WalArchive::new(&repository, "0", "shop", "db").unwrap();
    let mut series = archive.series("9-7").unwrap();

    // The series begins with files that were overwritten.
    set_bases(&series, &[1]);
    push(&series, 1, 1);
    let before = store.state().files.clone();

    series.is_append_only = true;
    set_bases(&series, &[1, 2]);
    push(&series, 1, 2);

    store.state().requests = 0;
    push(&series, 1, 3);
    for minute in 1..60 {
        push_tail(&series, 3, minute);
    }

    let requests = store.state().requests;
    assert!(requests <= 85, "{requests}");
    assert!(before.iter().all(|(name, file)| store.state().files[name] == *file));
    assert_eq!(archive.windows().unwrap()[1].mark.time_ms, 3_059);
}

#[test]
fn expired_files_count_until_their_deletion_is_refused() {
    let (_store, repository) = Store::start(Policy::NoDelete);
    let archive = WalArchive::new(&repository, "0", "shop", "db").unwrap();
    let series = archive.series("9-7").unwrap();
    set_bases(&series, &[2]);
    series.put("backup/db/2F/bundle/1", "needed".into()).unwrap();
    let needed = archive.application_bytes(0).unwrap();

    let expired = "backup/db/1F/bundle/1";
    series.put(expired, "expired".into()).unwrap();
    assert!(archive.application_bytes(0).unwrap() > needed);

    assert!(!series.delete(&[expired.into()]).unwrap());
    assert_eq!(archive.application_bytes(0).unwrap(), needed);
}
