//! Addresses that peers advertise on inbound connections.

use std::collections::BTreeMap;
use synod_base::NodeId;

/// The peers with inbound connections, and their advertised URLs. A member that was down while
/// others joined has no other source for their addresses, and they may need its vote to elect a
/// leader.
#[derive(Default)]
pub(crate) struct Callers(BTreeMap<NodeId, Caller>);

#[derive(Default)]
struct Caller {
    connections: usize,
    urls: Vec<String>,
}

impl Callers {
    pub fn enter(&mut self, id: NodeId, urls: Vec<String>) {
        let caller = self.0.entry(id).or_default();
        caller.connections += 1;
        caller.urls = urls;
    }

    /// Records a closed connection and returns whether it was the peer's last.
    pub fn leave(&mut self, id: NodeId) -> bool {
        let Some(caller) = self.0.get_mut(&id) else { return false };
        caller.connections -= 1;
        caller.connections == 0 && self.0.remove(&id).is_some()
    }

    /// Adds any missing URLs to the address book.
    pub fn complete(&self, book: &mut BTreeMap<NodeId, Vec<String>>) {
        for (id, caller) in &self.0 {
            let known = book.entry(*id).or_default();
            let new: Vec<_> = caller.urls.iter().filter(|url| !known.contains(url)).collect();
            known.extend(new.into_iter().cloned());
        }
    }
}
