//! Turns spans into work. A span's time and failure belong to its children, as far as they have them.

use crate::period::{Period, Tally};
use crate::work::{Amount, Field, Role, Values, values};
use std::collections::{BTreeMap, BTreeSet};
use synod_call_parser::{Dialect, is_blocking_command, shape};
use synod_events::{Event, Span, label};
use synod_jobs_logs::template_of;

/// A sender can make a span its own ancestor.
const DEPTH_MAX: usize = 32;
/// The attributes that name a peer whose spans are unknown, as the call graph has it.
const PEER_NAMES: [&str; 4] = ["service.peer.name", "peer.service", "db.system.name", "db.system"];
/// The attributes that describe a call's peer, which is a field of its own.
const PEER_PREFIXES: [&str; 6] =
    ["server.", "net.peer.", "network.peer.", "peer.", "service.peer.", "db.system"];
const MESSAGING_OPERATIONS: [&str; 2] = ["messaging.operation.type", "messaging.operation"];
const DEFAULT_APPLICATION: &str = "default";

/// A span with its event.
struct Traced<'a> {
    event: &'a Event,
    span: Span,
}

impl Traced<'_> {
    fn service(&self) -> &str {
        self.event.label(label::SERVICE)
    }

    fn attribute(&self, name: &str) -> Option<&str> {
        self.span.attributes.iter().find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
    }

    fn address(&self) -> Option<String> {
        Some(format!("{}:{}", self.attribute("server.address")?, self.attribute("server.port")?))
    }

    fn named_peer(&self) -> Option<String> {
        let name = PEER_NAMES.into_iter().find_map(|name| self.attribute(name))?;
        let application = self.event.label(label::APPLICATION);
        let is_whole =
            application == DEFAULT_APPLICATION || name.starts_with(&format!("{application}-"));
        Some(if is_whole { name.to_owned() } else { format!("{application}-{name}") })
    }

    /// Returns the shape of its statement, or an empty string.
    fn statement(&self) -> String {
        // Only MySQL's rules take text in double quotes for a value.
        let is_postgres = self.span.attributes.iter().any(|pair| pair.ends_with("=postgresql"));
        let dialect = if is_postgres { Dialect::Postgres } else { Dialect::MySql };

        let text = self.span.statement.as_ref();
        text.map(|text| shape(text.as_bytes(), dialect, false).to_string()).unwrap_or_default()
    }

    /// Returns its duration, unless it awaits a message by design.
    fn seconds(&self) -> f64 {
        let operation = MESSAGING_OPERATIONS.into_iter().find_map(|name| self.attribute(name));
        let is_blocking = self.span.kind == "client" && is_blocking_command(&self.event.line);
        if is_blocking || operation == Some("receive") { 0.0 } else { self.span.ms / 1e3 }
    }

    fn amount(&self) -> Amount {
        Amount::new(self.event.weight, self.seconds(), self.span.has_failed)
    }
}

/// Spans, by their trace's ID and another ID.
type Index<'a, T> = BTreeMap<(&'a str, &'a str), T>;

struct Traces<'a> {
    by_id: Index<'a, &'a Traced<'a>>,
    by_parent: Index<'a, Vec<&'a Traced<'a>>>,
}

impl<'a> Traces<'a> {
    fn new(spans: &'a [Traced<'a>]) -> Traces<'a> {
        let mut traces = Traces { by_id: Index::new(), by_parent: Index::new() };
        for traced in spans {
            let trace = traced.event.trace_id.as_str();
            traces.by_id.insert((trace, &traced.span.id), traced);
            traces.by_parent.entry((trace, &traced.span.parent_id)).or_default().push(traced);
        }
        traces
    }

    fn parent(&self, traced: &'a Traced<'a>) -> Option<&'a Traced<'a>> {
        self.by_id.get(&(&traced.event.trace_id, &traced.span.parent_id)).copied()
    }

    fn children(&self, traced: &'a Traced<'a>) -> &[&'a Traced<'a>] {
        self.by_parent.get(&(&traced.event.trace_id, &traced.span.id)).map_or(&[], Vec::as_slice)
    }

    /// Returns the span and its ancestors within its service.
    fn lineage(&self, traced: &'a Traced<'a>) -> impl Iterator<Item = &'a Traced<'a>> {
        let all = std::iter::successors(Some(traced), |child| self.parent(child));
        all.take(DEPTH_MAX).take_while(move |ancestor| ancestor.service() == traced.service())
    }

    fn attributes(&self, traced: &'a Traced<'a>) -> Values {
        let all = self.lineage(traced).flat_map(|ancestor| &ancestor.span.attributes);
        let all = all.filter(|pair| !PEER_PREFIXES.iter().any(|start| pair.starts_with(start)));
        values(all.map(|pair| (Field::Attribute, pair.as_str())))
    }

    /// Returns the amount of a span without that of its children.
    fn own_amount(&self, traced: &'a Traced<'a>) -> Amount {
        // A consumer runs after its producer has ended.
        let children =
            || self.children(traced).iter().filter(|child| child.span.kind != "consumer");
        let seconds = traced.seconds() - children().map(|child| child.span.ms / 1e3).sum::<f64>();
        let is_first = traced.span.has_failed && !children().any(|child| child.span.has_failed);

        Amount::new(traced.event.weight, seconds.max(0.0), is_first)
    }
}

