//! Failure detection for many heartbeat senders, each with its own [`PhiDetector`].
//!
//! A stalled listener receives nothing, which says nothing about the senders. An excessive gap
//! between two polls is therefore subtracted from their silence.

use crate::discovery::phi_accrual::{PhiDetector, PhiOptions};
use std::collections::BTreeMap;

/// The failure detector's assessment of a sender.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Suspicion {
    /// The suspicion level.
    pub phi: f64,
    /// The time since the last heartbeat, in milliseconds.
    pub silence_ms: u64,
    /// The mean heartbeat interval, in milliseconds.
    pub mean_interval_ms: u64,
    /// Whether the sender is suspected.
    pub suspected: bool,
}

/// A change in a sender's status.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum LivenessChange {
    /// The sender is now suspected.
    Suspected(u64, Suspicion),
    /// A suspected sender resumed after this many milliseconds of silence.
    Recovered(u64, u64),
}

struct Sender {
    detector: PhiDetector,
    last_heartbeat_ms: u64,
    suspected: bool,
}

/// A heartbeat monitor for senders with numeric IDs. Times are milliseconds of one monotonic clock.
pub struct HeartbeatMonitor {
    options: PhiOptions,
    /// The intended polling interval.
    poll_interval_ms: u64,
    last_poll_ms: Option<u64>,
    senders: BTreeMap<u64, Sender>,
    changes: Vec<LivenessChange>,
}

impl HeartbeatMonitor {
    /// Creates an empty monitor. Call [`HeartbeatMonitor::poll`] every `poll_interval_ms`.
    pub fn new(options: PhiOptions, poll_interval_ms: u64) -> HeartbeatMonitor {
        let senders = BTreeMap::new();
        let changes = Vec::new();
        HeartbeatMonitor { options, poll_interval_ms, last_poll_ms: None, senders, changes }
    }

    /// Starts monitoring a sender, assuming `first_interval_ms` until its real interval is known.
    pub fn track(&mut self, id: u64, first_interval_ms: u64, now_ms: u64) {
        self.senders.entry(id).or_insert_with(|| {
            let first_interval_ms = first_interval_ms as f64;
            let mut detector = PhiDetector::new(PhiOptions { first_interval_ms, ..self.options });
            detector.record_heartbeat(now_ms);
            Sender { detector, last_heartbeat_ms: now_ms, suspected: false }
        });
    }

    /// Stops monitoring the senders for which `keep` returns `false`.
    pub fn retain(&mut self, keep: impl Fn(u64) -> bool) {
        self.senders.retain(|id, _| keep(*id));
    }

    /// Records a heartbeat. Ignores senders that are not monitored.
    pub fn record_heartbeat(&mut self, id: u64, now_ms: u64) {
        let Some(sender) = self.senders.get_mut(&id) else { return };
        sender.detector.record_heartbeat(now_ms);
        let silence =
            now_ms.saturating_sub(std::mem::replace(&mut sender.last_heartbeat_ms, now_ms));
        if std::mem::replace(&mut sender.suspected, false) {
            self.changes.push(LivenessChange::Recovered(id, silence));
        }
    }

    /// Checks all senders and returns the status changes since the last call.
    pub fn poll(&mut self, now_ms: u64) -> Vec<LivenessChange> {
        let elapsed_ms =
            self.last_poll_ms.replace(now_ms).map_or(0, |time| now_ms.saturating_sub(time));
        let stall_ms = if elapsed_ms > 2 * self.poll_interval_ms {
            elapsed_ms - self.poll_interval_ms
        } else {
            0
        };
        for (id, sender) in &mut self.senders {
            sender.detector.exclude_stall(stall_ms, now_ms);
            if !sender.suspected && sender.detector.is_suspect(now_ms) {
                sender.suspected = true;
                self.changes.push(LivenessChange::Suspected(*id, sender.suspicion(now_ms)));
            }
        }
        std::mem::take(&mut self.changes)
    }

    /// Returns the assessment of a sender, or `None` if it is not monitored.
    pub fn suspicion(&self, id: u64, now_ms: u64) -> Option<Suspicion> {
        self.senders.get(&id).map(|sender| sender.suspicion(now_ms))
    }

