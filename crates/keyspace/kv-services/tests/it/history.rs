//! Writes with a historian that fails, or adds more operations than a request may have.

use super::{Member, start};
use synod_kv_coordination::txn::{put, single_key};
use synod_kv_services::history::{Historian, TrackedWrite, Writer};
use synod_kv_services::{Error, Keyspace, Result};
use synod_kv_state::{AlarmKind, Command, DeleteRequest, Op, PutRequest};

fn record(_: &Keyspace, writer: &Writer, writes: &[TrackedWrite]) -> Result<Vec<Op>> {
    let (key, _) = &writes[0];
    match &key[..] {
        b"fails" => Err(Error::Internal("unreadable".into())),
        b"panics" => panic!("odd data"),
        _ if !writer.has_space => Ok(Vec::new()),
        _ => Ok((0..300).map(|n| put(format!("entry/{n}"), vec![0_u8; 1_024], 0)).collect()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_historian_refuses_a_write_and_the_number_of_entries_does_not() {
    let Member { cell, _dir } = start().await;
    cell.set_historian(Historian { prefixes: &[], tracks: |key, _| !key.contains(&b'/'), record });

    let write =
        |key: &'static str| Command::Put(PutRequest { key: key.into(), ..PutRequest::default() });
    let is_stored = async |key: &'static str| {
        cell.barrier().await.unwrap();
        !cell.handle().published().page(&single_key(key), 1, usize::MAX).unwrap().is_empty()
    };

    for key in ["fails", "panics"] {
        assert!(matches!(cell.commit(&write(key)).await, Err(Error::Unavailable(_))), "{key}");
        assert!(!is_stored(key).await, "{key}");
    }

    cell.commit(&write("large")).await.unwrap();
    assert!(is_stored("large").await && is_stored("entry/299").await);

    let alarm =
        Command::Alarm { raise: true, member: cell.handle().id(), kind: AlarmKind::NoSpace };
    cell.commit(&alarm).await.unwrap();
    assert!(cell.commit(&write("more")).await.is_err());

    let deletion = DeleteRequest { range: single_key("large"), prev_kv: false };
    cell.commit(&Command::Delete(deletion)).await.unwrap();
    assert!(!is_stored("large").await);
}
