//! The series and events that one rule reads, and the series that it writes.
//!
//! **Invariant**: a rule of an application reads only that application's data, and writes only within
//! its share of the series.

use super::load::Reach;
use crate::api::fanout::Fanout;
use crate::api::params::CancelFlag;
use crate::api::scope::SeriesScope;
use crate::monitor::Monitor;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_monitor_rules::{Owner, Reading, RuleStorage};
use synod_promql::{Histogram, Labels, Matcher, Series, SeriesSource};
use synod_task::BoxFuture;
use synod_tsdb::SeriesId;

/// The time that one rule of an application may take.
const APPLICATION_TIMEOUT: Duration = Duration::from_secs(20);

/// A LogQL metric query at one time.
pub struct EventQuery {
    pub query: String,
    pub at_ms: i64,
    /// The application to whose events it is limited.
    pub owner: Option<Arc<Owner>>,
}

pub struct EventAnswer {
    pub samples: Vec<(Labels, f64)>,
    /// The nodes whose events it may lack.
    pub missing_nodes: BTreeSet<String>,
}

pub type EventSource =
    Box<dyn Fn(EventQuery) -> BoxFuture<'static, Result<EventAnswer, String>> + Send + Sync>;

/// Its methods block, so they must not run on an async worker thread.
pub(super) struct RuleStore<'a> {
    monitor: &'a Monitor,
    source: Fanout<'a>,
    owner: Option<Arc<Owner>>,
    deadline: Instant,
    lacks_events_of: RefCell<BTreeSet<String>>,
}

impl Monitor {
    /// Sets what answers the rules over events.
    pub fn set_event_source(&self, source: EventSource) {
        let _ = self.0.rules.events.set(source);
    }

    pub(super) fn rule_store(&self, reach: &Reach) -> RuleStore<'_> {
        // An application that has just been removed owns nothing.
        let nothing = |name: &str| {
            Arc::new(Owner { application: name.into(), since_ms: u64::MAX, ..Owner::default() })
        };
        let owner =
            reach.application().map(|name| self.owner(name).unwrap_or_else(|| nothing(name)));

        let timeout = owner.as_ref().map_or(Duration::MAX, |_| APPLICATION_TIMEOUT);
        let deadline = Instant::now() + timeout.min(self.0.settings.query_timeout);
        let services = owner.as_ref().map(|owner| owner.jobs.clone());
        let source = Fanout::new(self, *reach == Reach::Node, &CancelFlag::default(), deadline)
            .within(&SeriesScope { services, ..SeriesScope::default() })
            .for_rules(reach.application());

        RuleStore { monitor: self, source, owner, deadline, lacks_events_of: RefCell::default() }
    }
}

impl SeriesSource for RuleStore<'_> {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        self.source.select(matchers, from, to)
    }

    fn reserve(&self, samples: usize) -> Result<(), String> {
        self.source.reserve(samples)
    }

    fn is_cancelled(&self) -> bool {
        self.source.is_cancelled()
    }
}

impl RuleStorage for RuleStore<'_> {
    fn append(&self, timestamp_ms: i64, samples: &[(Labels, f64)]) -> usize {
        self.write(samples, |resolved| self.monitor.append(timestamp_ms, resolved).len())
    }

    fn append_histograms(
        &self,
        timestamp_ms: i64,
        histograms: &[(Labels, Arc<Histogram>)],
    ) -> usize {
        self.write(histograms, |all| self.monitor.append_histograms(timestamp_ms, all).len())
    }

    fn query_events(&self, query: &str, at_ms: i64) -> Result<Vec<(Labels, f64)>, String> {
        let source = self.monitor.0.rules.events.get().ok_or("this node has no events")?;
        let asking = source(EventQuery { query: query.into(), at_ms, owner: self.owner.clone() });

        let runtime = tokio::runtime::Handle::current();
        let answer = runtime.block_on(tokio::time::timeout_at(self.deadline.into(), asking));
        let answer = answer.map_err(|_| "the query of events took too long")??;

        self.lacks_events_of.borrow_mut().extend(answer.missing_nodes);
        Ok(answer.samples)
    }

    fn take_reading(&self) -> Reading {
        Reading { lacks_events_of: self.lacks_events_of.take(), ..self.source.take_reading() }
    }

    fn owner(&self) -> Option<&Owner> {
        self.owner.as_deref()
    }
}

impl RuleStore<'_> {
    /// Resolves or creates the series of a rule's results, and lets `append` add the samples. Both
    /// return the number of those rejected.
    fn write<T: Clone>(
        &self,
        samples: &[(Labels, T)],
        append: impl FnOnce(&[(SeriesId, T)]) -> usize,
    ) -> usize {
        let application = self.owner.as_ref().map(|owner| owner.application.as_str());
        let wanted = samples.iter().map(|(labels, _)| labels);
        let is_full =
            application.is_some_and(|name| self.monitor.admit_series(name, wanted).is_err());

        let resolve = |(labels, value): &(Labels, T)| {
            if is_full {
                self.monitor.head().find(labels)?;
            }
            match self.monitor.series(labels) {
                Ok(id) => Some((id, value.clone())),
                Err(reason) => {
                    tracing::debug!(series = %labels, error = %reason, "a rule's series was refused");
                    None
                }
            }
        };
        let resolved = Vec::from_iter(samples.iter().filter_map(resolve));
        let rejected = samples.len() - resolved.len() + append(&resolved);

        let ids = Vec::from_iter(resolved.iter().map(|(id, _)| *id));
        if let Some(name) = application {
            self.monitor.0.shares.charge(name, &ids);
        }
        self.monitor.release(&ids);
        rejected
    }
}
