//! Placement and repair decisions for the replicas and erasure shards of objects.
//!
//! **Why a crate**: nodes, commands and simulations share these decisions.
//!
//! **Invariants**
//! - A write is acknowledged only when a majority of its replicas are durable, and one more than a
//!   reader needs. Losing one node therefore loses no acknowledged write.
//! - Placement is deterministic: the same blob and nodes always give the same holders.
//! - Holders are spread as evenly as possible over zones, and then over racks.
//!
//! **Where to look**
//! - This file: which nodes hold an object, and what needs repair.
//! - `spread.rs`: the spread over zones and racks.
//! - `rebalance.rs`: what to move. `stray.rs` decides which surplus copies may go.
//!
//! **Must not know**: clocks, sockets, the keyspace.

mod rebalance;
mod spread;
mod stray;

pub use rebalance::{RebalanceStep, plan_rebalance};
pub use stray::{
    StrayAction, classify_shard_of_replicas, classify_stray_replica, classify_stray_shard,
};
use synod_base::hash64;

/// The replication factor, if the cluster has enough nodes.
const REPLICATION_FACTOR: usize = 3;
/// The minimum blob size for erasure coding. Smaller blobs would produce many small files.
const MIN_ERASURE_BYTES: u64 = 1 << 20;
/// The maximum configurable number of data shards.
const MAX_DATA_SHARDS: usize = 16;
/// Default erasure codes as (minimum nodes, data shards, parity shards). Each leaves one spare node
/// to take over from a lost one.
const DEFAULT_ERASURE_CODES: [(usize, usize, usize); 4] =
    [(12, 8, 3), (7, 4, 2), (6, 3, 2), (5, 2, 2)];

/// A blob's replication or erasure coding scheme.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Redundancy {
    /// The number of shards needed to read the blob. 1 means plain replication.
    pub data: usize,
    /// The number of shards or replicas that may be lost.
    pub parity: usize,
}

impl Redundancy {
    /// Returns the default scheme for a cluster of one zone and a blob size, if known.
    pub fn default_for(nodes: usize, size: Option<u64>) -> Redundancy {
        Redundancy::widest_default(nodes, size, |_| true)
    }

    fn widest_default(
        nodes: usize,
        size: Option<u64>,
        is_allowed: impl Fn(Redundancy) -> bool,
    ) -> Redundancy {
        let is_large = size.is_some_and(|size| size >= MIN_ERASURE_BYTES);
        let codes = DEFAULT_ERASURE_CODES
            .into_iter()
            .filter(|(min_nodes, ..)| is_large && nodes >= *min_nodes);
        let replicas = Redundancy { data: 1, parity: nodes.clamp(1, REPLICATION_FACTOR) - 1 };
        let mut codes = codes.map(|(_, data, parity)| Redundancy { data, parity });
        codes.find(|code| is_allowed(*code)).unwrap_or(replicas)
    }

    /// Returns the configured scheme if the blob is large and there are enough nodes, otherwise the
    /// widest default that survives the loss of a zone.
    pub fn select(
        configured: Option<Redundancy>,
        nodes: &[Candidate<'_>],
        size: Option<u64>,
    ) -> Redundancy {
        let is_large = size.is_some_and(|size| size >= MIN_ERASURE_BYTES);
        let fits_zones = |code| spread::fits_zones(code, nodes);
        configured
            .filter(|scheme| is_large && scheme.total_shards() <= nodes.len())
            .unwrap_or_else(|| Redundancy::widest_default(nodes.len(), size, fits_zones))
    }

    /// Returns the total number of shards or replicas.
    pub fn total_shards(self) -> usize {
        self.data + self.parity
    }

    /// Returns the write quorum: the shards or replicas that must be durable before
    /// acknowledgement.
    pub fn write_quorum(self) -> usize {
        self.data + self.parity.div_ceil(2)
    }
}

impl std::str::FromStr for Redundancy {
    type Err = String;

