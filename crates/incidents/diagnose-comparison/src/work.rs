//! Work of any source, in one form.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::iter::Sum;
use std::ops::{Add, Sub};

/// What a piece of work is to the service that it belongs to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Role {
    /// A request, a statement or a message that it has answered or processed.
    Served,
    /// Its call to a peer.
    Call,
    /// A span, without the time and the failures of its children.
    Step,
    /// The sampled time of a thread.
    Thread,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Field {
    Page,
    Client,
    Agent,
    Caller,
    Instance,
    /// A span's attribute, as `NAME=VALUE`.
    Attribute,
    /// A service, or `HOST:PORT`.
    Peer,
    Statement,
    /// A span's name.
    Operation,
    /// A span's exception, without its data.
    Exception,
    /// The name of a thread's [`State`](synod_events::sample::State).
    State,
    /// What a thread waits for.
    Target,
    Function,
    Thread,
}

/// The unit of harm.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Measure {
    Seconds,
    Failures,
}

/// Amounts of work. Within a [`Period`](crate::Period), all but `pieces` are per second.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Amount {
    /// The number that was observed, which says how much chance there is in the others.
    pub pieces: f64,
    pub count: f64,
    pub seconds: f64,
    pub failures: f64,
    /// The part of `seconds` that the failures took.
    pub failed_seconds: f64,
}

impl Amount {
    /// Returns the amount of `weight` alike pieces.
    pub fn new(weight: u32, seconds: f64, has_failed: bool) -> Amount {
        let count = f64::from(weight);
        let failures = if has_failed { count } else { 0.0 };
        Amount {
            pieces: count,
            count,
            seconds: count * seconds,
            failures,
            failed_seconds: failures * seconds,
        }
    }

    pub fn of(self, measure: Measure) -> f64 {
        match measure {
            Measure::Seconds => self.seconds,
            Measure::Failures => self.failures,
        }
    }

    /// Returns the mean of one piece, or 0 if there is none.
    pub fn mean(self, measure: Measure) -> f64 {
        ratio(self.of(measure), self.count)
    }

    pub fn per(self, seconds: f64) -> Amount {
        Amount { pieces: self.pieces, ..self.zip(self, |amount, _| ratio(amount, seconds)) }
    }

    fn zip(self, other: Amount, combine: impl Fn(f64, f64) -> f64) -> Amount {
        Amount {
            pieces: combine(self.pieces, other.pieces),
            count: combine(self.count, other.count),
            seconds: combine(self.seconds, other.seconds),
            failures: combine(self.failures, other.failures),
            failed_seconds: combine(self.failed_seconds, other.failed_seconds),
        }
    }
}

impl Add for Amount {
    type Output = Amount;

    fn add(self, other: Amount) -> Amount {
        self.zip(other, f64::add)
    }
}

impl Sub for Amount {
    type Output = Amount;

    fn sub(self, other: Amount) -> Amount {
        self.zip(other, f64::sub)
    }
}

impl Sum for Amount {
    fn sum<I: Iterator<Item = Amount>>(amounts: I) -> Amount {
        amounts.fold(Amount::default(), Amount::add)
    }
}

/// Divides, and returns 0 instead of a result that is not finite.
pub fn ratio(part: f64, whole: f64) -> f64 {
    if whole > 0.0 { part / whole } else { 0.0 }
}

pub(crate) type Values = BTreeSet<(Field, String)>;

/// Collects the values that are not empty.
pub(crate) fn values<'a>(all: impl IntoIterator<Item = (Field, &'a str)>) -> Values {
    let known = all.into_iter().filter(|(_, value)| !value.is_empty());
    known.map(|(field, value)| (field, value.to_owned())).collect()
}

/// All pieces of one service's work that have the same values.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Work {
    pub(crate) role: Role,
    pub(crate) values: Values,
    pub(crate) amount: Amount,
}

impl Work {
    pub(crate) fn values_of(&self, field: Field) -> impl Iterator<Item = &str> {
        let own = self.values.iter().filter(move |(other, _)| *other == field);
        own.map(|(_, value)| value.as_str())
    }

    pub(crate) fn has(&self, field: Field, value: &str) -> bool {
        self.values_of(field).any(|own| own == value)
    }
}
