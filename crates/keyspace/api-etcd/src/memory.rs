//! Charges reads of many pairs to the node's memory budget.

use crate::access::permit_txn;
use crate::error;
use crate::handler::EtcdApi;
use std::sync::Arc;
use synod_kv_runtime::memory::{Exhausted, Reservation};
use synod_kv_runtime::{HostView, MemberHandle};
use synod_kv_services::ResponseMeta;
use synod_kv_services::access::{is_checked, permit_range};
use synod_kv_state::{PublishedState, RangeRequest, RangeResult, TxnRequest};
use tonic::Status;

/// Copies of each pair in memory: as read, as protobuf, and possibly as JSON.
const COPIES: usize = 3;
/// A range within these numbers of pairs and bytes is read on the calling thread.
const INLINE_PAIRS_MAX: usize = 1_000;
const INLINE_BYTES_MAX: usize = 256 << 10;

fn exhausted_status(reason: Exhausted) -> Status {
    let message = format!("synod: {reason}; set a limit on the range request to use less memory");
    if reason.retryable {
        Status::unavailable(message)
    } else {
        Status::resource_exhausted(message)
    }
}

impl EtcdApi {
    /// Authorizes and reads a range, and applies `encode`. Stops when the budget is exhausted.
    pub(crate) async fn read_in_budget<T: Send + 'static>(
        &self,
        published: Arc<PublishedState<HostView>>,
        request: RangeRequest,
        encode: impl FnOnce(RangeResult, ResponseMeta) -> T + Send + 'static,
    ) -> Result<T, Status> {
        permit_range(&self.users(), &request).map_err(error::to_status)?;
        let meta = self.keyspace().response_meta(published.revision(), self.handle().term());
        let inline_result = published.range_if_cheap(&request, INLINE_PAIRS_MAX, INLINE_BYTES_MAX);
        if let Some(found) = inline_result.map_err(error::to_status)? {
            return Ok(encode(found.map_err(error::to_status)?, meta));
        }
        let read = move || -> Result<T, Status> {
            let mut memory = Reservation::default();
            let mut try_reserve =
                |bytes: usize| memory.grow_to(bytes.saturating_mul(COPIES)).is_ok();
            match published.range_within(&request, &mut try_reserve).map_err(error::to_status)? {
                Some(found) => Ok(encode(found.map_err(error::to_status)?, meta)),
                None => Err(exhausted_status(memory.refuse(usize::MAX))),
            }
        };
        self.keyspace().run_blocking(read).await.map_err(error::to_status)?
    }

    /// Reserves memory for the key ranges that a transaction returns. A transaction cannot be
    /// aborted once it is in the log, so their size is estimated from the current keys.
    pub(crate) async fn reserve_for(&self, txn: &TxnRequest) -> Result<Reservation, Status> {
        let mut memory = Reservation::default();
        self.reserve_in(self.handle(), txn, &mut memory).await?;
        Ok(memory)
    }

    /// Grows `memory` by the estimate for the part of a transaction that runs in `cell`.
    pub(crate) async fn reserve_in(
        &self,
        cell: &MemberHandle,
        txn: &TxnRequest,
        memory: &mut Reservation,
    ) -> Result<(), Status> {
        let spans = txn.returned_spans();
        if spans.is_empty() {
            return Ok(());
        }
        // Authorize first, because a rejection leaks information about the data's size.
        let users = self.users();
        if is_checked(&users) {
            permit_txn(&users, txn).map_err(error::to_status)?;
        }
        let published = cell.published();
        let max = memory.available() / COPIES;
        let estimate = move || published.bytes_of(&spans, max);
        // Boxed to keep the futures of other transactions small.
        let bytes =
            Box::pin(self.keyspace().run_blocking(estimate)).await.map_err(error::to_status)?;
        let bytes = bytes.map_err(error::to_status)?;
        let total = memory.bytes().saturating_add(bytes.saturating_mul(COPIES));
        if bytes > max {
            return Err(exhausted_status(memory.refuse(total)));
        }
        memory.grow_to(total).map_err(exhausted_status)
    }
}
