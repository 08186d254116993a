//! How incidents end.

use super::IncidentRecord;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum harms whose last ending is remembered.
const ENDINGS_MAX: usize = 1_000;

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "lowercase")]
pub enum Ending {
    /// What had failed was seen to work.
    Recovered,
    Removed,
    /// Its symptoms have ceased, and nothing more is known.
    #[serde(other)]
    Unobserved,
}

impl Ending {
    /// Returns why an incident was closed without a recovery.
    pub fn reason(self) -> Option<&'static str> {
        match self {
            Ending::Recovered => None,
            Ending::Removed => Some("stopped or removed"),
            Ending::Unobserved => Some("recovery not observed"),
        }
    }
}

/// The time and the kind of each harm's last ending, for the messages that are still to be sent.
#[derive(Clone, Default)]
pub struct Endings(BTreeMap<String, (u64, Ending)>);

impl Endings {
    pub fn add(&mut self, record: &IncidentRecord) {
        let Some(end) = record.until_ms.zip(record.ending) else { return };
        for key in record.harms.keys() {
            if self.get(key, end.0 + 1).is_none() {
                self.0.insert(key.clone(), end);
            }
        }
        while self.0.len() > ENDINGS_MAX {
            let oldest_ms = self.0.values().map(|one| one.0).min();
            self.0.retain(|_, one| Some(one.0) != oldest_ms);
        }
    }

    /// Returns the ending of a harm that began at `since_ms`.
    pub fn get(&self, key: &str, since_ms: u64) -> Option<Ending> {
        self.0.get(key).filter(|one| one.0 >= since_ms).map(|one| one.1)
    }
}