/// Adds the work of spans. Requests and calls that `period` has from another source are left out.
pub(crate) fn add(tally: &mut Tally, events: &[Event], period: &mut Period) {
    let spans = Vec::from_iter(events.iter().map(|event| Traced { event, span: event.span() }));
    let traces = Traces::new(&spans);

    let [served, calling] = [Role::Served, Role::Call].map(|role| {
        let services = period.work.keys();
        BTreeSet::from_iter(
            services.filter(|name| period.work(name, role).next().is_some()).cloned(),
        )
    });

    for traced in &spans {
        let server = traces.children(traced).iter().find(|child| child.span.kind == "server");
        if let Some((address, server)) = traced.address().zip(server) {
            period.servers.insert(address, server.service().to_owned());
        }
    }

    for traced in &spans {
        let service = traced.service();
        let statement = traced.statement();
        let name = traced.event.line.as_str();

        let text = traces.lineage(traced).find_map(|ancestor| ancestor.span.exception.as_ref());
        let exception = text.map(|text| template_of(text)).unwrap_or_default();
        if let Some(text) = text {
            let texts = period.exceptions.entry(service.to_owned()).or_default();
            texts.insert(exception.clone(), text.clone());
        }

        let mut step = traces.attributes(traced);
        step.extend(values([(Field::Statement, &*statement), (Field::Exception, &exception)]));
        match traced.span.kind.as_str() {
            "client" | "producer" if !calling.contains(service) => {
                let peer = peer(traced, &traces, &period.servers).unwrap_or_default();
                if peer.is_empty() {
                    let operation = if statement.is_empty() { name } else { &statement };
                    step.insert((Field::Operation, operation.to_owned()));
                }

                let call = values([(Field::Peer, &*peer), (Field::Statement, &statement)]);
                tally.add(service, Role::Call, call, traced.amount());
            }
            "client" | "producer" => {}
            kind => {
                step.insert((Field::Operation, name.to_owned()));

                let begins_work = kind != "internal" || traced.span.parent_id.is_empty();
                if begins_work && !served.contains(service) {
                    tally.add(
                        service,
                        Role::Served,
                        served_values(traced, &traces),
                        traced.amount(),
                    );
                }
            }
        }
        tally.add(service, Role::Step, step, traces.own_amount(traced));
    }
}

fn served_values<'a>(traced: &'a Traced<'a>, traces: &Traces<'a>) -> Values {
    let caller =
        traces.parent(traced).map(Traced::service).filter(|name| *name != traced.service());
    values([
        (Field::Page, traced.event.line.as_str()),
        (Field::Instance, traced.event.label(label::INSTANCE)),
        (Field::Caller, caller.unwrap_or_default()),
    ])
}

/// Returns the service that has answered a call, or that answers at its address in calm times.
fn peer<'a>(
    call: &'a Traced<'a>,
    traces: &Traces<'a>,
    servers: &BTreeMap<String, String>,
) -> Option<String> {
    let answer = traces.children(call).iter().find(|child| child.span.kind == "server");
    let usual = || servers.get(&call.address()?).cloned();

    let server = answer.map(|child| child.service().to_owned()).or_else(usual);
    server.or_else(|| call.named_peer()).or_else(|| call.address())
}
