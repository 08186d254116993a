//! Limits the size of each application's archives.
//!
//! A node measures them in the target, and adds what it writes. It learns of deletions, and of other
//! nodes' writes, from its next measurement.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use synod_backup::BackupError;

/// How long a measurement holds, and how long if it leads to a refusal. Each lists every directory.
const MEASUREMENT_AGE_MAX_MS: u64 = 24 * 3_600_000;
const REFUSAL_AGE_MAX_MS: u64 = 300_000;
/// A node also measures after it has written the limit divided by this, which bounds the excess.
const MEASUREMENTS_PER_LIMIT: u64 = 16;

#[derive(Default)]
struct Usage {
    measured_ms: u64,
    measured: u64,
    written: u64,
}

pub(super) struct Quota {
    /// 0 stands for no limit.
    limit: u64,
    usage: Mutex<BTreeMap<String, Usage>>,
}

impl Quota {
    pub fn new(limit: u64) -> Quota {
        Quota { limit, usage: Mutex::default() }
    }

    /// Counts a write, or refuses it. `measure` may block, and returns the application's stored bytes.
    pub fn admit(
        &self,
        application: &str,
        bytes: u64,
        now_ms: u64,
        measure: impl FnOnce() -> Result<u64, BackupError>,
    ) -> Result<(), BackupError> {
        let limit = self.limit;
        if limit == 0 {
            return Ok(());
        }
        let lock = || self.usage.lock().unwrap_or_else(PoisonError::into_inner);
        let fits = |usage: &Usage| usage.measured + usage.written + bytes <= limit;
        let is_current = lock().get(application).is_some_and(|usage| {
            let age_max_ms = if fits(usage) { MEASUREMENT_AGE_MAX_MS } else { REFUSAL_AGE_MAX_MS };
            now_ms.abs_diff(usage.measured_ms) < age_max_ms
                && usage.written <= limit / MEASUREMENTS_PER_LIMIT
        });
        let measured = (!is_current).then(measure).transpose()?;
        let mut all = lock();
        // Twice the age, because another request may just have found its measurement current.
        all.retain(|_, usage| now_ms.abs_diff(usage.measured_ms) < 2 * MEASUREMENT_AGE_MAX_MS);

        let usage = all.entry(application.into()).or_default();
        if let Some(measured) = measured {
            *usage = Usage { measured_ms: now_ms, measured, written: 0 };
        }
        if !fits(usage) {
            return Err(BackupError::Unsupported(format!(
                "the archives of application {application} have reached their limit of {limit} bytes: ask an administrator to raise backup-archive-bytes"
            )));
        }
        usage.written += bytes;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_application_is_refused_alone_until_it_has_room() {
        let quota = Quota::new(1_600);
        let admits = |name: &str, bytes, now_ms, stored| {
            quota.admit(name, bytes, now_ms, || Ok(stored)).is_ok()
        };
        assert!(admits("shop", 50, 0, 1_550));
        assert!(!admits("shop", 1, 1, 0));
        assert!(admits("bank", 1, 1, 0));
        assert!(admits("shop", 101, REFUSAL_AGE_MAX_MS, 0));
        // Other nodes have written the rest.
        assert!(!admits("shop", 1, REFUSAL_AGE_MAX_MS, 1_600));
    }

    #[test]
    fn unknown_size_refuses_only_under_a_limit() {
        let unknown = || Err(BackupError::WrongKey);
        let admits = |limit| Quota::new(limit).admit("shop", 1, 0, unknown).is_ok();
        assert_eq!([admits(9), admits(0)], [false, true]);
    }

    #[test]
    fn application_that_no_longer_writes_is_forgotten() {
        let quota = Quota::new(1_600);
        quota.admit("preview", 1, 0, || Ok(0)).unwrap();
        quota.admit("shop", 1, 2 * MEASUREMENT_AGE_MAX_MS, || Ok(0)).unwrap();

        assert_eq!(Vec::from_iter(quota.usage.lock().unwrap().keys().cloned()), ["shop"]);
    }
}
