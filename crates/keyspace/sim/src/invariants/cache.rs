//! Cache coherence checker.
//!
//! **Checked here**: every cached read (contents, names or absence) matches the cell's committed
//! state at that moment. It is therefore no older than any write acknowledged before the read
//! began.

use crate::invariants::model::Model;
use crate::invariants::oracle::RuleViolation;
use synod_kv_coordination::file::{CacheKey, CachedValue, parse_read, read_request};
use synod_kv_state::RangeResult;

/// Compares a cached value with the model's current state.
pub fn check_cached(
    object: &CacheKey,
    cached: &CachedValue,
    model: &Model,
) -> Result<(), RuleViolation> {
    let kvs = model.range(&read_request(object).range, i64::MAX);
    let found = RangeResult { count: kvs.len() as i64, more: false, kvs };
    let current = parse_read(object, &found).map_err(|e| ("cache coherence", e.to_string()))?;
    if *cached == current {
        return Ok(());
    }
    let revision = model.revision();
    let detail = format!(
        "a cache returns {cached:?} of {object:?}, at revision {revision} it is {current:?}"
    );
    Err(("cache coherence", detail))
}
