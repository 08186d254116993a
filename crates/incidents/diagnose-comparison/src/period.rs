//! Turns the events of a period into the work of each service.

use crate::PIECES_MIN;
use crate::work::{Amount, Field, Role, Values, Work, values};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::ops::Range;
use synod_events::{ENDPOINT_FIELD, Event, Kind, label, sample};

/// The present lasts this long, or longer if a service has had too few requests in it, ms.
const PRESENT_MS: u64 = 40_000;
/// The status of a request whose client has left. It was slow, and not wrong.
const ABANDONED: f64 = 499.0;

/// The newest events of one kind, oldest first.
pub struct Reading {
    pub kind: Kind,
    pub events: Vec<Event>,
    /// Whether a limit has cut off older ones.
    pub has_more: bool,
}

/// The work of some services in a period.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Period {
    pub(crate) work: BTreeMap<String, Vec<Work>>,
    /// The application of each service that has events.
    pub(crate) applications: BTreeMap<String, String>,
    /// The service whose spans have answered the calls to each `HOST:PORT`.
    pub(crate) servers: BTreeMap<String, String>,
    /// The newest whole text of each [`Field::Exception`], by service.
    pub(crate) exceptions: BTreeMap<String, BTreeMap<String, String>>,
}

/// Sums up alike pieces of work.
#[derive(Default)]
pub(crate) struct Tally(BTreeMap<(String, Role, Values), Amount>);

impl Tally {
    pub fn add(&mut self, service: &str, role: Role, values: Values, amount: Amount) {
        let sum = self.0.entry((service.to_owned(), role, values)).or_default();
        *sum = *sum + amount;
    }
}

struct Fields(Map<String, Value>);

impl Fields {
    fn of(event: &Event) -> Fields {
        Fields(serde_json::from_str(&event.fields).unwrap_or_default())
    }

    fn text(&self, name: &str) -> &str {
        self.0.get(name).and_then(Value::as_str).unwrap_or_default()
    }

    fn number(&self, name: &str) -> f64 {
        self.0.get(name).and_then(Value::as_f64).unwrap_or(0.0)
    }

    /// Returns the amount of a request or a call. Calm times show which 4xx responses are usual.
    fn exchange(&self, weight: u32) -> Amount {
        let status = self.number("status");
        let has_failed = status >= 400.0 && status != ABANDONED || self.number("grpc_status") > 0.0;
        Amount::new(weight, self.number("ms") / 1e3, has_failed)
    }
}

fn add_request(tally: &mut Tally, event: &Event) {
    let fields = Fields::of(event);
    let page = format!("{} {}", fields.text("method"), fields.text(ENDPOINT_FIELD));
    let amount = fields.exchange(event.weight);

    let values = values([
        (Field::Page, page.trim()),
        (Field::Client, fields.text("client")),
        (Field::Agent, fields.text("agent")),
        (Field::Instance, fields.text("instance").trim_start_matches('-')),
    ]);
    tally.add(event.label(label::SERVICE), Role::Served, values, amount);
}

fn add_call(tally: &mut Tally, event: &Event) {
    let fields = Fields::of(event);
    let amount = fields.exchange(event.weight);
    let caller = event.label(label::SERVICE);
    let callee = fields.text("callee");
    let statement = (Field::Statement, fields.text("statement"));
    tally.add(caller, Role::Call, values([(Field::Peer, callee), statement]), amount);

    let served = values([
        (Field::Caller, caller),
        (Field::Instance, fields.text("callee_instance")),
        (Field::Page, fields.text("path")),
        statement,
    ]);
    tally.add(callee, Role::Served, served, amount);
}

