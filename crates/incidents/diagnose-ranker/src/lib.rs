//! Ranks the services at which an incident may have begun.
//!
//! [`rank`] compares each series with its own history, and follows the call graph.
//! A [`Tracker`] keeps that history for live signals and turns the
//! deviations into facts.
//!
//! **Invariants**
//! - The ranker knows kinds of signals, never faults or metric names.
//! - The ranker orders suspects, and opens no incident.
//! - A value at or above its signal's ceiling never enters the baseline, and needs no history.
//!
//! **Where to look**
//! - `score.rs`: how unusual one series is.
//! - `ranking.rs`: which service comes first. `suspect.rs`: the facts that say why.
//! - `tracker.rs`: the history of live signals.
//!
//! **Must not know**: clocks, the query language, and where samples are stored.

mod graph;
mod ranking;
mod score;
mod signal;
mod suspect;
mod tracker;

pub use graph::CallGraph;
pub use ranking::{Candidate, Level, Ranking, rank};
pub use score::{Deviation, Series, surprise};
pub use signal::{Kind, Signal, Thresholds, Unit};
pub use suspect::Suspect;
pub use tracker::{
    HOLD_MS_MAX, NOW_ROUNDS, Observation, PAST_ROUNDS, PAST_ROUNDS_MIN, ROUND_MS, Report,
    SERIES_MAX, Tracker,
};
