//! etcd's KV calls.

use crate::access::{current_principal, permit_txn};
use crate::handler::EtcdApi;
use crate::{convert, error, guests, znodes};
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_http::ClientError;
use synod_kv_coordination::S3_ACCESS;
use synod_kv_runtime::MemberHandle;
use synod_kv_runtime::memory::Reservation;
use synod_kv_services::WriteCredentials;
use synod_kv_services::access::{is_checked, permit_range, shows_secrets};
use synod_kv_services::sealing::Viewer;
use synod_kv_state::{
    Command, FIRST_CELL, KeyValue, Op, OpResult, Outcome, RangeLocation, RangeResult,
    TXN_READ_BYTES_MAX, TxnRequest, TxnResult, check_put,
};
use tonic::Status;

/// Polling interval while waiting for a physical compaction.
const COMPACTION_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Response size from which a range read should have been paginated.
const LARGE_READ_BYTES: usize = 4 << 20;

impl EtcdApi {
    pub(crate) async fn range(&self, r: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        self.range_with(r, |response| response).await
    }

    /// Reads a range and applies `encode` on the reading thread, so that neither a long read nor
    /// its encoding blocks the connection threads.
    pub(crate) async fn range_with<T: Send + 'static>(
        &self,
        r: pb::RangeRequest,
        encode: impl FnOnce(pb::RangeResponse) -> T + Send + 'static,
    ) -> Result<T, Status> {
        if r.key.is_empty() {
            return Err(error::key_not_provided());
        }
        let serializable = r.serializable;
        // Do not flag reads of Synod's own keys: users cannot change how its commands read them.
        let is_unbounded = r.limit == 0 && !r.range_end.is_empty() && !r.key.starts_with(b"synod/");
        let unbounded_read = is_unbounded.then(|| r.key.clone());
        let request = convert::range(r)?;
        let other = self.route_range(&request.range).await?;
        let api = other.as_ref().unwrap_or(self);
        api.read_barrier(serializable).await?;
        let secrets = shows_secrets(&self.users(), &request.range);
        let unseal = secrets && request.range.end.is_empty() && request.range.key == S3_ACCESS;
        let sealer = unseal.then(|| self.keyspace().sealer().clone());
        let viewer = api.keyspace().viewer_of(&request.range);
        let encode = move |mut found: RangeResult, meta| -> synod_kv_services::Result<(T, usize)> {
            if let (Some(sealer), Some(kv)) = (sealer, found.kvs.first_mut()) {
                kv.value = sealer.open(&kv.key, &kv.value)?;
            }
            if let Some(viewer) = viewer {
                found.kvs.iter_mut().for_each(|pair| viewer.show(pair));
            }
            let response = convert::range_response(found, Some(convert::header(meta)), secrets);
            let bytes: usize = response.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
            Ok((encode(response), bytes))
        };
        let cell = api.keyspace();
        let published = if serializable {
            cell.handle().published()
        } else {
            let range = &request.range;
            cell.wait_until_readable(|p| p.blocks_read(range)).await.map_err(error::to_status)?
        };
        // The cell map used before the read barrier may have been stale.
        if published.cells().locate(&request.range) != RangeLocation::Within(FIRST_CELL) {
            return Err(error::wrong_cell());
        }
        let unbounded_read = unbounded_read.map(|key| (key, Instant::now()));
        let parts = if guests::must_narrow(&self.users(), &request.range) {
            Some(Box::new(guests::split(&request)))
        } else if znodes::must_split(&published, &request.range)? {
            permit_range(&self.users(), &request).map_err(error::to_status)?;
            Some(Box::new(znodes::split(&request)))
        } else {
            None
        };
        let read = if let Some(parts) = parts {
            let [before, after] = *parts;
            // Boxed, so that this rare path does not enlarge the future of every read.
            let first = api.read_in_budget(published.clone(), before, |found, _| found);
            let first = Box::pin(first).await?;
            let merge = move |second, meta| encode(znodes::merge(&request, [first, second]), meta);
            Box::pin(api.read_in_budget(published, after, merge)).await?
        } else {
            api.read_in_budget(published, request, encode).await?
        };
        let (encoded, bytes) = read.map_err(error::to_status)?;
        if let Some((key, started)) = unbounded_read.filter(|_| bytes >= LARGE_READ_BYTES) {
            self.record_misuse(ClientError::LargeRead, "KV/Range", &key, started.elapsed());
        }
        Ok(encoded)
    }

    pub(crate) fn has_lease(&self, id: i64) -> bool {
        self.handle().published().lease_times(id).is_ok_and(|found| found.is_some())
    }

    /// Returns a descriptive error if a key of another cell is attached to a lease of this cell.
    /// Leases unknown to both cells are left for the other cell to decide.
    fn check_leases(&self, other: Option<&EtcdApi>, leases: &[i64]) -> Result<(), Status> {
        let Some(other) = other else { return Ok(()) };
        let misplaced_lease =
            leases.iter().find(|id| **id != 0 && !other.has_lease(**id) && self.has_lease(**id));
        misplaced_lease.map_or(Ok(()), |id| Err(error::lease_in_wrong_cell(*id)))
    }

    /// Applies a client's write.
    async fn write(
        &self,
        op: Op,
        credentials: WriteCredentials,
    ) -> Result<(Outcome, pb::ResponseHeader), Status> {
        let (outcome, meta) =
            self.keyspace().write(op, credentials).await.map_err(error::to_status)?;
        Ok((outcome, convert::header(meta)))
    }

    pub(crate) async fn put(
        &self,
        r: pb::PutRequest,
        credentials: WriteCredentials,
    ) -> Result<pb::PutResponse, Status> {
        let request = convert::put(r);
        check_put(&request).map_err(error::to_status)?;
        let other = self.route_key(&request.key).await?;
        self.check_leases(other.as_ref(), &[request.lease])?;
        let api = other.as_ref().unwrap_or(self);
        let (outcome, header) = api.write(Op::Put(request), credentials).await?;
        match outcome {
            Outcome::Put(prev) => {
                Ok(pb::PutResponse { header: Some(header), prev_kv: prev.map(convert::key_value) })
            }
            other => Err(unexpected_outcome(&other)),
        }
    }

    pub(crate) async fn delete_range(
        &self,
        r: pb::DeleteRangeRequest,
        credentials: WriteCredentials,
    ) -> Result<pb::DeleteRangeResponse, Status> {
        self.delete_range_with(r, credentials, |response| response).await
    }

    /// Deletes a range and applies `encode`, like [`EtcdApi::range_with`].
    pub(crate) async fn delete_range_with<T: Send + 'static>(
        &self,
        r: pb::DeleteRangeRequest,
        credentials: WriteCredentials,
        encode: impl FnOnce(pb::DeleteRangeResponse) -> T + Send + 'static,
    ) -> Result<T, Status> {
        if r.key.is_empty() {
            return Err(error::key_not_provided());
        }
        let request = convert::delete(r);
        let other = self.route_range(&request.range).await?;
        let api = other.as_ref().unwrap_or(self);
        let _memory = if request.prev_kv {
            let success = vec![Op::Delete(request.clone())];
            api.reserve_for(&TxnRequest { success, ..TxnRequest::default() }).await?
        } else {
            Reservation::default()
        };
        let (outcome, header) = api.write(Op::Delete(request), credentials).await?;
        match outcome {
            Outcome::Delete(deleted, prev) => {
                let size = kvs_size(&prev);
                let header = Some(header);
                let build_response = move || {
                    let prev_kvs = prev.into_iter().map(convert::key_value).collect();
                    encode(pb::DeleteRangeResponse { header, deleted, prev_kvs })
                };
                api.keyspace().run_sized(size, build_response).await.map_err(error::to_status)
            }
            other => Err(unexpected_outcome(&other)),
        }
    }

    pub(crate) async fn txn(
        &self,
        r: pb::TxnRequest,
        credentials: WriteCredentials,
    ) -> Result<pb::TxnResponse, Status> {
        self.txn_with(r, credentials, |response| response).await
    }

    /// Runs a transaction and applies `encode`, like [`EtcdApi::range_with`].
    pub(crate) async fn txn_with<T: Send + 'static>(
        &self,
        r: pb::TxnRequest,
        credentials: WriteCredentials,
        encode: impl FnOnce(pb::TxnResponse) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let serializable = is_serializable(&r);
        let mut txn = convert::txn_request(r, self.config().txn_ops_max)?;
        let other = self.route_txn(&txn).await?;
        self.check_leases(other.as_ref(), &txn.leases())?;
        let api = other.as_ref().unwrap_or(self);

        let mut original = None;
        if api.txn_reads_znodes(&txn).await? {
            let split = znodes::split_txn(&txn);
            original = Some(std::mem::replace(&mut txn, split));
        }
        let encode =
            move |mut result: TxnResult, header: &pb::ResponseHeader, viewer: Option<Viewer>| {
                if let Some(original) = &original {
                    result = znodes::merge_txn(original, result);
                }
                encode(convert::txn_response(result, header, viewer))
            };

        api.check_read_budget(api.handle(), &txn).await?;
        let _memory = api.reserve_for(&txn).await?;
        if credentials.fence.is_none() && txn.is_read_only() {
            return api.read_txn(txn, serializable, encode).await;
        }
        let compared_key = txn.compare.first().map(|first| first.range.key.clone());
        let (outcome, header) = api.write(Op::Txn(txn), credentials).await?;
        match outcome {
            Outcome::Txn(result) => {
                if let Some(key) = compared_key.filter(|_| !result.succeeded) {
                    self.record_ineffective_call("KV/Txn", &key);
                }
                let size = results_size(&result.responses);
                let viewer = api.keyspace().viewer_of_results(&result.responses);
                let build_response = move || encode(result, &header, viewer);
                api.keyspace().run_sized(size, build_response).await.map_err(error::to_status)
            }
            other => Err(unexpected_outcome(&other)),
        }
    }

    /// Rejects a transaction that would read too much from a cell.
    pub(crate) async fn check_read_budget(
        &self,
        cell: &MemberHandle,
        txn: &TxnRequest,
    ) -> Result<(), Status> {
        if !txn.needs_read_budget() {
            return Ok(());
        }
        // Authorize first, because a rejection leaks information about the data's size.
        let users = self.users();
        if is_checked(&users) {
            permit_txn(&users, txn).map_err(error::to_status)?;
        }
        let published = cell.published();
        let txn = txn.clone();
        let estimate = move || published.reads_within(&txn, TXN_READ_BYTES_MAX);
        // Boxed to keep the futures of other transactions small.
        let fits =
            Box::pin(self.keyspace().run_blocking(estimate)).await.map_err(error::to_status)?;
        if fits.map_err(error::to_status)? {
            return Ok(());
        }
        Err(Status::invalid_argument(format!(
            "synod: the transaction would read more than {} MiB: split it, or give its ranges a \
             limit; nothing was done",
            TXN_READ_BYTES_MAX >> 20
        )))
    }

    /// Runs a read-only transaction without proposing it.
    async fn read_txn<T: Send + 'static>(
        &self,
        txn: TxnRequest,
        serializable: bool,
        encode: impl FnOnce(TxnResult, &pb::ResponseHeader, Option<Viewer>) -> T + Send + 'static,
    ) -> Result<T, Status> {
        self.read_barrier(serializable).await?;
        let cell = self.keyspace();
        let published = if serializable {
            cell.handle().published()
        } else {
            cell.wait_until_readable(|p| p.blocks_txn(&txn)).await.map_err(error::to_status)?
        };
        let users = self.users();
        if is_checked(&users) {
            permit_txn(&users, &txn).map_err(error::to_status)?;
        }
        let header = self.header(published.revision(), self.handle().term());
        let viewer = cell.viewer(current_principal());
        // The ranges may be large.
        let read = cell.run_blocking(move || {
            let read = published.read_txn(&txn);
            read.map(|result| result.map(|result| encode(result, &header, viewer)))
        });
        read.await.map_err(error::to_status)?.map_err(error::to_status)?.map_err(error::to_status)
    }

    pub(crate) async fn compact(
        &self,
        r: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Status> {
        let (_, header) = self.propose(Command::Compact { revision: r.revision }).await?;
        while r.physical && self.handle().published().swept() < r.revision {
            tokio::time::sleep(COMPACTION_POLL_INTERVAL).await;
        }
        Ok(pb::CompactionResponse { header: Some(header) })
    }
}

/// Returns whether a transaction consists only of serializable range reads.
fn is_serializable(r: &pb::TxnRequest) -> bool {
    r.success.iter().chain(&r.failure).all(|op| {
        matches!(&op.request, Some(pb::request_op::Request::RequestRange(r)) if r.serializable)
    })
}

/// Returns the number of pairs and their total bytes.
fn kvs_size(kvs: &[KeyValue]) -> (usize, usize) {
    (kvs.len(), kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum())
}

fn results_size(responses: &[OpResult]) -> (usize, usize) {
    let sizes = responses.iter().map(|response| match response {
        OpResult::Range(found) => kvs_size(&found.kvs),
        OpResult::Delete(_, prev) => kvs_size(prev),
        OpResult::Txn(inner) => results_size(&inner.responses),
        OpResult::Put(_) => (1, 0),
    });
    sizes.fold((0, 0), |total, size| (total.0 + size.0, total.1 + size.1))
}

fn unexpected_outcome(outcome: &Outcome) -> Status {
    Status::internal(format!("unexpected response from the state machine: {outcome:?}"))
}
