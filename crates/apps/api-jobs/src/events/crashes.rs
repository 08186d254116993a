//! Removes deleted lines from the last output that the records of tasks keep.

use serde_json::{Map, Value};
use std::collections::BTreeSet;
use synod_jobs::logs::service_of;
use synod_jobs::model::state::keys;
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::{change_if, mod_revision_eq, put};
use synod_kv_services::{Error, Keyspace};
use synod_kv_state::{Command, Outcome};
use synod_masking::Erasure;

/// The fields that have output, at any depth of a task's record.
const OUTPUT_FIELDS: [&str; 2] = ["stderr", "stdout"];

fn erase_in(fields: &mut Map<String, Value>, erasure: &Erasure, service: &str) {
    for (name, value) in fields {
        match value {
            Value::String(tail) if OUTPUT_FIELDS.contains(&name.as_str()) => {
                erasure.apply_to_tail(&[service], tail);
            }
            Value::Object(nested) => erase_in(nested, erasure, service),
            _ => {}
        }
    }
}

/// Erases the quotes in the records of all tasks. All members may do so at once.
pub async fn erase_crash_output(keyspace: &Keyspace, erasure: &Erasure) -> Result<(), Error> {
    // It cannot write, and the voters have the same records.
    if keyspace.handle().is_learner() {
        return Ok(());
    }

    for service in BTreeSet::from_iter(erasure.texts().map(|(service, _)| service)) {
        while !erase_for(keyspace, erasure, service).await? {}
    }
    Ok(())
}

/// Returns false if a record has changed meanwhile.
async fn erase_for(keyspace: &Keyspace, erasure: &Erasure, service: &str) -> Result<bool, Error> {
    keyspace.barrier().await?;
    let range = prefix_range(format!("{}{service}", keys::TASKS).as_bytes());
    let stored = keyspace.handle().published().page(&range, usize::MAX, usize::MAX)?;

    let mut is_done = true;
    for kv in stored {
        let Some(keys::Key::Task(job, _)) = keys::parse(&kv.key) else { continue };
        let erase = |fields: &mut Map<String, Value>| erase_in(fields, erasure, service_of(&job));
        let Some(erased) = synod_facts::edit(&kv.value, &erase) else { continue };

        let unchanged = mod_revision_eq(kv.key.clone(), kv.mod_revision);
        let txn = change_if(vec![unchanged], vec![put(kv.key, erased, kv.lease)]);
        let (outcome, _) = keyspace.commit(&Command::Txn(txn)).await?;
        is_done &= matches!(outcome, Outcome::Txn(result) if result.succeeded);
    }
    Ok(is_done)
}
