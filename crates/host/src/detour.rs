//! Relays messages through a third member when the direct link to a peer fails.
//!
//! The protocol survives a failed link, but the isolated follower receives nothing, so its clients'
//! requests hang. Messages for a peer that stops echoing probes therefore go to the other members,
//! which relay them if they can.
//!
//! **Invariants**
//! - A message is relayed at most once, so there are no loops.
//! - As on direct connections, a peer accepts a relayed message only from a process whose promises
//!   it has verified (`recall.rs`).
//! - Relaying is rate-limited until the peer responds, because it is probably down.

use bytes::{Buf, Bytes};
use std::io;
use synod_base::NodeId;

/// The reserved cell number of relayed frames.
pub(crate) const DETOUR_CELL: u32 = u32::MAX - 1;
/// The echo timeout after which the direct link counts as failed.
const DEAF_MS: u64 = 300;
/// How long a relay stays in use after the peer's last relayed message.
const LATELY_MS: u64 = 1_000;
/// The interval and size limit for relay attempts while the peer does not respond.
const TRY_EVERY_MS: u64 = 20;
const TRY_BYTES_MAX: usize = 4 << 10;
/// After this long without a response, relay attempts use the longer interval.
const HOPE_MS: u64 = 5_000;
const TRY_LATER_MS: u64 = 500;

/// A relayed message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Passed {
    pub from: NodeId,
    /// The sender's incarnation, as announced when it connects.
    pub life: u64,
    pub to: NodeId,
    /// The payload of the original frame.
    pub payload: Bytes,
}

impl Passed {
    pub fn head(from: NodeId, life: u64, to: NodeId, out: &mut Vec<u8>) {
        [from.0, life, to.0].iter().for_each(|n| out.extend_from_slice(&n.to_le_bytes()));
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        Passed::head(self.from, self.life, self.to, out);
        out.extend_from_slice(&self.payload);
    }

    pub fn decode(mut payload: Bytes) -> io::Result<Passed> {
        if payload.len() < 24 {
            return Err(io::Error::other("a message to be passed on has no address"));
        }
        let (from, life) = (NodeId(payload.get_u64_le()), payload.get_u64_le());
        Ok(Passed { from, life, to: NodeId(payload.get_u64_le()), payload })
    }
}

/// The routing state for one peer. Times are in milliseconds of one clock.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Ways {
    /// The send time of the outstanding probe.
    probed: Option<u64>,
    /// The send time of the last echoed probe.
    echoed: u64,
    /// The time at which the direct link failed.
    cut: Option<u64>,
    /// The relay and arrival time of the peer's last relayed message. `since` is when relaying
    /// began.
    heard: Option<(NodeId, u64)>,
    since: u64,
    tried: Option<u64>,
}

/// The route of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Way {
    Straight,
    /// Through the member that relayed the peer's last message.
    By(NodeId),
    /// Through all other members, in case one reaches the peer.
    ByAll,
}

impl Ways {
    /// Records that a probe was sent.
    pub fn probe(&mut self, now: u64) {
        self.probed = Some(now);
    }

    /// Records the probe's echo.
    pub fn echo(&mut self) {
        self.echoed = self.probed.take().unwrap_or(self.echoed);
    }

    /// Clears the outstanding probe on a new connection.
    pub fn connect(&mut self) {
        self.probed = None;
    }

    /// Returns the age of the outstanding probe.
    pub fn waits_ms(&self, now: u64) -> u64 {
        self.probed.map_or(0, |at| now.saturating_sub(at))
    }

    /// Returns whether the direct link to the peer has failed.
    pub fn is_deaf(&self, now: u64, connected: bool) -> bool {
        !connected || self.waits_ms(now) > DEAF_MS
    }

    /// Returns the member that recently relayed a message from the peer, if any.
    pub fn is_heard_by(&self, now: u64) -> Option<NodeId> {
        self.heard.filter(|(_, at)| now.saturating_sub(*at) < LATELY_MS).map(|(by, _)| by)
    }

