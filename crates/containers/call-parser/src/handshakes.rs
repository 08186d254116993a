//! Finds the outcomes of a client's attempts to connect, from the first segments alone.

use crate::{Segment, Side};
use core::net::SocketAddrV4;
use std::collections::BTreeMap;

/// Linux has sent a SYN three times by then.
const UNANSWERED_US: u64 = 3_500_000;
/// Linux gives up before this.
const RETRANSMISSION_US: u64 = 135_000_000;
/// Maximum attempts that are followed, and maximum outcomes between two calls of `take`.
const ATTEMPTS_MAX: usize = 4_096;

struct Attempt {
    sequence: u32,
    since_us: u64,
    /// A counted attempt is kept so that its retransmissions are recognised.
    is_counted: bool,
}

#[derive(Default)]
pub struct Handshakes {
    /// By server and client's port.
    open: BTreeMap<(SocketAddrV4, u16), Attempt>,
    ended: Vec<(SocketAddrV4, &'static str, u64)>,
}

impl Handshakes {
    pub fn feed(&mut self, segment: &Segment<'_>, now_us: u64) {
        let key = (segment.server, segment.port);
        let sequence = segment.sequence;
        if segment.side == Side::Client && segment.opens() {
            let is_new = self.open.get(&key).is_none_or(|known| known.sequence != sequence);
            if is_new && self.open.len() < ATTEMPTS_MAX {
                self.open.insert(key, Attempt { sequence, since_us: now_us, is_counted: false });
            }
        } else if segment.refuses() {
            self.end(key, "refused", now_us);
        } else if segment.accepts() {
            self.end(key, "ok", now_us);
        }
    }

    /// Returns whether a later call of [`Handshakes::take`] may return something.
    pub fn has_attempts(&self) -> bool {
        !self.ended.is_empty() || self.open.values().any(|attempt| !attempt.is_counted)
    }

    /// Ends the attempt to a server from a client's port, if there is one.
    pub fn end(&mut self, key: (SocketAddrV4, u16), outcome: &'static str, now_us: u64) {
        if let Some(attempt) = self.open.remove(&key).filter(|attempt| !attempt.is_counted)
            && self.ended.len() < ATTEMPTS_MAX
        {
            self.ended.push((key.0, outcome, now_us.saturating_sub(attempt.since_us)));
        }
    }

    /// Returns the server, the outcome and the latency of each attempt that has ended since the last call.
    pub fn take(&mut self, now_us: u64) -> Vec<(SocketAddrV4, &'static str, u64)> {
        let mut ended = std::mem::take(&mut self.ended);
        let has_room = self.open.len() < ATTEMPTS_MAX / 2;
        self.open.retain(|(server, _), attempt| {
            let age_us = now_us.saturating_sub(attempt.since_us);
            if age_us >= UNANSWERED_US && !std::mem::replace(&mut attempt.is_counted, true) {
                ended.push((*server, "unanswered", age_us));
            }
            !attempt.is_counted || has_room && age_us < RETRANSMISSION_US
        });
        ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_attempt_has_one_outcome() {
        let server = SocketAddrV4::new([192, 0, 2, 1].into(), 443);
        let segment = |side, port, flags| Segment {
            side,
            port,
            server,
            payload: &[],
            sequence: 0,
            acknowledged: 0,
            flags,
        };
        let mut handshakes = Handshakes::default();
        (1..=3).for_each(|port| handshakes.feed(&segment(Side::Client, port, 0x02), 0));
        handshakes.feed(&segment(Side::Server, 1, 0x12), 5);
        handshakes.feed(&segment(Side::Server, 2, 0x14), 6);
        assert_eq!(handshakes.take(7), [(server, "ok", 5), (server, "refused", 6)]);
        assert!(handshakes.has_attempts());
        assert_eq!(handshakes.take(UNANSWERED_US), [(server, "unanswered", UNANSWERED_US)]);
        assert!(!handshakes.has_attempts());
        handshakes.feed(&segment(Side::Client, 3, 0x02), 2 * UNANSWERED_US);
        assert!(handshakes.take(4 * UNANSWERED_US).is_empty());
    }
}
