//! Transactions over arbitrary keys, across cells.

use crate::keys::entry_of;
use crate::keys::{compare, operation};
use crate::{Change, Client, Condition, Entry, Error};
use std::collections::BTreeMap;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::request_op::Request as OneOp;
use synod_api_proto::etcdserverpb::response_op::Response;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::transaction_client::TransactionClient;

/// Retry limit. Each failure means that a competing transaction committed.
const TRIES_MAX: usize = 1_000;

impl Client {
    /// Reads `keys` and atomically applies the changes that `change` returns, provided that the
    /// keys are unchanged. On conflict, calls `change` again with the new values. Returns the
    /// values last read.
    ///
    /// ```no_run
    /// # async fn run(client: synod_client::Client) -> Result<(), synod_client::Error> {
    /// use synod_client::Change;
    ///
    /// client
    ///     .transact(&["/stock/a", "/orders/7"], |found| match found.get("/stock/a") {
    ///         Some(stock) if &stock.value[..] != b"0" => vec![
    ///             Change::Put("/stock/a".into(), "0".into(), 0),
    ///             Change::Put("/orders/7".into(), "all of them".into(), 0),
    ///         ],
    ///         _ => Vec::new(),
    ///     })
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub async fn transact(
        &self,
        keys: &[&str],
        change: impl Fn(&BTreeMap<String, Entry>) -> Vec<Change>,
    ) -> Result<BTreeMap<String, Entry>, Error> {
        let get = |key: &&str| pb::RequestOp {
            request: Some(OneOp::RequestRange(pb::RangeRequest {
                key: (*key).to_owned().into(),
                ..Default::default()
            })),
        };
        let gets: Vec<pb::RequestOp> = keys.iter().map(get).collect();
        let read = pb::TxnRequest { success: gets.clone(), ..Default::default() };
        let mut found = entries(self.run(read).await?);
        for _ in 0..TRIES_MAX {
            let changes = change(&found);
            if changes.is_empty() {
                return Ok(found);
            }
            let is_unchanged = |key: &&str| {
                let modified = found.get(*key).map_or(0, |entry| entry.modified);
                compare(Condition::Modified((*key).to_owned(), modified))
            };
            let txn = pb::TxnRequest {
                compare: keys.iter().map(is_unchanged).collect(),
                success: changes.into_iter().map(operation).collect(),
                failure: gets.clone(),
            };
            let response = self.run(txn).await?;
            if response.succeeded {
                return Ok(found);
            }
            found = entries(response);
        }
        Err(Error::Unavailable(format!(
            "the keys were modified concurrently in each of {TRIES_MAX} attempts"
        )))
    }

    async fn run(&self, txn: pb::TxnRequest) -> Result<v1::TransactionResponse, Error> {
        let run = |channel| {
            let request = v1::TransactionRequest { txn: Some(txn.clone()) };
            async move { TransactionClient::new(channel).run(request).await }
        };
        self.call_once(run).await
    }
}

fn entries(response: v1::TransactionResponse) -> BTreeMap<String, Entry> {
    let responses = response.responses.into_iter().filter_map(|op| match op.response {
        Some(Response::ResponseRange(found)) => found.kvs.into_iter().next(),
        _ => None,
    });
    let entries = responses.map(entry_of);
    entries.map(|(key, entry)| (String::from_utf8_lossy(&key).into_owned(), entry)).collect()
}
