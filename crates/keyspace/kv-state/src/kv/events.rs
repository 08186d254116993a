//! The events of a revision, as watchers receive them.
//!
//! **Invariant**: the packed runs ascend and do not overlap. The listed events fill the
//! sub-revisions between them.

use crate::storage::packed::PackedDeletes;
use crate::types::Event;
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

/// The events of one revision, indexed by sub-revision.
///
/// Most events of a very large deletion are packed, and lack their previous pair. See
/// [`EventList::lacks_prev`].
#[derive(Clone)]
pub struct EventList {
    listed: Vec<Event>,
    packed: Vec<Arc<PackedDeletes>>,
}

impl EventList {
    pub(crate) fn new(listed: Vec<Event>, packed: Vec<Arc<PackedDeletes>>) -> EventList {
        EventList { listed, packed }
    }

    /// Returns the number of events.
    pub fn len(&self) -> usize {
        self.listed.len() + self.packed.iter().map(|run| run.len()).sum::<usize>()
    }

    /// Returns whether there are no events.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the event at `index`, which must be below [`EventList::len`].
    pub fn event_at(&self, index: usize) -> Cow<'_, Event> {
        let mut listed = index;
        for run in self.packed.iter().take_while(|run| run.subs().start <= index) {
            if run.subs().contains(&index) {
                return Cow::Owned(run.event(index - run.subs().start));
            }
            listed -= run.len();
        }
        Cow::Borrowed(&self.listed[listed])
    }

    /// Iterates over the events in order.
    pub fn iter(&self) -> impl Iterator<Item = Cow<'_, Event>> {
        (0..self.len()).map(move |index| self.event_at(index))
    }

    /// Returns whether an event omits its previous pair, which must then be read from history.
    pub fn lacks_prev(&self, index: usize) -> bool {
        self.packed.iter().any(|run| run.subs().contains(&index))
    }

    /// Returns whether any event is packed.
    pub fn has_packed(&self) -> bool {
        !self.packed.is_empty()
    }
}

impl PartialEq for EventList {
    fn eq(&self, other: &EventList) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for EventList {}

impl fmt::Debug for EventList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}
