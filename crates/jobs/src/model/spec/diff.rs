//! Compares a job spec with a stored job.

use crate::{Job, JobRecord};
use serde_json::{Map, Value};
use std::collections::BTreeSet;

fn fields(job: &Job) -> Map<String, Value> {
    match serde_json::to_value(job) {
        Ok(Value::Object(fields)) => fields,
        _ => Map::new(),
    }
}

impl JobRecord {
    /// Returns the names of the fields that submitting `job` would change, in alphabetical order.
    pub fn changed_fields(&self, job: &Job) -> Vec<String> {
        let (old, new) = (fields(&self.job.to_stored()), fields(&job.to_stored()));
        let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
        names.into_iter().filter(|name| old.get(*name) != new.get(*name)).cloned().collect()
    }
}