    /// Parses `DATA+PARITY`.
    fn from_str(text: &str) -> Result<Redundancy, String> {
        let counts = text.split_once('+').and_then(|(data, parity)| {
            Some(Redundancy { data: data.parse().ok()?, parity: parity.parse().ok()? })
        });
        counts
            .filter(|scheme| {
                (2..=MAX_DATA_SHARDS).contains(&scheme.data)
                    && (1..=scheme.data).contains(&scheme.parity)
            })
            .ok_or_else(|| {
                format!(
                    "invalid erasure code {text:?}: expected DATA+PARITY, such as 2+2, \
                 with 2 to {MAX_DATA_SHARDS} data shards and at most as many parity shards"
                )
            })
    }
}

/// A storage node that is a candidate for placement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Candidate<'a> {
    /// The node's name.
    pub node: &'a str,
    /// Whether the node responded to the last request.
    pub reachable: bool,
    /// The node's zone, or empty.
    pub zone: &'a str,
    /// The node's rack within its zone, or empty.
    pub rack: &'a str,
    /// Whether the node is moving its data to other nodes and accepts no new data.
    pub draining: bool,
}

impl<'a> Candidate<'a> {
    /// Returns a reachable node without a zone or rack.
    pub fn new(node: &'a str) -> Candidate<'a> {
        Candidate { node, reachable: true, zone: "", rack: "", draining: false }
    }
}

/// Chooses `count` holders for a new blob. Unreachable nodes are used only if there are too few
/// others, and get their data later through repair.
pub fn choose_holders<'a>(blob: &[u8], candidates: &[Candidate<'a>], count: usize) -> Vec<&'a str> {
    let chosen = spread::choose(blob, &[], candidates.iter().copied(), count);
    chosen.into_iter().map(|holder| holder.node).collect()
}

/// Returns the order in which node `local_node` tries a blob's holders: itself first, then reachable
/// nodes. The order varies by blob to spread the load.
pub fn read_order<'a>(blob: &[u8], local_node: &str, holders: &[Candidate<'a>]) -> Vec<&'a str> {
    let mut holders = holders.to_vec();
    holders.sort_by_key(|p| (p.node != local_node, !p.reachable, rendezvous_weight(blob, p.node)));
    holders.into_iter().map(|p| p.node).collect()
}

/// Returns the rendezvous hash weight; the highest wins. A node that joins or leaves moves only its
/// own blobs.
fn rendezvous_weight(blob: &[u8], node: &str) -> u64 {
    hash64(&[blob, node.as_bytes()])
}

/// The state of one replica or shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaState {
    /// Complete, with valid checksums.
    Whole,
    /// The file does not exist.
    Missing,
    /// A file whose checksums or length are wrong.
    Damaged,
    /// The node is unreachable.
    Unknown,
}

/// A blob's overall health.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BlobHealth {
    /// All replicas or shards are intact.
    Healthy,
    /// Readable, but this many replicas or shards are not known to be intact.
    Degraded(usize),
    /// Too few are known to be intact, but unreachable nodes may hold enough.
    Unreadable,
    /// Too few are intact to read the blob.
    Lost,
}

