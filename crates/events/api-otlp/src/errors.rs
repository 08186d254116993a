//! Counts the errors in log records, so that they reach the series and the diagnosis.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use synod_event_service::FoundError;
use synod_jobs_logs::{ErrorCount, ErrorCounts};

/// The errors of further services are stored, but not counted.
const SERVICES_MAX: usize = 200;

#[derive(Default)]
pub(crate) struct SentErrors(Mutex<BTreeMap<String, ErrorCounts>>);

impl SentErrors {
    pub fn add(&self, errors: Vec<FoundError>, now_ms: u64) {
        let mut services = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for FoundError { service, error, weight } in errors {
            if services.len() < SERVICES_MAX || services.contains_key(&service) {
                let counts = services.entry(service.clone()).or_default();
                counts.add(&service, error, weight.into(), now_ms);
            }
        }
    }

    pub fn recent(&self, now_ms: u64) -> Vec<ErrorCount> {
        let mut all = Vec::new();
        self.0.lock().unwrap_or_else(PoisonError::into_inner).retain(|_, counts| {
            let known = all.len();
            all.extend(counts.recent(now_ms));
            all.len() > known
        });
        all
    }
}
