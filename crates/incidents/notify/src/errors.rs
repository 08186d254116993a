//! The life of a logged error: new, ongoing, or returned after a long absence.
//!
//! **Invariant**: an exception is announced at most once each time that it appears, and not if an
//! incident has been reported that explains it.

use serde::{Deserialize, Serialize};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// An error has returned if it occurs after this long.
const ABSENCE_MS: u64 = 7 * DAY_MS;
/// How long an announcement waits, because the slowest rule takes this long to make an incident of it.
const ANNOUNCE_AFTER_MS: u64 = 240_000;
/// Maximum announcements about one service in a day.
const ANNOUNCEMENTS_MAX: usize = 3;

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "lowercase")]
pub enum ErrorState {
    /// It first occurred in the last day.
    New,
    /// It has come back in the last day.
    Returned,
    Ignored,
    #[serde(other)]
    Ongoing,
}

impl ErrorState {
    pub fn name(self) -> &'static str {
        match self {
            ErrorState::New => "new",
            ErrorState::Returned => "returned",
            ErrorState::Ignored => "ignored",
            ErrorState::Ongoing => "ongoing",
        }
    }
}

/// What the cluster remembers of a group of errors. It has none of their text. Times are Unix time, ms.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct ErrorRecord {
    pub application: String,
    pub first_ms: u64,
    /// Its first occurrence, or its last return.
    pub appeared_ms: u64,
    /// Its last occurrence, to the hour.
    pub last_ms: u64,
    /// Whether it is still to be announced.
    is_pending: bool,
    pub announced_ms: Option<u64>,
}

/// The circumstances of an error that has occurred recently.
#[derive(Clone, Copy)]
pub struct ErrorSighting<'a> {
    pub application: &'a str,
    /// Whether it is an exception that nobody ignores.
    pub is_notable: bool,
    /// Whether an incident has just begun that may have caused it.
    pub is_explained: bool,
}

impl ErrorRecord {
    /// Returns the record after a sighting. `siblings` are the records of the same service.
    pub fn advance<'a>(
        before: Option<&ErrorRecord>,
        ErrorSighting { application, is_notable, is_explained }: ErrorSighting<'_>,
        siblings: impl Iterator<Item = &'a ErrorRecord>,
        now_ms: u64,
    ) -> ErrorRecord {
        let age_ms = |ms: u64| now_ms.saturating_sub(ms);
        // A job of another application may have taken the name.
        let mut record = match before.filter(|one| one.application == application) {
            Some(known) if age_ms(known.last_ms) < ABSENCE_MS => known.clone(),
            known => ErrorRecord {
                application: application.to_owned(),
                first_ms: known.map_or(now_ms, |one| one.first_ms),
                appeared_ms: now_ms,
                last_ms: now_ms,
                is_pending: true,
                announced_ms: None,
            },
        };
        if age_ms(record.last_ms) >= HOUR_MS {
            record.last_ms = now_ms;
        }
        record.is_pending &= is_notable && !is_explained;
        if record.is_pending && age_ms(record.appeared_ms) >= ANNOUNCE_AFTER_MS {
            let today =
                siblings.filter(|one| one.announced_ms.is_some_and(|ms| age_ms(ms) < DAY_MS));
            record.announced_ms = (today.count() < ANNOUNCEMENTS_MAX).then_some(now_ms);
            record.is_pending = record.announced_ms.is_none();
        }
        record
    }

    pub fn state(&self, now_ms: u64) -> ErrorState {
        match now_ms.saturating_sub(self.appeared_ms) {
            DAY_MS.. => ErrorState::Ongoing,
            _ if self.appeared_ms == self.first_ms => ErrorState::New,
            _ => ErrorState::Returned,
        }
    }

    /// Returns whether it can be forgotten. The errors of a service that is gone cannot return.
    pub fn has_expired(&self, has_service: bool, now_ms: u64) -> bool {
        let kept_ms = if has_service { crate::RETENTION_DAYS * DAY_MS } else { ABSENCE_MS };
        now_ms.saturating_sub(self.last_ms) > kept_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXCEPTION: ErrorSighting<'_> =
        ErrorSighting { application: "shop", is_notable: true, is_explained: false };

    /// Sights an error every 10 s for ten minutes, and returns the times of its announcements.
    fn occur(
        record: &mut Option<ErrorRecord>,
        sighting: ErrorSighting<'_>,
        siblings: &[ErrorRecord],
        from_ms: u64,
    ) -> Vec<u64> {
        let rounds = (from_ms..from_ms + 600_000).step_by(10_000).filter(|now_ms| {
            let next = ErrorRecord::advance(record.as_ref(), sighting, siblings.iter(), *now_ms);
            record.insert(next).announced_ms == Some(*now_ms)
        });
        rounds.map(|ms| ms - from_ms).collect()
    }

    #[test]
    fn exception_is_announced_once_when_it_is_new_and_once_when_it_returns() {
        let mut record = None;
        let life = [0, 2, 8, 16].map(|day| {
            let announced = occur(&mut record, EXCEPTION, &[], day * DAY_MS);
            (announced.len(), record.as_ref().unwrap().state(day * DAY_MS + HOUR_MS).name())
        });
        assert_eq!(life, [(1, "new"), (0, "ongoing"), (0, "ongoing"), (1, "returned")]);
    }

    #[test]
    fn routine_explained_and_numerous_errors_are_not_announced() {
        let routine = ErrorSighting { is_notable: false, ..EXCEPTION };
        assert!(occur(&mut None, routine, &[], 0).is_empty());
        let explained = ErrorSighting { is_explained: true, ..EXCEPTION };
        let mut record = Some(ErrorRecord::advance(None, explained, [].iter(), 0));
        assert!(occur(&mut record, EXCEPTION, &[], 10_000).is_empty());
        let others = vec![ErrorRecord { announced_ms: Some(0), ..ErrorRecord::default() }; 3];
        assert!(occur(&mut None, EXCEPTION, &others, HOUR_MS).is_empty());
        assert_eq!(occur(&mut None, EXCEPTION, &others, DAY_MS), [ANNOUNCE_AFTER_MS]);
    }
}