    /// Records a message relayed by `by`, and returns whether relaying has just begun.
    pub fn heard(&mut self, by: NodeId, now: u64) -> bool {
        let new = self.is_heard_by(now).is_none();
        if new {
            self.since = now;
        }
        self.heard = Some((by, now));
        new
    }

    /// Returns the relay in use, unless the direct link has since proved to work.
    fn by(&self, now: u64, connected: bool) -> Option<NodeId> {
        let straight = self.echoed > self.since && !self.is_deaf(now, connected);
        self.is_heard_by(now).filter(|_| !straight)
    }

    /// Returns whether a message may need relaying. If not, the caller can skip encoding it in
    /// advance.
    pub fn may_be_around(&mut self, now: u64, connected: bool) -> bool {
        let around = self.is_deaf(now, connected) || self.by(now, connected).is_some();
        if !around {
            self.cut = None;
        }
        around
    }

    /// Chooses the route for a message of `bytes` bytes.
    pub fn choose(&mut self, now: u64, connected: bool, bytes: usize) -> Way {
        if let Some(by) = self.by(now, connected) {
            return Way::By(by);
        }
        if !self.is_deaf(now, connected) {
            self.cut = None;
            return Way::Straight;
        }
        let cut = *self.cut.get_or_insert(now);
        let pause = if now.saturating_sub(cut) < HOPE_MS { TRY_EVERY_MS } else { TRY_LATER_MS };
        let early = self.tried.is_some_and(|at| now.saturating_sub(at) < pause);
        if bytes > TRY_BYTES_MAX || early {
            return Way::Straight;
        }
        self.tried = Some(now);
        Way::ByAll
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_does_not_echo_is_reached_by_others() {
        let (mut ways, third) = (Ways::default(), NodeId(3));
        assert_eq!(ways.choose(1_000, true, 1 << 20), Way::Straight);
        ways.probe(1_000);
        assert_eq!(ways.choose(1_000 + DEAF_MS, true, 10), Way::Straight);
        let cut = 1_001 + DEAF_MS;
        assert_eq!(ways.choose(cut, true, 10), Way::ByAll);
        // One at a time, and nothing large, until somebody answers.
        assert_eq!(ways.choose(cut + 1, true, 10), Way::Straight);
        assert_eq!(ways.choose(cut + TRY_EVERY_MS, true, 1 << 20), Way::Straight);
        ways.heard(third, cut + TRY_EVERY_MS);
        assert_eq!(ways.choose(cut + TRY_EVERY_MS, true, 1 << 20), Way::By(third));
        // The echo of a probe from before says nothing. The next one does, though the peer has yet
        // to see that: both would take the detour for good.
        ways.echo();
        assert_eq!(ways.choose(cut + TRY_EVERY_MS + 1, true, 10), Way::By(third));
        ways.probe(cut + TRY_EVERY_MS + 1);
        ways.echo();
        assert!(!ways.heard(third, cut + TRY_EVERY_MS + 2));
        assert_eq!(ways.choose(cut + TRY_EVERY_MS + 2, true, 10), Way::Straight);
    }

    #[test]
    fn a_dead_peer_costs_little() {
        let mut ways = Ways::default();
        let sent = |ways: &mut Ways, from: u64, to: u64| {
            (from..to).filter(|now| ways.choose(*now, false, 10) == Way::ByAll).count()
        };
        assert_eq!(sent(&mut ways, 0, 1_000), 1_000 / TRY_EVERY_MS as usize);
        assert_eq!(sent(&mut ways, HOPE_MS + 1_000, HOPE_MS + 11_000), 20);
    }

    #[test]
    fn a_message_comes_back_as_it_was() {
        let payload = Bytes::from_static(b"hello");
        let passed = Passed { from: NodeId(1), life: 7, to: NodeId(2), payload };
        let mut out = Vec::new();
        passed.encode(&mut out);
        assert_eq!(Passed::decode(out.into()).unwrap(), passed);
        assert!(Passed::decode(Bytes::from_static(b"short")).is_err());
    }
}
