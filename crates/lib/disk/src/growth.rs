//! Finds the writer that is responsible for exceeding a limit on space.

use std::collections::BTreeMap;

/// Adds up what each writer has grown by while a limit is exceeded. Size does not count: a large
/// database that was there before has not caused the shortage.
#[derive(Debug, Default)]
pub struct GrowthLedger(BTreeMap<String, u64>);

impl GrowthLedger {
    /// Records each current writer's growth since the last call. Once they have together grown by
    /// more than `allowance`, returns the one that has grown the most, and by how much.
    pub fn record<'a>(
        &mut self,
        growths: impl IntoIterator<Item = (&'a str, i64)>,
        allowance: u64,
    ) -> Option<(String, u64)> {
        let before = std::mem::take(&mut self.0);
        for (writer, growth) in growths {
            let sum = before.get(writer).copied().unwrap_or(0).saturating_add_signed(growth);
            self.0.insert(writer.to_owned(), sum);
        }
        if self.0.values().sum::<u64>() <= allowance {
            return None;
        }
        let writer = self.0.iter().max_by_key(|(_, sum)| **sum)?.0.clone();
        self.0.remove_entry(&writer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_neighbour_is_not_blamed_after_the_cause_has_stopped() {
        let mut ledger = GrowthLedger::default();
        assert_eq!(ledger.record([("db", 1), ("hog", 60)], 100), None);
        assert_eq!(ledger.record([("db", 1), ("hog", 60)], 100), Some(("hog".into(), 120)));
        for growth in [40, -40, 40, -40, 40, -90, 100] {
            assert_eq!(ledger.record([("db", growth)], 100), None);
        }
        assert_eq!(ledger.record([("db", 1)], 100), Some(("db".into(), 101)));
    }
}