    /// Returns the assessments of all senders.
    pub fn suspicions(&self, now_ms: u64) -> BTreeMap<u64, Suspicion> {
        self.senders.iter().map(|(id, sender)| (*id, sender.suspicion(now_ms))).collect()
    }
}

impl Sender {
    fn suspicion(&self, now_ms: u64) -> Suspicion {
        Suspicion {
            phi: self.detector.phi(now_ms),
            silence_ms: now_ms.saturating_sub(self.last_heartbeat_ms),
            mean_interval_ms: self.detector.mean_interval_ms(),
            suspected: self.suspected,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_base::Rng;

    const LOOK_MS: u64 = 50;

    /// A sender of periodic heartbeats, with jitter and occasional pauses.
    struct Simulated {
        rng: Rng,
        interval_ms: u64,
        jitter: u64,
        /// (n, max): one heartbeat in n is delayed by up to max milliseconds.
        pauses: Option<(u64, u64)>,
        due: u64,
    }

    impl Simulated {
        fn sends_heartbeat(&mut self, now: u64) -> bool {
            if now < self.due {
                return false;
            }
            self.due = now + self.interval_ms - self.jitter / 2 + self.rng.below(self.jitter + 1);
            if let Some((one_in, up_to)) = self.pauses
                && self.rng.below(one_in) == 0
            {
                self.due += self.rng.below(up_to + 1);
            }
            true
        }
    }

    fn simulated_peer(seed: u64, jitter: u64, pauses: Option<(u64, u64)>) -> Simulated {
        Simulated { rng: Rng::new(seed), interval_ms: 250, jitter, pauses, due: 0 }
    }

    /// Counts false suspicions of a live sender over the given time.
    fn count_false_suspicions(mut sender: Simulated, options: PhiOptions, for_ms: u64) -> usize {
        let mut listener = HeartbeatMonitor::new(options, LOOK_MS);
        listener.track(1, 1_000, 0);
        let mut false_suspicions = 0;
        for now in (0..for_ms).step_by(5) {
            if sender.sends_heartbeat(now) {
                listener.record_heartbeat(1, now);
            }
            if now % LOOK_MS == 0 {
                let suspects = |v: &LivenessChange| matches!(v, LivenessChange::Suspected(..));
                false_suspicions += listener.poll(now).iter().filter(|v| suspects(v)).count();
            }
        }
        false_suspicions
    }

    const HOUR_MS: u64 = 3_600_000;

    /// etcd clients renew a session immediately, then every third of its TTL. A listener that
    /// starts midway may also see an early renewal.
    #[test]
    fn early_renewal_does_not_set_expected_interval() {
        for early in [vec![0], vec![98], vec![98, 150], vec![10_000, 10_098]] {
            let mut listener = HeartbeatMonitor::new(PhiOptions::default(), LOOK_MS);
            listener.track(1, 30_000, 0);
            let last = early.last().copied().unwrap_or_default();
            let renewals = early.iter().copied().chain((1..30).map(|n| last + n * 20_000));
            let renewals: Vec<u64> = renewals.collect();
            for now in (0..20 * 20_000).step_by(LOOK_MS as usize) {
                for _ in renewals.iter().filter(|time| (now..now + LOOK_MS).contains(time)) {
                    listener.record_heartbeat(1, now);
                }
                assert_eq!(listener.poll(now), [], "{early:?}");
            }
        }
    }

    /// Checks the false-positive rates that the manual states.
    #[test]
    fn hourly_false_suspicions_match_documented_rates() {
        let default = PhiOptions::default();
        let eager = PhiOptions { threshold: 1.0, acceptable_pause_ms: 0.0, ..default };
        let rates = |options: PhiOptions| {
            [
                count_false_suspicions(simulated_peer(1, 40, None), options, HOUR_MS),
                count_false_suspicions(simulated_peer(2, 240, None), options, HOUR_MS),
                count_false_suspicions(simulated_peer(3, 40, Some((100, 200))), options, HOUR_MS),
                count_false_suspicions(simulated_peer(4, 40, Some((100, 500))), options, HOUR_MS),
                count_false_suspicions(simulated_peer(5, 40, Some((100, 2_000))), options, HOUR_MS),
            ]
        };
        let ours = rates(default);
        let others = rates(eager);
        println!("an hour of 14,400 beats: default {ours:?}, phi 1 without a pause {others:?}");
        assert_eq!(ours[..3], [0, 0, 0], "jitter and pauses that are acceptable");
        // Of 144 pauses an hour of up to half a second, few exceed the acceptable pause plus 5.6
        // standard deviations.
        assert!(ours[3] <= 20, "{ours:?}");
        // Most pauses of up to two seconds do, and are indistinguishable from failures.
        assert!(ours[4] > 50, "{ours:?}");
        assert!(others.iter().zip(&ours).all(|(eager, ours)| eager >= ours), "{others:?}");
        assert!(others[2] > 0, "a low threshold causes false suspicions");
    }

    /// The other side of the trade-off: detection time.
    #[test]
    fn dead_sender_is_suspected_in_about_a_second() {
        for (seed, jitter) in [(1, 0), (2, 40), (3, 240)] {
            let mut sender = simulated_peer(seed, jitter, None);
            let mut listener = HeartbeatMonitor::new(PhiOptions::default(), LOOK_MS);
            listener.track(1, 1_000, 0);
            let mut last = 0;
            let mut suspected = None;
            for now in 0..70_000 {
                if now < 60_000 && sender.sends_heartbeat(now) {
                    listener.record_heartbeat(1, now);
                    last = now;
                }
                if now % LOOK_MS == 0 && !listener.poll(now).is_empty() {
                    suspected = suspected.or(Some(now));
                }
            }
            let detection_ms = suspected.expect("the peer was suspected") - last;
            assert!((500..=1_200).contains(&detection_ms), "jitter {jitter}: {detection_ms} ms");
        }
    }

    #[test]
    fn suspicion_is_per_sender_and_clears_on_heartbeat() {
        let mut listener = HeartbeatMonitor::new(PhiOptions::default(), LOOK_MS);
        (1..=2).for_each(|id| listener.track(id, 1_000, 0));
        let mut reported = Vec::new();
        for now in (0..20_000).step_by(LOOK_MS as usize) {
            if now % 250 == 0 {
                listener.record_heartbeat(1, now);
            }
            if now % 250 == 0 && !(10_000..15_000).contains(&now) {
                listener.record_heartbeat(2, now);
            }
            reported.extend(listener.poll(now));
        }
        let [LivenessChange::Suspected(2, hearing), LivenessChange::Recovered(2, silence)] =
            reported[..]
        else {
            panic!("{reported:?}")
        };
        assert!(
            hearing.suspected
                && hearing.phi >= 8.0
                && (240..=250).contains(&hearing.mean_interval_ms),
            "{hearing:?}"
        );
        assert!(hearing.silence_ms < 1_000, "{hearing:?}");
        assert_eq!(silence, 5_250);
        assert!(listener.suspicions(20_000).values().all(|h| !h.suspected));
        listener.retain(|id| id == 1);
        assert_eq!(listener.suspicions(20_000).len(), 1);
    }

    /// A listener that was paused for three seconds suspects no sender because of it.
    #[test]
    fn listener_pause_causes_no_suspicion() {
        let mut listener = HeartbeatMonitor::new(PhiOptions::default(), LOOK_MS);
        listener.track(1, 1_000, 0);
        let mut reported = Vec::new();
        for now in (0..30_000).step_by(LOOK_MS as usize) {
            if (10_000..13_000).contains(&now) {
                continue;
            }
            reported.extend(listener.poll(now));
            if now % 250 == 0 {
                listener.record_heartbeat(1, now);
            }
        }
        assert_eq!(reported, []);
    }

    #[test]
    fn silent_new_sender_is_suspected_after_first_interval() {
        let mut listener = HeartbeatMonitor::new(PhiOptions::default(), LOOK_MS);
        listener.track(1, 1_000, 0);
        let looks = (0..10_000).step_by(LOOK_MS as usize);
        let reported: Vec<LivenessChange> = looks.flat_map(|now| listener.poll(now)).collect();
        let [LivenessChange::Suspected(1, hearing)] = reported[..] else { panic!("{reported:?}") };
        assert!((2_000..3_000).contains(&hearing.silence_ms), "{hearing:?}");
    }
}