/// Computes a blob's health from its replicas or shards, of which a read requires `needed`.
pub fn assess_health(replicas: &[ReplicaState], needed: usize) -> BlobHealth {
    let count = |state| replicas.iter().filter(|copy| **copy == state).count();
    let whole = count(ReplicaState::Whole);
    let unknown = count(ReplicaState::Unknown);
    match needed {
        _ if whole >= needed && whole == replicas.len() => BlobHealth::Healthy,
        _ if whole >= needed => BlobHealth::Degraded(replicas.len() - whole),
        _ if whole + unknown >= needed => BlobHealth::Unreadable,
        _ => BlobHealth::Lost,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

    fn make_candidates(down: &str) -> Vec<Candidate<'static>> {
        NAMES
            .map(|node| Candidate { reachable: !down.contains(node), ..Candidate::new(node) })
            .into()
    }

    #[test]
    fn write_quorum_exceeds_the_shards_needed_to_read() {
        let scheme = |nodes, size| {
            let found = Redundancy::default_for(nodes, size);
            (found.data, found.parity, found.write_quorum())
        };
        let small = [0, 1, 2, 3, 9].map(|nodes| scheme(nodes, None));
        assert_eq!(small, [(1, 0, 1), (1, 0, 1), (1, 1, 2), (1, 2, 2), (1, 2, 2)]);
        let large = [3, 5, 6, 7, 12].map(|nodes| scheme(nodes, Some(1 << 20)));
        assert_eq!(large, [(1, 2, 2), (2, 2, 3), (3, 2, 4), (4, 2, 5), (8, 3, 10)]);
        assert_eq!(scheme(7, Some((1 << 20) - 1)), (1, 2, 2));
    }

    #[test]
    fn configured_layout_applies_only_with_enough_nodes() {
        let configured = Some("2+2".parse().unwrap());
        let parts = |nodes: usize, size| {
            let scheme = Redundancy::select(configured, &make_candidates("")[..nodes], Some(size));
            (scheme.data, scheme.parity)
        };
        assert_eq!([parts(4, 1 << 20), parts(6, 1 << 20)], [(2, 2), (2, 2)]);
        assert_eq!([parts(4, 1000), parts(3, 1 << 20)], [(1, 2), (1, 2)], "copies");
        for wrong in ["", "2", "2+0", "1+2", "2+3", "17+2", "a+b", "2+2+2"] {
            let e = wrong.parse::<Redundancy>().expect_err(wrong);
            assert!(e.contains("such as 2+2"), "{e}");
        }
    }

    #[test]
    fn placement_is_balanced_and_stable() {
        let mut counts = [0; 6];
        for n in 0..3_000_u32 {
            let blob = n.to_be_bytes();
            let chosen = choose_holders(&blob, &make_candidates(""), 3);
            assert_eq!(chosen.len(), 3);
            for (node, counts) in NAMES.iter().zip(&mut counts) {
                *counts += usize::from(chosen.contains(node));
            }
            // Losing a node that is not a holder changes nothing.
            let other = NAMES.iter().find(|node| !chosen.contains(node)).expect("three of six");
            assert_eq!(choose_holders(&blob, &make_candidates(other), 3), chosen);
        }
        assert!(counts.iter().all(|counts| (1_300..1_700).contains(counts)), "{counts:?}");
    }

    #[test]
    fn unresponsive_nodes_are_ordered_last() {
        let chosen = choose_holders(b"x", &make_candidates("abc"), 3);
        assert!(chosen.iter().all(|node| "def".contains(node)), "{chosen:?}");
        let three_nodes = &make_candidates("b")[..3];
        assert_eq!(choose_holders(b"x", three_nodes, 3).last(), Some(&"b"));
        let order = read_order(b"x", "c", three_nodes);
        assert_eq!((order[0], order[2]), ("c", "b"));
    }

    #[test]
    fn blob_health_follows_from_replica_states() {
        use ReplicaState::*;
        assert_eq!(assess_health(&[Whole, Whole], 1), BlobHealth::Healthy);
        assert_eq!(assess_health(&[Whole, Missing, Unknown], 1), BlobHealth::Degraded(2));
        assert_eq!(assess_health(&[Damaged, Unknown], 1), BlobHealth::Unreadable);
        assert_eq!(assess_health(&[Damaged, Missing], 1), BlobHealth::Lost);
        assert_eq!(assess_health(&[Whole, Whole, Damaged, Missing], 2), BlobHealth::Degraded(2));
        assert_eq!(assess_health(&[Whole, Unknown, Damaged, Missing], 2), BlobHealth::Unreadable);
        assert_eq!(assess_health(&[Whole, Damaged, Damaged, Missing], 2), BlobHealth::Lost);
        assert_eq!(assess_health(&[], 1), BlobHealth::Lost);
    }
}
