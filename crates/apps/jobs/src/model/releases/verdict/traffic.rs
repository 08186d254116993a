//! The measurements of one release.
//!
//! **Invariant**: a slot gives a measure at most one point, because requests that arrive together fail
//! together. A slot without requests gives none, so a quiet site only takes longer.

use super::{Measure, Subject};
use std::collections::BTreeMap;
use std::ops::Range;

pub const SLOT_MS: u64 = 10_000;
/// Maximum pages and statements of an application that are followed, counted once for each measure.
const PARTS_MAX: usize = 1_000;

/// The sums over some requests or statements.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Counts {
    pub total: f64,
    /// The statements with an error, or the requests with a 5xx status.
    pub failed: f64,
    /// The requests with a 4xx status.
    pub refused: f64,
    pub seconds: f64,
}

impl Counts {
    /// An error's latency says nothing about the work that a success takes.
    fn have_all_succeeded(&self) -> bool {
        self.total > 0.0 && self.failed + self.refused == 0.0
    }

    /// A scanner finds a few pages that crash among many that are missing.
    fn may_be_scan(&self) -> bool {
        self.refused >= self.failed.max(self.total / 3.0)
    }
}

/// The seconds that processes have run, and have waited for a CPU although their limit allowed one.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct CpuTime {
    pub used: f64,
    pub waited: f64,
}

/// What one service has done in [`SLOT_MS`].
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Slot {
    /// The requests that have reached an instance.
    pub requests: Counts,
    /// Those with a 3xx status.
    pub redirects: f64,
    pub pages: BTreeMap<String, Counts>,
    /// The statements that it has sent, by shape.
    pub statements: BTreeMap<String, Counts>,
    pub exits: f64,
    pub has_stack_trace: bool,
    pub cpu: CpuTime,
    /// The bytes of its largest instance, or 0.
    pub memory: f64,
}

#[derive(Clone, Copy)]
pub(super) struct Point {
    pub at_ms: u64,
    pub level: f64,
    /// The requests or statements behind the level.
    pub count: f64,
}

#[derive(Default)]
pub struct Traffic {
    /// Each has points, oldest first.
    pub(super) series: BTreeMap<Subject, Vec<Point>>,
    /// By slot, the CPU wait of the services that have waited longer than they ran, s. A program that
    /// is merely busy runs longer than it waits.
    starvation: BTreeMap<u64, f64>,
}

impl Traffic {
    /// Adds the slot that begins at a time. Slots may come in any order.
    pub fn add(&mut self, job: &str, at_ms: u64, slot: &Slot) {
        if slot.cpu.waited > slot.cpu.used {
            *self.starvation.entry(at_ms).or_default() += slot.cpu.waited;
        }

        let mut put = |measure: Measure, part: &str, sum: f64, count: f64| {
            if count <= 0.0 {
                return;
            }

            let subject = Subject { measure, part: part.to_owned(), job: job.to_owned() };
            let has_room = part.is_empty() || self.series.len() < PARTS_MAX;
            if has_room || self.series.contains_key(&subject) {
                let points = self.series.entry(subject).or_default();
                let index = points.partition_point(|point| point.at_ms < at_ms);
                points.insert(index, Point { at_ms, level: sum / count, count });
            }
        };

        let pages = slot.pages.iter().map(|(page, counts)| (page.as_str(), counts));
        for (page, counts) in pages.chain([("", &slot.requests)]) {
            // Only a wildcard takes in the paths that a scanner tries.
            let is_exact = !page.is_empty() && !page.contains('*');
            if is_exact || !counts.may_be_scan() {
                put(Measure::ServerErrors, page, counts.failed.min(counts.total), counts.total);
            }
            put(Measure::ClientErrors, page, counts.refused.min(counts.total), counts.total);

            // A whole service's latency follows the mix of its pages.
            if !page.is_empty() && counts.have_all_succeeded() {
                put(Measure::Latency, page, counts.seconds, counts.total);
            }
        }

        let mut sent = Counts::default();
        for (shape, counts) in &slot.statements {
            sent.total += counts.total;
            sent.failed += counts.failed;
            if counts.have_all_succeeded() {
                put(Measure::StatementLatency, shape, counts.seconds, counts.total);
            }
        }
        put(Measure::StatementErrors, "", sent.failed.min(sent.total), sent.total);
        if sent.total > 0.0 && slot.requests.have_all_succeeded() {
            put(Measure::StatementsPerRequest, "", sent.total, slot.requests.total);
        }

        put(Measure::Redirects, "", slot.redirects.min(slot.requests.total), slot.requests.total);

        // Some frameworks log a stack trace for each missing page.
        if slot.requests.total == 0.0 || !slot.requests.may_be_scan() {
            put(Measure::Exceptions, "", f64::from(slot.has_stack_trace), 1.0);
        }

        put(Measure::Exits, "", slot.exits, 1.0);
        if slot.memory > 0.0 {
            put(Measure::Memory, "", slot.memory, 1.0);
        }
    }

    /// Drops the slots that begin in any of these times.
    pub fn leave_out(&mut self, gaps_ms: &[Range<u64>]) {
        self.series.retain(|_, points| {
            points.retain(|point| !gaps_ms.iter().any(|gap| gap.contains(&point.at_ms)));
            !points.is_empty()
        });
    }

    fn of_service(&self, job: &str, measure: Measure) -> &[Point] {
        let subject = Subject { measure, part: String::new(), job: job.to_owned() };
        self.series.get(&subject).map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns a point for each slot in which a service was measured, with or without requests.
    pub(super) fn clock(&self, job: &str) -> &[Point] {
        self.of_service(job, Measure::Exits)
    }

    pub(super) fn slots(&self, job: &str) -> f64 {
        self.clock(job).len() as f64
    }

    /// Returns the seconds for which the application was starved of CPUs in the slots of some points.
    pub(super) fn starvation(&self, points: &[Point]) -> f64 {
        points.iter().filter_map(|point| self.starvation.get(&point.at_ms)).sum()
    }

    /// Returns the shares of 4xx statuses on a service's [plain](is_plain) pages, by page and slot.
    pub(super) fn plain_refusals(&self, job: &str) -> Vec<f64> {
        let pages = self.series.iter().filter(|(subject, _)| {
            subject.measure == Measure::ClientErrors
                && subject.job == job
                && is_plain(&subject.part)
        });
        pages.flat_map(|(_, points)| levels(points)).collect()
    }

    /// Counts a service's requests.
    pub(super) fn requests(&self, job: &str) -> f64 {
        total(self.of_service(job, Measure::ClientErrors))
    }

    /// Counts the slots in which the busiest service had requests.
    pub fn busy_slots(&self) -> usize {
        let requests = self.series.iter().filter(|one| one.0.measure == Measure::ClientErrors);
        requests.map(|(_, points)| points.len()).max().unwrap_or(0)
    }
}

/// Returns whether a page takes in neither a scanner's paths nor the passwords of a form.
pub(super) fn is_plain(page: &str) -> bool {
    page.starts_with("GET ") && !page.contains('*')
}

pub(super) fn total(points: &[Point]) -> f64 {
    points.iter().map(|point| point.count).sum()
}

pub(super) fn levels(points: &[Point]) -> Vec<f64> {
    points.iter().map(|point| point.level).collect()
}
