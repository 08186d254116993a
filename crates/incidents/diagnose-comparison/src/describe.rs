//! Writes what the comparison has found as facts.

use crate::SHARE_MIN;
use crate::table::{Finding, Table};
use crate::time::{Largest, Sink, Usage};
use crate::trail::Comparison;
use crate::work::{Field, Measure, Role};
use synod_diagnose::{Evidence, EvidenceKind};
use synod_events::sample::State;

/// The starts of the names of the JVM's threads that collect garbage.
const COLLECTOR_THREADS: [&str; 5] = ["GC ", "G ", "VM Thread", "ZWorker", "Shenandoah"];
const DNS_PORT: &str = ":53";
const RATE_LIMIT: &str =
    "if these requests are unwanted, give the route a `rate_limit`, which applies to each client";

fn percent(share: f64) -> String {
    format!("{:.0} %", share * 100.0)
}

fn noun(field: Field) -> &'static str {
    match field {
        Field::Page => "a page",
        Field::Client => "a client",
        Field::Agent => "a user agent",
        Field::Caller => "a caller",
        Field::Instance => "an instance",
        Field::Attribute => "an attribute",
        Field::Peer | Field::Target => "a peer",
        Field::Statement => "a statement",
        Field::Operation => "an operation",
        Field::Exception => "an exception",
        Field::Function => "a function",
        Field::State | Field::Thread => "a thread",
    }
}

/// Returns the value of a field that has most of the extra time of some work.
fn longest<'a>(table: &Table<'a>, field: Field) -> Option<Finding<'a>> {
    table.leader(field, Measure::Seconds, table.total().extra(Measure::Seconds, 1.0), 1.0)
}

/// A service that the harm passes through.
pub(crate) struct Subject<'a> {
    pub comparison: &'a Comparison<'a>,
    pub service: &'a str,
    pub measure: Measure,
    /// The share of the incident's harm that it has.
    pub share: f64,
}

