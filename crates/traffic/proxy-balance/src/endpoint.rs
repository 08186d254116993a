//! The balancer's view of one instance: registry status plus passive health checks.

use crate::ewma::Ewma;
use synod_base::Tick;

/// Consecutive failures that eject an endpoint.
pub(crate) const EJECT_AFTER: u32 = 5;
/// The base ejection time, ms. The n-th ejection lasts n times as long.
const EJECT_MS: u64 = 30_000;
/// The maximum ejection time, ms. This long without an ejection resets the count.
const EJECT_MS_MAX: u64 = 300_000;
/// The minimum weight during slow start, in thousandths of the full weight.
const SLOW_START_MIN: u64 = 100;
/// A weight of 1, in thousandths.
const FULL_WEIGHT: u64 = 1_000;

/// An endpoint's ID, stable while it belongs to the service.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct EndpointId(pub u64);

/// An instance's status in the registry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegistryStatus {
    /// It should receive requests.
    Active,
    /// It would be active, but its agent has stopped sending heartbeats.
    Silent,
    /// It is passive, or its checks fail.
    Out,
}

/// An instance's registry entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// The instance name.
    pub name: String,
    /// The address. A new address makes it a new endpoint.
    pub address: String,
    /// The relative weight; 0 means no new requests.
    pub weight: u32,
    pub status: RegistryStatus,
}

/// A request's outcome, as far as it reflects on the endpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The endpoint responded, with this time to first byte, µs.
    Answered(u64),
    /// The endpoint was unreachable, dropped the connection or declared itself unavailable, after
    /// this time, µs.
    Failed(u64),
}

/// An endpoint's availability.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Availability {
    /// It receives requests.
    Up,
    /// It is in slow start for this many more ms.
    Warming(u64),
    /// It is passive, or its checks fail.
    Out,
    /// Its agent is silent.
    Silent,
    /// It is ejected after repeated failures, for this many more ms.
    Ejected(u64),
    /// Its weight is 0.
    Drained,
}

/// The balancer's state for one endpoint.
#[derive(Clone, Debug)]
pub(crate) struct EndpointState {
    pub id: EndpointId,
    pub member: Member,
    /// Requests whose response is not complete.
    pub in_flight: u32,
    /// The sequence number of the last pick that chose it; 0 if it was never picked.
    pub last_pick: u64,
    /// Its round-robin credit.
    pub credit: i64,
    pub ewma: Ewma,
    /// Whether it currently receives requests.
    pub eligible: bool,
    /// Consecutive failures.
    failures: u32,
    /// The number of recent ejections, and the end of the latest.
    ejections: u64,
    ejected_until: Tick,
    ejected: bool,
    /// The start of slow start, if that applies.
    slow_start_from: Option<Tick>,
}

impl EndpointState {
    pub fn new(id: EndpointId, member: Member, slow_start_from: Option<Tick>) -> EndpointState {
        EndpointState {
            id,
            member,
            in_flight: 0,
            last_pick: 0,
            credit: 0,
            ewma: Ewma::default(),
            eligible: false,
            failures: 0,
            ejections: 0,
            ejected_until: Tick(0),
            ejected: false,
            slow_start_from,
        }
    }

    /// Applies a registry update. Returns whether that ends an ejection, which happens when failed
    /// checks pass again.
    pub fn update(&mut self, member: Member, slow_start_from: Option<Tick>) -> bool {
        let recovered =
            self.member.status == RegistryStatus::Out && member.status == RegistryStatus::Active;
        self.member = member;
        if recovered {
            self.slow_start_from = slow_start_from;
            self.failures = 0;
        }
        recovered && std::mem::take(&mut self.ejected)
    }

    /// Returns whether it could serve in panic mode.
    pub fn can_serve(&self) -> bool {
        self.member.weight > 0 && self.member.status != RegistryStatus::Out
    }

    /// Returns whether it is active and not suspected.
    pub fn is_healthy(&self) -> bool {
        self.can_serve() && self.member.status == RegistryStatus::Active && !self.ejected
    }

    pub fn is_ejected(&self) -> bool {
        self.ejected
    }

    pub fn ejection_end(&self) -> Option<Tick> {
        self.ejected.then_some(self.ejected_until)
    }

