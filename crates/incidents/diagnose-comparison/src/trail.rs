//! Follows the harm of a service down its calls, to the service in which it begins.

use crate::describe::Subject;
use crate::period::Period;
use crate::table::Table;
use crate::time::{Largest, Sink, THREAD_SECONDS, Usage};
use crate::work::{Field, Measure, Role};
use crate::{RISE_FACTOR, SHARE_MIN};
use std::collections::BTreeMap;
use synod_diagnose::Evidence;

/// A failure that takes less time has not waited for anything, s.
const TIMEOUT_SECONDS_MIN: f64 = 0.1;

/// All that is known about the services of one incident.
pub struct Comparison<'a> {
    pub calm: &'a Period,
    pub now: &'a Period,
    pub usage: BTreeMap<String, Usage>,
}

#[derive(Clone, PartialEq, Debug, Default)]
pub struct Explanation {
    /// The service or `HOST:PORT` at which the harm begins, unless the comparison cannot tell.
    pub origin: Option<String>,
    pub facts: Vec<Evidence>,
}

/// A service on the way of the harm.
struct Stop {
    service: String,
    measure: Measure,
    /// The share of the first service's harm that has come this far.
    share: f64,
}

impl<'a> Comparison<'a> {
    pub(crate) fn table(&self, service: &str, role: Role) -> Table<'a> {
        Table {
            calm: self.calm.work(service, role).collect(),
            now: self.now.work(service, role).collect(),
        }
    }

    /// Returns whether the failures of some work are its slowness, because they are timeouts.
    fn times_out(table: &Table<'_>) -> bool {
        let total = table.total();
        let limit = (RISE_FACTOR * total.usual.mean(Measure::Seconds)).max(TIMEOUT_SECONDS_MIN);
        total.now.failed_seconds > limit * total.now.failures
    }

    /// Returns the peer that accounts for most of a service's harm.
    fn next(&self, Stop { service, measure, share }: &Stop) -> Option<Stop> {
        let served = self.table(service, Role::Served);
        let total = served.total();
        let calls = self.table(service, Role::Call);

        let failing = calls.leader(Field::Peer, *measure, total.harm(*measure), total.traffic());
        if let Some(peer) = failing.filter(|_| *measure == Measure::Failures) {
            let service = peer.row.value.to_owned();
            return Some(Stop { service, measure: *measure, share: share.min(peer.share) });
        }

        match self.largest(service).filter(|_| self.is_slow(service, *measure))? {
            Largest { sink: Sink::Peer(peer), share: own } if own >= SHARE_MIN => {
                Some(Stop { service: peer, measure: Measure::Seconds, share: share.min(own) })
            }
            _ => None,
        }
    }

    fn is_slow(&self, service: &str, measure: Measure) -> bool {
        measure == Measure::Seconds || Self::times_out(&self.table(service, Role::Served))
    }

    fn trail(&self, service: &str, measure: Measure) -> Vec<Stop> {
        let mut trail = vec![Stop { service: service.into(), measure, share: 1.0 }];
        while let Some(next) = trail.last().and_then(|last| self.next(last)) {
            if trail.iter().any(|stop| stop.service == next.service) {
                break;
            }
            trail.push(next);
        }
        trail
    }

    fn subject<'s>(&'s self, stop: &'s Stop) -> Subject<'s> {
        Subject {
            comparison: self,
            service: &stop.service,
            measure: stop.measure,
            share: stop.share,
        }
    }

    /// Explains the extra seconds or failures of a service.
    pub fn explain(&self, service: &str, measure: Measure) -> Explanation {
        // Without failed requests, the harm is that of a hang, or that of a worker.
        let has_failures = self.table(service, Role::Served).total().harm(Measure::Failures) > 0.0;
        let is_about_time = measure == Measure::Seconds;
        let trail = self.trail(service, if has_failures { measure } else { Measure::Seconds });
        let Some(end) = trail.last() else { return Explanation::default() };
        let subject = self.subject(end);

        // Any failure changes how a service uses its time, which is no cause unless something waits.
        let is_delayed = is_about_time || trail.len() > 1 || self.extra_seconds(service) > 0.0;
        let is_slow = is_delayed && self.is_slow(&end.service, end.measure);
        let largest = self.largest(&end.service).filter(|_| is_slow);

        // Between its failures, a little more CPU time explains a little delay, and none of them.
        let is_large = is_about_time
            || has_failures
            || self.extra_seconds(service) >= SHARE_MIN * THREAD_SECONDS
            || trail.len() > 1;
        let largest = largest.filter(|largest| is_large || largest.sink != Sink::Cpu);
        let cause = largest.as_ref().and_then(|largest| subject.cause(largest));

        // Load enters at the top, and may be invisible further down.
        let load = trail.iter().rev().find_map(|stop| self.subject(stop).surge());
        let mut facts = Vec::from_iter(match cause.clone() {
            Some(cause) => Some(subject.join(cause, load)),
            None => load.filter(|_| is_slow).map(|load| load.pointing_to(&end.service)),
        });

        let steps =
            trail.windows(2).map(|pair| self.subject(&pair[0]).call(&self.subject(&pair[1])));
        facts.extend(steps.rev());
        facts.extend(subject.statement());
        for stop in trail.iter().rev() {
            facts.extend(self.subject(stop).exception());
            facts.extend(self.subject(stop).contrast());
        }

        let is_unexplained = is_slow && cause.is_none() && end.measure == Measure::Seconds;
        if is_unexplained {
            facts.extend(subject.unexplained(largest.as_ref(), trail.len() > 1));
        }

        let origin = (cause.is_some() || trail.len() > 1).then(|| end.service.clone());
        Explanation { origin, facts }
    }
}
