//! The server side of file cache invalidation.

use crate::{Error, Keyspace, ResponseMeta, ResponseReceiver, Result};
use bytes::Bytes;
use std::collections::BTreeSet;
use synod_kv_coordination::file::{Registration, mark_range, parse_mark, release as releasing};
use synod_kv_coordination::session_key;
use synod_kv_coordination::txn::single_key;
use synod_kv_state::RangeRequest;
use tokio::sync::mpsc::Sender;

/// Maximum registrations released per call.
const RELEASES_MAX: usize = 128;

/// Streams the session's cache registrations that block a writer, until the session ends. The
/// caller must own the session.
pub fn invalidations(
    cell: &Keyspace,
    session: i64,
) -> ResponseReceiver<(Registration, ResponseMeta)> {
    let stream = move |cell, tx| async move { stream_invalidations(&cell, session, &tx).await };
    cell.delegate_stream(Vec::new(), session, stream)
}

/// Handles each mark once, since a mark blocks new registrations.
async fn stream_invalidations(
    cell: &Keyspace,
    session: i64,
    tx: &Sender<Result<(Registration, ResponseMeta)>>,
) -> Result<()> {
    cell.barrier().await?;
    let mut notified: BTreeSet<Bytes> = BTreeSet::new();
    loop {
        let published = cell.handle().published();
        let meta = cell.response_meta(published.revision(), cell.handle().term());
        if published.lease(session)?.is_none() {
            return Err(Error::NoSession(session));
        }
        let read = |range| -> Result<_> {
            Ok(published.range(&RangeRequest { range, ..RangeRequest::default() })??.kvs)
        };
        let mark_keys: BTreeSet<Bytes> = read(mark_range())?.into_iter().map(|kv| kv.key).collect();
        let mut to_notify = Vec::new();
        for object in mark_keys.difference(&notified).filter_map(|key| parse_mark(key)) {
            let stored_kv = read(single_key(object.registration(session)))?.into_iter().next();
            to_notify
                .extend(stored_kv.map(|kv| Registration { object, revision: kv.mod_revision }));
        }
        notified = mark_keys;
        for registration in to_notify {
            cell.file_metrics().invalidations.inc();
            if tx.send(Ok((registration, meta))).await.is_err() {
                return Ok(());
            }
        }
        let next = meta.revision + 1;
        let record = single_key(session_key(session));
        tokio::select! {
            _ = cell.wait_for_change(mark_range(), next, false) => {}
            _ = cell.wait_for_change(record, next, true) => {}
            () = tx.closed() => return Ok(()),
        }
    }
}

/// Releases registrations of the caller's session.
pub async fn release(
    cell: &Keyspace,
    session: i64,
    registrations: &[Registration],
) -> Result<ResponseMeta> {
    let release = async {
        if registrations.len() > RELEASES_MAX {
            return Err(Error::Invalid(format!(
                "at most {RELEASES_MAX} cache registrations can be released at a time"
            )));
        }
        let released = cell.commit_txn(releasing(session, registrations)).await;
        Ok(released.map_err(|e| e.or_no_session(session))?.1)
    };
    cell.delegate(Vec::new(), session, release).await
}