    /// Ends an expired ejection. One more failure ejects the endpoint again.
    pub fn expire_ejection(&mut self, now: Tick) -> bool {
        let has_expired = self.ejected && now >= self.ejected_until;
        if has_expired {
            self.ejected = false;
            self.failures = EJECT_AFTER - 1;
        }
        has_expired
    }

    /// Records an outcome. Returns whether the endpoint should be ejected.
    pub fn record_outcome(&mut self, now: Tick, outcome: Outcome) -> bool {
        match outcome {
            Outcome::Answered(us) => {
                self.ewma.record_response(now, us);
                self.failures = 0;
            }
            Outcome::Failed(us) => {
                self.ewma.record_failure(now, us);
                self.failures = self.failures.saturating_add(1);
            }
        }
        self.failures >= EJECT_AFTER && !self.ejected
    }

    /// Ejects the endpoint. Returns the consecutive failures and the ejection time in ms.
    pub fn eject(&mut self, now: Tick) -> (u32, u64) {
        if now.since(self.ejected_until) > EJECT_MS_MAX {
            self.ejections = 0;
        }
        self.ejections += 1;
        let ms = (EJECT_MS * self.ejections).min(EJECT_MS_MAX);
        (self.ejected, self.ejected_until) = (true, now.plus(ms));
        (self.failures, ms)
    }

    /// Returns the effective weight under slow start, in thousandths.
    pub fn weight(&self, now: Tick, slow_start_ms: u64) -> u64 {
        let ramp = match self.slow_start_from {
            Some(from) if now.since(from) < slow_start_ms => {
                (now.since(from) * FULL_WEIGHT / slow_start_ms).max(SLOW_START_MIN)
            }
            _ => FULL_WEIGHT,
        };
        u64::from(self.member.weight) * ramp
    }

    pub fn availability(&self, now: Tick, slow_start_ms: u64) -> Availability {
        let elapsed_ms = self.slow_start_from.map_or(slow_start_ms, |from| now.since(from));
        match self.member.status {
            RegistryStatus::Out => Availability::Out,
            _ if self.member.weight == 0 => Availability::Drained,
            _ if self.ejected => Availability::Ejected(self.ejected_until.since(now)),
            RegistryStatus::Silent => Availability::Silent,
            RegistryStatus::Active if elapsed_ms < slow_start_ms => {
                Availability::Warming(slow_start_ms - elapsed_ms)
            }
            RegistryStatus::Active => Availability::Up,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(slow_start_from: Option<Tick>) -> EndpointState {
        let member = Member {
            name: "a".into(),
            address: "x:1".into(),
            weight: 1,
            status: RegistryStatus::Active,
        };
        EndpointState::new(EndpointId(1), member, slow_start_from)
    }

    #[test]
    fn new_endpoint_weight_ramps_up() {
        let new = state(Some(Tick(0)));
        let weight_at = |ms| new.weight(Tick(ms), 60_000);
        assert_eq!(
            [weight_at(1_000), weight_at(15_000), weight_at(30_000), weight_at(60_000)],
            [100, 250, 500, 1_000]
        );
        assert_eq!(state(None).weight(Tick(0), 60_000), 1_000);
        assert_eq!(new.availability(Tick(15_000), 60_000), Availability::Warming(45_000));
    }

    #[test]
    fn ejection_time_grows_and_resets() {
        let mut e = state(None);
        let mut now = Tick(0);
        let mut seconds = Vec::new();
        for _ in 0..11 {
            let (_, ms) = e.eject(now);
            seconds.push(ms / 1_000);
            now = now.plus(ms);
            assert!(e.expire_ejection(now));
        }
        assert_eq!(seconds, [30, 60, 90, 120, 150, 180, 210, 240, 270, 300, 300]);
        assert_eq!(e.eject(now.plus(300_001)).1, 30_000);
    }

    #[test]
    fn ejects_after_five_failures_or_one_after_returning() {
        let mut e = state(None);
        let fails = |e: &mut EndpointState| e.record_outcome(Tick(0), Outcome::Failed(1));
        assert!((0..4).all(|_| !fails(&mut e)));
        assert!(!e.record_outcome(Tick(0), Outcome::Answered(1)));
        assert!((0..4).all(|_| !fails(&mut e)) && fails(&mut e));
        e.eject(Tick(0));
        assert!(!e.expire_ejection(Tick(29_999)) && e.expire_ejection(Tick(30_000)));
        assert!(fails(&mut e), "it has not recovered");
    }
}
