//! Ranks the services at which an incident may have begun.
//!
//! [`rank`] compares each series with its own history, or with sibling instances if it has none,
//! and follows the call graph. A [`Tracker`] keeps that history for live signals and turns the
//! deviations into the facts of verdicts.
//!
//! **Invariants**
//! - The ranker knows kinds of signals, never faults or metric names.
//! - Only client impact counts as an incident. Any other deviation is merely unusual.
//! - A value at or above its signal's ceiling never enters the baseline, and needs no history.
//!
//! **Where to look**
//! - `score.rs`, `growth.rs`: how unusual one series is.
//! - `ranking.rs`: which service comes first. `verdict.rs`: the facts that say why.
//! - `tracker.rs`: the history of live signals.
//!
//! **Must not know**: clocks, the query language, and where samples are stored.

mod graph;
mod growth;
mod ranking;
mod score;
mod signal;
mod tracker;
mod verdict;

pub use graph::CallGraph;
pub use ranking::{Candidate, Level, Ranking, rank};
pub use score::{Deviation, Series, surprise};
pub use signal::{Kind, Signal, Thresholds, Unit};
pub use tracker::{
    HOLD_MS_MAX, Observation, PAST_ROUNDS, ROUND_MS, Report, SERIES_MAX, Ties, Tracker,
};