/// Adds the samples, already per second: each instance reports periods of its own length.
fn add_samples(tally: &mut Tally, events: &[Event]) {
    let samples = Vec::from_iter(events.iter().map(|event| (event, Fields::of(event))));

    let mut covered_ms = BTreeMap::<&str, Range<f64>>::new();
    for (event, fields) in &samples {
        let end_ms = event.time_ms() as f64;
        let start_ms = end_ms - fields.number(sample::SPAN_MS);
        let covered = covered_ms.entry(event.label(label::SERVICE)).or_insert(start_ms..end_ms);
        *covered = covered.start.min(start_ms)..covered.end.max(end_ms);
    }

    for (event, fields) in &samples {
        let service = event.label(label::SERVICE);
        let thread = [sample::THREAD, sample::PROCESS].map(|name| fields.text(name));
        let values = values([
            (Field::State, fields.text(sample::STATE)),
            (Field::Target, fields.text(sample::TARGET)),
            (Field::Function, fields.text(sample::FUNCTION)),
            (Field::Thread, thread.into_iter().find(|name| !name.is_empty()).unwrap_or_default()),
        ]);

        let covered = &covered_ms[service];
        let amount = Amount::new(event.weight, fields.number(sample::SECONDS), false);
        tally.add(service, Role::Thread, values, amount.per((covered.end - covered.start) / 1e3));
    }
}

impl Period {
    /// Summarizes a calm time that ends at `end_ms`.
    pub fn calm(readings: &[Reading], end_ms: u64) -> Period {
        // The services may be younger than the time that was read.
        let oldest = readings.iter().filter_map(|reading| reading.events.first());
        let start_ms = oldest.map(Event::time_ms).min().unwrap_or(end_ms);
        Period::new(readings, start_ms..end_ms, BTreeMap::new())
    }

    /// Summarizes the end of the time in which `service` has been harmed. An earlier cause may have
    /// been repaired since.
    pub fn present(
        readings: &[Reading],
        service: &str,
        harm_ms: Range<u64>,
        calm: &Period,
    ) -> Period {
        let events = readings.iter().flat_map(|reading| &reading.events);
        let served = events.filter(|event| {
            event.label(label::SERVICE) == service
                && matches!(Kind::of(&event.labels), Some(Kind::Request | Kind::Span))
        });
        let mut times_ms = Vec::from_iter(served.map(Event::time_ms));
        times_ms.sort_unstable();

        let enough_ms = times_ms.iter().rev().nth(2 * PIECES_MIN as usize).copied().unwrap_or(0);
        let start_ms = enough_ms.min(harm_ms.end.saturating_sub(PRESENT_MS)).max(harm_ms.start);
        Period::new(readings, start_ms..harm_ms.end, calm.servers.clone())
    }

    fn new(
        readings: &[Reading],
        times_ms: Range<u64>,
        servers: BTreeMap<String, String>,
    ) -> Period {
        let mut period = Period { servers, ..Period::default() };

        // Spans come last, because they only stand in for what Synod has not recorded itself.
        let mut readings = Vec::from_iter(readings);
        readings.sort_by_key(|reading| reading.kind == Kind::Span);

        for Reading { kind, events, has_more } in readings {
            let oldest_ms = events.first().filter(|_| *has_more).map_or(0, Event::time_ms);
            let start_ms = times_ms.start.max(oldest_ms);
            let events = &events[events.partition_point(|event| event.time_ms() < start_ms)..];
            for event in events {
                let [service, application] =
                    [label::SERVICE, label::APPLICATION].map(|name| event.label(name).to_owned());
                period.applications.insert(service, application);
            }

            let mut tally = Tally::default();
            let mut seconds = times_ms.end.saturating_sub(start_ms).max(1) as f64 / 1e3;
            match kind {
                Kind::Request => events.iter().for_each(|event| add_request(&mut tally, event)),
                Kind::Call => events.iter().for_each(|event| add_call(&mut tally, event)),
                Kind::Span => crate::spans::add(&mut tally, events, &mut period),
                Kind::Sample => {
                    add_samples(&mut tally, events);
                    seconds = 1.0;
                }
                Kind::Log | Kind::Error | Kind::Gap => {}
            }

            for ((service, role, values), amount) in tally.0 {
                let work = Work { role, values, amount: amount.per(seconds) };
                period.work.entry(service).or_default().push(work);
            }
        }
        period
    }

    pub(crate) fn work(&self, service: &str, role: Role) -> impl Iterator<Item = &Work> {
        self.work.get(service).into_iter().flatten().filter(move |work| work.role == role)
    }
}
