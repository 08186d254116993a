//! Makes an action that is sent twice take effect once, whichever nodes receive it.
//!
//! **Invariants**
//! - A request is stored before its action begins, and only the node that has stored it runs the action.
//! - A failure is kept like a success, because the action may have taken effect all the same.
//! - A user sees and displaces only the user's own records.

use super::call::{Call, Outcome, Receipt, Refusal};
use http::StatusCode;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use synod_kv_coordination::txn::{change_if, delete, key_exists, mod_revision_eq, put, single_key};
use synod_kv_coordination::{Principal, prefix_range};
use synod_kv_services::Keyspace;
use synod_kv_services::access::run_as;
use synod_kv_state::{Command, KeyRange, KeyValue, TxnRequest};

/// Clients cannot write below this prefix.
const PREFIX: &str = "synod/keyring/console/request/";
const RECORDS_PER_USER_MAX: usize = 64;
/// The actions whose repetition would add to the first. The others set a state, or store their ID themselves.
const CUMULATIVE: [&str; 4] = ["restart", "run-schedule", "revert", "save-panel"];
const TRY_ANEW: &str = "Look at the page before you try again in a new dialog";

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Progress {
    Begun,
    Accepted(Receipt),
    Failed(String),
}

impl Progress {
    /// Returns the response to a repetition.
    fn replay(self) -> Outcome {
        match self {
            Progress::Accepted(receipt) => Ok(receipt),
            Progress::Begun => Err(unavailable(format!(
                "this request has arrived before, and is still running or was interrupted. {TRY_ANEW}"
            ))),
            Progress::Failed(reason) => Err(Refusal::conflict(format!(
                "this request has failed before ({reason}), and was not repeated. {TRY_ANEW}"
            ))),
        }
    }
}

fn unavailable(reason: impl ToString) -> Refusal {
    Refusal(StatusCode::SERVICE_UNAVAILABLE, reason.to_string())
}

fn hash(value: &Value) -> String {
    hex::encode(&digest(&SHA256, value.to_string().as_bytes()).as_ref()[..16])
}

/// The place of one request's record.
pub(super) struct Once {
    keyspace: Keyspace,
    user_prefix: String,
    key: String,
}

impl Once {
    /// Returns `None` if the action needs no record, or the request has no ID.
    pub fn of(action: &str, call: &Call, caller: &Principal) -> Result<Option<Once>, Refusal> {
        if !CUMULATIVE.contains(&action) || !call.query.contains_key("request") {
            return Ok(None);
        }

        let user = caller.user().map(ToString::to_string);
        let user_prefix = format!("{PREFIX}{}/", hash(&json!(user)));
        // One dialog may restart several services.
        let subject = hash(&json!([action, call.name, call.query]));
        let key = format!("{user_prefix}{:012x}-{subject}", call.request_id()?);

        Ok(Some(Once { keyspace: call.node.keyspace.clone(), user_prefix, key }))
    }

    fn read(&self, range: &KeyRange) -> Result<Vec<KeyValue>, Refusal> {
        self.keyspace.handle().published().page(range, usize::MAX, usize::MAX).map_err(unavailable)
    }

    /// Returns whether the conditions held.
    async fn commit(&self, txn: TxnRequest) -> Result<bool, Refusal> {
        let command = Command::Txn(txn);
        let (outcome, _) =
            run_as(Principal::Member, self.keyspace.commit(&command)).await.map_err(unavailable)?;

        Ok(matches!(outcome, synod_kv_state::Outcome::Txn(result) if result.succeeded))
    }

    /// Stores the request in place of the user's oldest. Returns false if it has arrived before.
    async fn begin(&self) -> Result<bool, Refusal> {
        let mut records = self.read(&prefix_range(self.user_prefix.as_bytes()))?;
        records.retain(|record| record.key != self.key.as_bytes());
        records.sort_unstable_by_key(|record| record.mod_revision);
        records.truncate(records.len().saturating_sub(RECORDS_PER_USER_MAX - 1));

        let mut changes =
            Vec::from_iter(records.into_iter().map(|old| delete(single_key(old.key))));
        changes.push(put(self.key.clone(), json!(Progress::Begun).to_string(), 0));

        self.commit(change_if(vec![mod_revision_eq(self.key.clone(), 0)], changes)).await
    }

    async fn earlier_outcome(&self) -> Outcome {
        run_as(Principal::Member, self.keyspace.barrier()).await.map_err(unavailable)?;

        let Some(record) = self.read(&single_key(self.key.clone()))?.pop() else {
            return Progress::Begun.replay();
        };
        let progress: Progress =
            synod_facts::decode(&record.key, &record.value).map_err(unavailable)?;

        progress.replay()
    }

    /// Runs the action, or returns the outcome of the request's first arrival.
    pub async fn run(self, action: impl Future<Output = Outcome>) -> Outcome {
        if !self.begin().await? {
            return self.earlier_outcome().await;
        }

        let outcome = action.await;
        let progress = match &outcome {
            Ok(receipt) => Progress::Accepted(receipt.clone()),
            Err(Refusal(_, reason)) => Progress::Failed(reason.clone()),
        };

        // If this fails, a repetition learns that the outcome is unknown.
        let change = put(self.key.clone(), json!(progress).to_string(), 0);
        let _ = self.commit(change_if(vec![key_exists(self.key.clone())], vec![change])).await;

        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replayed(progress: &Progress) -> Outcome {
        serde_json::from_value::<Progress>(json!(progress)).unwrap().replay()
    }

    #[test]
    fn only_an_accepted_request_is_replayed_as_a_success() {
        let receipt = replayed(&Progress::Accepted(Receipt::for_job("web", 2))).unwrap();
        assert_eq!(receipt.follow, Some(json!({ "jobs": "web:2" })));

        assert!(replayed(&Progress::Begun).is_err());
        assert!(replayed(&Progress::Failed("no room".into())).is_err());
    }

    #[test]
    fn cumulative_actions_exist() {
        for name in CUMULATIVE {
            assert!(super::super::ACTIONS.iter().any(|action| action.name == name), "{name}");
        }
    }
}
