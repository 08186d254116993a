//! Relays messages through a third member when the direct link to a peer fails.
//!
//! The protocol survives a failed link, but the isolated follower receives nothing, so its clients'
//! requests hang. Messages for a peer that stops echoing probes therefore go to the other members,
//! which relay them if they can.
//!
//! **Invariants**
//! - A message is relayed at most once, so there are no loops.
//! - As on direct connections, a peer accepts a relayed message only from a process whose promises
//!   it has verified (`state_check.rs`).
//! - Relaying is rate-limited until the peer responds, because it is probably down.

use bytes::{Buf, Bytes};
use std::io;
use synod_base::NodeId;

/// The reserved cell number of relayed frames.
pub(crate) const RELAY_CELL: u32 = u32::MAX - 1;
/// The echo timeout after which the direct link counts as failed.
const ECHO_TIMEOUT_MS: u64 = 300;
/// How long a relay stays in use after the peer's last relayed message.
const RELAY_TTL_MS: u64 = 1_000;
/// The interval and size limit for relay attempts while the peer does not respond.
const ATTEMPT_INTERVAL_MS: u64 = 20;
const ATTEMPT_BYTES_MAX: usize = 4 << 10;
/// After this long without a response, relay attempts use the longer interval.
const SLOW_ATTEMPTS_AFTER_MS: u64 = 5_000;
const SLOW_ATTEMPT_INTERVAL_MS: u64 = 500;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RelayedMessage {
    pub from: NodeId,
    /// The sender's incarnation, as announced when it connects.
    pub incarnation: u64,
    pub to: NodeId,
    /// The payload of the original frame.
    pub payload: Bytes,
}

impl RelayedMessage {
    pub fn encode_header(from: NodeId, incarnation: u64, to: NodeId, out: &mut Vec<u8>) {
        [from.0, incarnation, to.0].iter().for_each(|n| out.extend_from_slice(&n.to_le_bytes()));
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        RelayedMessage::encode_header(self.from, self.incarnation, self.to, out);
        out.extend_from_slice(&self.payload);
    }

    pub fn decode(mut payload: Bytes) -> io::Result<RelayedMessage> {
        if payload.len() < 24 {
            return Err(io::Error::other("a relayed message has no destination"));
        }
        let from = NodeId(payload.get_u64_le());
        let incarnation = payload.get_u64_le();
        Ok(RelayedMessage { from, incarnation, to: NodeId(payload.get_u64_le()), payload })
    }
}

/// The routing state for one peer. Times are in milliseconds of one clock.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct RouteState {
    /// The send time of the outstanding probe.
    probe_sent_at: Option<u64>,
    /// The send time of the last echoed probe.
    echoed_probe_sent_at: u64,
    /// The time at which the direct link failed.
    failed_at: Option<u64>,
    /// The relay and arrival time of the peer's last relayed message. `relaying_since` is when
    /// relaying began.
    last_relay: Option<(NodeId, u64)>,
    relaying_since: u64,
    last_attempt: Option<u64>,
}

/// The route of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Route {
    Direct,
    /// Through the member that relayed the peer's last message.
    Via(NodeId),
    /// Through all other members, in case one reaches the peer.
    ViaAll,
}

impl RouteState {
    /// Records that a probe was sent.
    pub fn on_probe(&mut self, now: u64) {
        self.probe_sent_at = Some(now);
    }

    /// Records the probe's echo.
    pub fn on_echo(&mut self) {
        self.echoed_probe_sent_at = self.probe_sent_at.take().unwrap_or(self.echoed_probe_sent_at);
    }

    /// Clears the outstanding probe on a new connection.
    pub fn on_connect(&mut self) {
        self.probe_sent_at = None;
    }

    /// Returns the age of the outstanding probe.
    pub fn probe_age_ms(&self, now: u64) -> u64 {
        self.probe_sent_at.map_or(0, |time| now.saturating_sub(time))
    }

    /// Returns whether the direct link to the peer has failed.
    pub fn is_link_down(&self, now: u64, connected: bool) -> bool {
        !connected || self.probe_age_ms(now) > ECHO_TIMEOUT_MS
    }

    /// Returns the member that recently relayed a message from the peer, if any.
    pub fn recent_relay(&self, now: u64) -> Option<NodeId> {
        self.last_relay
            .filter(|(_, time)| now.saturating_sub(*time) < RELAY_TTL_MS)
            .map(|(relay, _)| relay)
    }

    /// Records a message relayed by `relay`, and returns whether relaying has just begun.
    pub fn on_relayed(&mut self, relay: NodeId, now: u64) -> bool {
        let is_new = self.recent_relay(now).is_none();
        if is_new {
            self.relaying_since = now;
        }
        self.last_relay = Some((relay, now));
        is_new
    }

