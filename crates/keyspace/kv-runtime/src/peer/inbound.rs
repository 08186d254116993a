//! Addresses that peers advertise on inbound connections.

use std::collections::BTreeMap;
use synod_base::NodeId;

/// The peers with inbound connections, and their advertised URLs. A member that was down while
/// others joined has no other source for their addresses, and they may need its vote to elect a
/// leader.
#[derive(Default)]
pub(crate) struct InboundPeers(BTreeMap<NodeId, InboundPeer>);

#[derive(Default)]
struct InboundPeer {
    connections: usize,
    urls: Vec<String>,
}

impl InboundPeers {
    pub fn on_connect(&mut self, id: NodeId, urls: Vec<String>) {
        let peer = self.0.entry(id).or_default();
        peer.connections += 1;
        peer.urls = urls;
    }

    /// Records a closed connection and returns whether it was the peer's last.
    pub fn on_disconnect(&mut self, id: NodeId) -> bool {
        let Some(peer) = self.0.get_mut(&id) else { return false };
        peer.connections -= 1;
        peer.connections == 0 && self.0.remove(&id).is_some()
    }

    /// Adds any missing URLs to the address book.
    pub fn extend_address_book(&self, book: &mut BTreeMap<NodeId, Vec<String>>) {
        for (id, peer) in &self.0 {
            let book_urls = book.entry(*id).or_default();
            let new: Vec<_> = peer.urls.iter().filter(|url| !book_urls.contains(url)).collect();
            book_urls.extend(new.into_iter().cloned());
        }
    }
}