impl<'a> Subject<'a> {
    fn table(&self, role: Role) -> Table<'a> {
        self.comparison.table(self.service, role)
    }

    fn application(&self, service: &str) -> Option<&'a String> {
        let Comparison { calm, now, usage } = self.comparison;
        let run = usage.get(service).and_then(|usage| usage.application.as_ref());
        run.or(now.applications.get(service)).or(calm.applications.get(service))
    }

    fn harm(&self) -> &'static str {
        match self.measure {
            Measure::Seconds => "the extra time",
            Measure::Failures => "the failures",
        }
    }

    fn accounts_for(&self, share: f64) -> String {
        format!("accounts for {} of {}", percent(self.share.min(share)), self.harm())
    }

    fn quote(&self, kind: EvidenceKind, field: Field, value: &str, rest: &str) -> Evidence {
        Evidence::quoting(kind, noun(field), self.service, value, rest).with_label(noun(field))
    }

    /// Continues a fact with another, unless that is of an application whose text its readers may not see.
    pub fn join(&self, fact: Evidence, next: Option<Evidence>) -> Evidence {
        let is_own = |next: &Evidence| {
            let mut owners = next.owner.iter().chain(&next.peers);
            owners.all(|owner| self.application(owner) == self.application(self.service))
        };
        match next.filter(is_own) {
            Some(next) if fact.remedy.is_empty() => {
                fact.with_remedy(next.remedy.clone()).followed_by(next)
            }
            Some(next) => fact.followed_by(next),
            None => fact,
        }
    }

    /// Describes the sink of its own that takes most of its extra time.
    pub fn cause(&self, Largest { sink, share }: &Largest) -> Option<Evidence> {
        let claim = self.accounts_for(*share);
        match sink {
            _ if *share < SHARE_MIN => None,
            Sink::Peer(_) => None,
            Sink::Cpu => Some(self.cpu(self.comparison.usage.get(self.service)?, &claim)),
            Sink::Wait { state, function } => Some(self.wait(*state, function, &claim)),
            Sink::Operation(name) => {
                let rest = format!("{claim}, outside the calls that it traces");
                Some(self.quote(EvidenceKind::Behaviour, Field::Operation, name, &rest))
            }
        }
    }

    fn cpu(&self, usage: &Usage, claim: &str) -> Evidence {
        let (detail, label) = if usage.is_throttled() {
            (", and is throttled at its CPU limit", "its CPU limit")
        } else if usage.is_costlier() {
            ("", "a rise in CPU time")
        } else if usage.queued.now > usage.cores.now {
            (", and queues for the CPUs of its machine", "a lack of CPU")
        } else {
            (", because it has more requests", "a lack of CPU")
        };
        let words = format!(
            "the CPU time of {} {claim}: it uses {:.2} cores, usually {:.2}{detail}",
            self.service, usage.cores.now, usage.cores.usual
        );
        let fact = Evidence::new(EvidenceKind::Explanation, self.service, words).with_label(label);

        // A database's statements say more than its threads.
        let running = self.table(Role::Thread).with(Field::State, State::Running.name());
        let place = longest(&self.table(Role::Served), Field::Statement)
            .or_else(|| longest(&running, Field::Function))
            .or_else(|| {
                longest(&running, Field::Thread).filter(|_| running.rows(Field::Thread).len() > 1)
            });

        let place = place.map(|Finding { field, row, share, .. }| {
            let is_collector = field == Field::Thread
                && COLLECTOR_THREADS.iter().any(|name| row.value.starts_with(name));
            let purpose = if is_collector { ", for garbage collection" } else { "" };
            let rest = format!("has {} of that time{purpose}", percent(share));
            self.quote(EvidenceKind::Context, field, row.value, &rest)
        });
        self.join(fact, place)
    }

    fn wait(&self, state: State, function: &str, claim: &str) -> Evidence {
        let threads = self.table(Role::Thread).with(Field::State, state.name());
        let (field, name, threads) = match function {
            "" => {
                let thread = longest(&threads, Field::Thread).map(|thread| thread.row.value);
                (Field::Thread, thread.unwrap_or("several"), threads)
            }
            _ => (Field::Function, function, threads.with(Field::Function, function)),
        };

        let (action, link) = match state {
            State::Sleep => ("it sleeps", ""),
            State::Lock => ("it waits for a lock", ", held by"),
            State::Child => ("it waits for a child process", ""),
            State::Pipe => ("it waits for a pipe", ","),
            _ => ("it waits for the disk", ", in"),
        };
        let target =
            longest(&threads, Field::Target).map(|target| format!("{link} {}", target.row.value));

        let rest = format!("{claim}: {action}{}", target.unwrap_or_default());
        self.quote(EvidenceKind::Explanation, field, name, &rest).with_label("a blocked thread")
    }

    /// Describes the source of requests that is new or has surged, and takes most of its time.
    pub fn surge(&self) -> Option<Evidence> {
        let fields = [Field::Caller, Field::Client, Field::Agent, Field::Statement, Field::Page];
        let Finding { field, row, share, .. } = self.table(Role::Served).surge(&fields)?;

        let change = match row.usual.count > 0.0 {
            true => format!("has {:.0} times its usual traffic", row.traffic()),
            false => "is new".into(),
        };
        let rest = format!("{change}, and takes {} of its time", percent(share));
        let fact = self.quote(EvidenceKind::Behaviour, field, row.value, &rest);
        Some(match field {
            Field::Caller => fact.naming(row.value),
            // A page's visitors may all be welcome.
            Field::Client | Field::Agent => fact.with_remedy(RATE_LIMIT),
            _ => fact,
        })
    }

    /// Describes the calls through which the harm of `peer` reaches this service.
    pub fn call(&self, peer: &Subject<'_>) -> Evidence {
        let name = peer.service;
        let role = if name.ends_with(DNS_PORT) { "the DNS resolver " } else { "" };
        let calls = match peer.measure {
            Measure::Seconds => format!("waiting for {role}{name}"),
            Measure::Failures => format!("the failure of calls to {name}"),
        };
        let words = format!("{calls} {} of {}", self.accounts_for(peer.share), self.service);

        // Other facts say more about a peer that Synod runs.
        let is_run = self.comparison.usage.contains_key(name);
        let kind = if is_run { EvidenceKind::Trace } else { EvidenceKind::Behaviour };
        let mut fact = Evidence::new(kind, self.service, words).pointing_to(name);

        let steps = peer.table(Role::Step);
        if !steps.calm.is_empty() && steps.now.is_empty() {
            fact.words += &format!(", and {name} has stopped sending spans");
            return Evidence { kind: EvidenceKind::Outage, ..fact.with_label("a silent service") };
        }

        let calls = self.table(Role::Call).with(Field::Peer, name);
        let harm = calls.total().extra(peer.measure, 1.0);
        let statement = calls.leader(Field::Statement, peer.measure, harm, 1.0).map(|statement| {
            let rest = format!("has {} of that", percent(statement.share));
            self.quote(kind, Field::Statement, statement.row.value, &rest)
        });

        // An error says why calls fail, and this only where.
        let points = if peer.measure == Measure::Failures { SHARE_MIN } else { peer.share };
        self.join(fact, statement).with_surprise(Evidence::NEW * points)
    }

    /// Describes the statement in its spans at which most of its failures begin.
    pub fn statement(&self) -> Option<Evidence> {
        let found = self.first_failures(Field::Statement)?;
        let claim = self.accounts_for(found.share);
        let fact = self.quote(EvidenceKind::Behaviour, found.field, found.row.value, &claim);
        Some(fact.with_surprise(Evidence::NEW * SHARE_MIN))
    }

    /// Returns the value of the spans at which most of its failures begin.
    fn first_failures(&self, field: Field) -> Option<Finding<'a>> {
        let steps = self.table(Role::Step);
        let harm = steps.total().harm(Measure::Failures);
        steps
            .leader(field, Measure::Failures, harm, 1.0)
            .filter(|_| self.measure == Measure::Failures)
    }

    /// Describes the exception in its spans that accounts for most of its failures.
    pub fn exception(&self) -> Option<Evidence> {
        let found = self.first_failures(Field::Exception)?;
        let text = self.comparison.now.exceptions.get(self.service)?.get(found.row.value)?;
        let fact =
            self.quote(EvidenceKind::Behaviour, found.field, text, &self.accounts_for(found.share));
        Some(fact.with_surprise(Evidence::NEW * found.share))
    }

    /// Describes what its harmed requests have in common, apart from their page.
    pub fn contrast(&self) -> Option<Evidence> {
        // Among different operations, anything that comes with the harmed one would stand out.
        let within = |table: Table<'a>, operations: &[Field]| match table
            .contrast(operations, self.measure)
        {
            Some(operation) => table.with(operation.field, operation.row.value),
            None => table,
        };
        let served = within(self.table(Role::Served), &[Field::Page, Field::Statement]);
        let steps = within(self.table(Role::Step), &[Field::Statement, Field::Operation]);

        let fields = [Field::Instance, Field::Client, Field::Agent, Field::Caller];
        let Finding { field, row, share, of_work } = served
            .contrast(&fields, self.measure)
            .or_else(|| steps.contrast(&[Field::Attribute], self.measure))?;

        let rest =
            format!("{}, but for only {} of the work", self.accounts_for(share), percent(of_work));
        let fact = self.quote(EvidenceKind::Behaviour, field, row.value, &rest);
        let fact = if field == Field::Caller { fact.naming(row.value) } else { fact };
        Some(fact.with_surprise(Evidence::NEW * share))
    }

    /// Says that nothing which is measured in it accounts for its extra time.
    pub fn unexplained(&self, largest: Option<&Largest>, is_called: bool) -> Option<Evidence> {
        let service = self.service;
        let is_measured = self.comparison.usage.contains_key(service);
        if !is_measured || self.comparison.extra_seconds(service) == 0.0 && !is_called {
            return None;
        }

        let share = largest.map(|largest| percent((largest.share * 100.0).ceil() / 100.0));
        let part = share.map_or("it".into(), |share| format!("more than {share} of it"));
        let rest = if is_called { ", so it is lost in the network or in another wait" } else { "" };
        let words = format!(
            "the extra time of {service} is unexplained: no call, thread or resource accounts for {part}{rest}"
        );
        Some(Evidence::new(EvidenceKind::Unexplained, service, words))
    }
}
