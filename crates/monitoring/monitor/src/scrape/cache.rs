//! Scrape cache that maps the lines of a target's page to series. Pages change little between
//! scrapes, so each entry remembers its successor, and most lines are found by one comparison
//! instead of a hash lookup.

use hashbrown::{DefaultHashBuilder, HashTable};
use std::hash::BuildHasher;
use synod_tsdb::SeriesId;

/// A cached line.
#[derive(Debug)]
pub(crate) struct CacheEntry {
    /// Name and labels, exactly as scraped.
    pub text: Box<str>,
    /// `None` if relabelling drops the series.
    pub id: Option<SeriesId>,
    /// Whether the line had an explicit timestamp.
    pub has_timestamp: bool,
    /// The last scrape that contained the line.
    round: u64,
    /// The line that followed in that scrape.
    next: Slot,
}

/// Slot index of a line, valid until the line is evicted.
pub(crate) type Slot = u32;

/// The scrape cache of one target.
#[derive(Debug, Default)]
pub(crate) struct ScrapeCache {
    slots: Vec<Option<CacheEntry>>,
    free: Vec<Slot>,
    by_text: HashTable<Slot>,
    hasher: DefaultHashBuilder,
    /// First line of the page.
    first: Slot,
    /// Sequence number of the current scrape.
    round: u64,
    /// Number of distinct lines seen in the current scrape.
    seen: usize,
    /// The line seen most recently.
    last: Option<Slot>,
}

impl ScrapeCache {
    /// Returns the predicted successor of `slot`, or the first line for `None`.
    pub fn successor(&self, slot: Option<Slot>) -> Option<(Slot, &CacheEntry)> {
        let next = match slot {
            None => self.first,
            Some(slot) => self.get(slot)?.next,
        };
        Some((next, self.get(next)?))
    }

    /// Returns the line in slot `slot`.
    pub fn get(&self, slot: Slot) -> Option<&CacheEntry> {
        self.slots.get(slot as usize)?.as_ref()
    }

    /// Looks up a line by its text.
    pub fn find(&self, text: &str) -> Option<Slot> {
        let has_same_text = |slot: &Slot| self.get(*slot).is_some_and(|entry| *entry.text == *text);
        self.by_text.find(self.hasher.hash_one(text), has_same_text).copied()
    }

    /// Inserts a line that is not yet cached.
    pub fn insert(&mut self, text: &str, id: Option<SeriesId>, has_timestamp: bool) -> Slot {
        let entry = CacheEntry { text: text.into(), id, has_timestamp, round: 0, next: Slot::MAX };
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() as Slot - 1
        });
        self.slots[slot as usize] = Some(entry);
        let slots = &self.slots;
        let hasher = &self.hasher;
        self.by_text.insert_unique(self.hasher.hash_one(text), slot, |slot| {
            slots[*slot as usize].as_ref().map_or(0, |entry| hasher.hash_one(&*entry.text))
        });
        slot
    }

    /// Starts a new scrape.
    pub fn start_scrape(&mut self) {
        (self.round, self.seen, self.last) = (self.round + 1, 0, None);
    }

    /// Marks `slot` as the next line of the current scrape and returns its series.
    pub fn mark_seen(&mut self, slot: Slot) -> Option<SeriesId> {
        match self.last.replace(slot).and_then(|last| self.slots[last as usize].as_mut()) {
            Some(last) => last.next = slot,
            None => self.first = slot,
        }
        let entry = self.slots.get_mut(slot as usize)?.as_mut()?;
        if std::mem::replace(&mut entry.round, self.round) != self.round {
            self.seen += 1;
        }
        entry.id
    }

    /// Evicts the lines missing from the current scrape, calling `on_evict` on them.
    pub fn evict_unseen(&mut self, on_evict: impl FnMut(&CacheEntry)) {
        if self.seen < self.by_text.len() {
            let round = self.round;
            self.evict(|entry| entry.round != round, on_evict);
        }
    }

    /// Evicts the lines that satisfy `should_evict`, calling `on_evict` on them.
    pub fn evict(
        &mut self,
        should_evict: impl Fn(&CacheEntry) -> bool,
        mut on_evict: impl FnMut(&CacheEntry),
    ) {
        for (place, slot) in self.slots.iter_mut().enumerate() {
            let Some(known) = slot.take_if(|known| should_evict(known)) else { continue };
            self.seen -= usize::from(known.round == self.round);
            on_evict(&known);
            self.free.push(place as Slot);
            let hash = self.hasher.hash_one(&*known.text);
            if let Ok(entry) = self.by_text.find_entry(hash, |p| *p == place as Slot) {
                entry.remove();
            }
        }
    }

    /// Iterates over all cached lines.
    pub fn iter(&self) -> impl Iterator<Item = &CacheEntry> {
        self.slots.iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a scrape and returns how many lines needed a lookup.
    fn scrape(lines: &mut ScrapeCache, page: &str) -> usize {
        let mut slot = None;
        let mut searched = 0;
        let mut found = Vec::new();
        for text in page.split_whitespace() {
            let guess = lines.successor(slot).filter(|(_, entry)| *entry.text == *text);
            slot = Some(match guess {
                Some((slot, _)) => slot,
                None => {
                    searched += 1;
                    lines.find(text).unwrap_or_else(|| lines.insert(text, None, false))
                }
            });
            found.extend(slot);
        }
        lines.start_scrape();
        for slot in found {
            lines.mark_seen(slot);
        }
        searched
    }

    fn unseen(lines: &mut ScrapeCache) -> String {
        let mut evicted = String::new();
        lines.evict_unseen(|entry| evicted += &entry.text);
        evicted
    }

    #[test]
    fn line_order_is_predicted_from_the_previous_scrape() {
        let mut lines = ScrapeCache::default();
        assert_eq!(scrape(&mut lines, "a b c d"), 4);
        assert_eq!((scrape(&mut lines, "a b c d"), unseen(&mut lines)), (0, String::new()));
        // One line is added and one is removed.
        assert_eq!((scrape(&mut lines, "a x b d"), unseen(&mut lines)), (3, "c".into()));
        assert_eq!((scrape(&mut lines, "a x b d"), unseen(&mut lines)), (0, String::new()));
        // A new line reuses the slot of a removed one.
        assert_eq!((scrape(&mut lines, "y a d"), unseen(&mut lines)), (3, "bx".into()));
        assert_eq!((scrape(&mut lines, "y a d"), lines.find("x")), (0, None));
        // A line may appear twice.
        assert_eq!((scrape(&mut lines, "y y a"), unseen(&mut lines)), (1, "d".into()));
        assert_eq!((scrape(&mut lines, ""), unseen(&mut lines).len()), (0, 2));
        assert_eq!(lines.iter().count(), 0);
    }
}