    /// Returns the relay in use, unless the direct link has since proved to work.
    fn active_relay(&self, now: u64, connected: bool) -> Option<NodeId> {
        let is_direct =
            self.echoed_probe_sent_at > self.relaying_since && !self.is_link_down(now, connected);
        self.recent_relay(now).filter(|_| !is_direct)
    }

    /// Returns whether a message may need relaying. If not, the caller can skip encoding it in
    /// advance.
    pub fn may_need_relay(&mut self, now: u64, connected: bool) -> bool {
        let needs_relay =
            self.is_link_down(now, connected) || self.active_relay(now, connected).is_some();
        if !needs_relay {
            self.failed_at = None;
        }
        needs_relay
    }

    /// Chooses the route for a message of `bytes` bytes.
    pub fn choose(&mut self, now: u64, connected: bool, bytes: usize) -> Route {
        if let Some(relay) = self.active_relay(now, connected) {
            return Route::Via(relay);
        }
        if !self.is_link_down(now, connected) {
            self.failed_at = None;
            return Route::Direct;
        }
        let failed_at = *self.failed_at.get_or_insert(now);
        let interval_ms = if now.saturating_sub(failed_at) < SLOW_ATTEMPTS_AFTER_MS {
            ATTEMPT_INTERVAL_MS
        } else {
            SLOW_ATTEMPT_INTERVAL_MS
        };
        let is_too_soon =
            self.last_attempt.is_some_and(|time| now.saturating_sub(time) < interval_ms);
        if bytes > ATTEMPT_BYTES_MAX || is_too_soon {
            return Route::Direct;
        }
        self.last_attempt = Some(now);
        Route::ViaAll
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unresponsive_peer_is_reached_through_relay() {
        let mut ways = RouteState::default();
        let third = NodeId(3);
        assert_eq!(ways.choose(1_000, true, 1 << 20), Route::Direct);
        ways.on_probe(1_000);
        assert_eq!(ways.choose(1_000 + ECHO_TIMEOUT_MS, true, 10), Route::Direct);
        let failed_at = 1_001 + ECHO_TIMEOUT_MS;
        assert_eq!(ways.choose(failed_at, true, 10), Route::ViaAll);
        // Until a relay responds, attempts are rate-limited and carry only small messages.
        assert_eq!(ways.choose(failed_at + 1, true, 10), Route::Direct);
        assert_eq!(ways.choose(failed_at + ATTEMPT_INTERVAL_MS, true, 1 << 20), Route::Direct);
        ways.on_relayed(third, failed_at + ATTEMPT_INTERVAL_MS);
        assert_eq!(ways.choose(failed_at + ATTEMPT_INTERVAL_MS, true, 1 << 20), Route::Via(third));
        // An echo of an earlier probe is ignored. The next echo restores the direct route even if
        // the peer still relays. Otherwise both would relay forever.
        ways.on_echo();
        assert_eq!(ways.choose(failed_at + ATTEMPT_INTERVAL_MS + 1, true, 10), Route::Via(third));
        ways.on_probe(failed_at + ATTEMPT_INTERVAL_MS + 1);
        ways.on_echo();
        assert!(!ways.on_relayed(third, failed_at + ATTEMPT_INTERVAL_MS + 2));
        assert_eq!(ways.choose(failed_at + ATTEMPT_INTERVAL_MS + 2, true, 10), Route::Direct);
    }

    #[test]
    fn relay_attempts_to_dead_peer_are_rate_limited() {
        let mut ways = RouteState::default();
        let sent = |ways: &mut RouteState, from: u64, to: u64| {
            (from..to).filter(|now| ways.choose(*now, false, 10) == Route::ViaAll).count()
        };
        assert_eq!(sent(&mut ways, 0, 1_000), 1_000 / ATTEMPT_INTERVAL_MS as usize);
        assert_eq!(
            sent(&mut ways, SLOW_ATTEMPTS_AFTER_MS + 1_000, SLOW_ATTEMPTS_AFTER_MS + 11_000),
            20
        );
    }

    #[test]
    fn relayed_message_round_trips() {
        let payload = Bytes::from_static(b"hello");
        let passed = RelayedMessage { from: NodeId(1), incarnation: 7, to: NodeId(2), payload };
        let mut out = Vec::new();
        passed.encode(&mut out);
        assert_eq!(RelayedMessage::decode(out.into()).unwrap(), passed);
        assert!(RelayedMessage::decode(Bytes::from_static(b"short")).is_err());
    }
}
