//! Turns log records and spans into events.

use crate::fields::{self, Annotation, Fields, attribute, number, shortened, text};
use crate::sampling::{rate_in, weight};
use crate::sender::Sender;
use crate::wire::{self, KINDS, LEVELS, LogRecord, ResourceRecords, STATUS_CODES, Span};
use http::StatusCode;
use std::collections::BTreeMap;
use synod_base::hex;
use synod_call_parser::is_blocking_command;
use synod_events::{Block, Kind, Labels, Row, label};
use synod_monitor::SpanKind;
use synod_monitor::otlp::{BodyError, PartialSuccess, Value, attribute_json, attribute_text};

/// How far a record's time may be ahead of this node's clock.
const AHEAD_NS_MAX: i64 = 600_000_000_000;
const LINE_BYTES_MAX: usize = 256 << 10;
const SPAN_NAME_BYTES_MAX: usize = 1_024;
const ROUTE_BYTES_MAX: usize = 100;
/// The links of a span. Its annotations are bounded by their size.
const LINKS_MAX: usize = 128;
const ANNOTATIONS_BYTES_MAX: usize = 2 * fields::VALUE_BYTES_MAX;
/// The streams of one export, and the size of its events. Each repeats its resource's attributes.
const STREAMS_MAX: usize = 1_000;
const EVENTS_BYTES_MAX: usize = 64 << 20;

/// The attributes that hold an HTTP status.
pub(crate) const HTTP_STATUS: [&str; 2] = ["http.response.status_code", "http.status_code"];

/// An export, as it is stored and counted.
#[derive(Default)]
pub(crate) struct Converted {
    pub blocks: Vec<Block>,
    pub outlines: Vec<synod_monitor::Span>,
    pub rejected: Option<PartialSuccess>,
}

/// What the records of one resource and scope share.
pub(crate) struct Origin<'a> {
    sender: &'a Sender,
    labels: &'a Labels,
    fields: [&'a Fields; 2],
    rate: Option<f64>,
    now_ns: i64,
}

/// A record that was accepted.
pub(crate) struct Draft {
    time_ns: i64,
    line: String,
    fields: Fields,
    trace_id: String,
    weight: u32,
    outline: Option<synod_monitor::Span>,
}

pub(crate) trait Convertible: wire::Record {
    const KIND: Kind;
    /// The fields that Synod writes.
    const OWN_FIELDS: &[&str];

    /// Returns its event, or the reason why it is rejected.
    fn draft(self, origin: &Origin<'_>) -> Result<Draft, &'static str>;
}

/// Converts an export. `reserve` is called with the size of each event.
pub(crate) fn convert<R: Convertible>(
    resources: Vec<ResourceRecords<R>>,
    sender: &Sender,
    now_ns: i64,
    mut reserve: impl FnMut(usize) -> Result<(), BodyError>,
) -> Result<Converted, BodyError> {
    let mut converted = Converted::default();
    let mut blocks = BTreeMap::<Labels, Block>::new();
    let mut bytes = 0;

    for ResourceRecords { resource, scopes } in resources {
        let labels = sender.labels(R::KIND, &resource.attributes);
        let labels = labels.map_err(|error| (crate::status_of(&error), error.to_string()))?;
        if blocks.len() >= STREAMS_MAX && !blocks.contains_key(&labels) {
            return Err(too_large(&format!("{STREAMS_MAX} instances")));
        }
        let block =
            blocks.entry(labels.clone()).or_insert_with(|| Block::new(R::KIND, labels.clone()));

        let mut resource_fields = Fields::new(R::OWN_FIELDS);
        resource_fields.add_attributes(&resource.attributes);
        let rate = rate_in(&resource.attributes);

        for part in scopes {
            let mut scope_fields = Fields::new(R::OWN_FIELDS);
            scope_fields.add_text("otel.scope.name", &part.scope.name);
            scope_fields.add_text("otel.scope.version", &part.scope.version);
            scope_fields.add_attributes(&part.scope.attributes);

            let fields = [&scope_fields, &resource_fields];
            let origin = Origin { sender, labels: &labels, fields, rate, now_ns };
            for record in part.records {
                let added = match record.draft(&origin) {
                    Ok(draft) => converted.add(block, draft, &origin),
                    Err(reason) => converted.reject(reason),
                };

                bytes += added;
                if bytes > EVENTS_BYTES_MAX {
                    return Err(too_large(&format!("{EVENTS_BYTES_MAX} bytes of events")));
                }
                reserve(added)?;
            }
        }
    }

    converted.blocks.extend(blocks.into_values().filter(|block| !block.is_empty()));
    Ok(converted)
}

fn too_large(limit: &str) -> BodyError {
    let reason = format!("the export has more than {limit}: send smaller batches");
    (StatusCode::PAYLOAD_TOO_LARGE, reason)
}

impl Converted {
    /// Returns the bytes that it has added.
    fn add(&mut self, block: &mut Block, draft: Draft, origin: &Origin<'_>) -> usize {
        let Draft { time_ns, line, fields, trace_id, weight, outline } = draft;
        let fields = fields.finish(&origin.fields);
        let line = shortened(&line, LINE_BYTES_MAX);

        let row = Row { time_ns, weight, fields: &fields, trace_id: &trace_id, ..Row::default() };
        block.push_written(row, line.as_bytes());
        self.outlines.extend(outline);

        size_of::<Row<'_>>() + line.len() + fields.len()
    }

    /// Returns the bytes that it has added, which are none.
    fn reject(&mut self, reason: &str) -> usize {
        let first = || PartialSuccess { rejected_data_points: 0, error_message: reason.into() };
        self.rejected.get_or_insert_with(first).rejected_data_points += 1;
        0
    }
}

impl Origin<'_> {
    /// Checks a record's time. A record without one gets the time of its arrival.
    fn time(&self, time_ns: i64) -> Result<i64, &'static str> {
        match time_ns {
            0 => Ok(self.now_ns),
            ..0 => Err("a record's time is before 1970"),
            _ if time_ns - self.now_ns > AHEAD_NS_MAX => {
                Err("a record's time is more than 10 minutes ahead: check the sender's clock")
            }
            _ => Ok(time_ns),
        }
    }

    fn label(&self, name: &str) -> &str {
        self.labels.get(name).map_or("", String::as_str)
    }
}

/// Returns an ID if it has the right length, and is not zero.
fn valid_id<const N: usize>(bytes: &[u8]) -> Option<[u8; N]> {
    <[u8; N]>::try_from(bytes).ok().filter(|id| *id != [0; N])
}

fn id_text<const N: usize>(bytes: &[u8]) -> String {
    valid_id::<N>(bytes).map(|id| hex(&id)).unwrap_or_default()
}

fn name_of(names: &[&'static str], number: i32) -> &'static str {
    usize::try_from(number).ok().and_then(|index| names.get(index)).unwrap_or(&names[0])
}

impl Convertible for LogRecord {
    const KIND: Kind = Kind::Log;
    const OWN_FIELDS: &[&str] = &[fields::DROPPED];

    fn draft(self, origin: &Origin<'_>) -> Result<Draft, &'static str> {
        let time_ns =
            origin.time(if self.time_ns == 0 { self.observed_ns } else { self.time_ns })?;

        let index = usize::try_from(self.severity.saturating_sub(1)).ok();
        let level = index.and_then(|index| LEVELS.get(index / wire::SEVERITIES_PER_LEVEL));
        let level =
            level.map_or_else(|| self.severity_text.to_lowercase(), |level| level.to_string());

        let mut fields = Fields::new(Self::OWN_FIELDS);
        fields.add_text(fields::LEVEL, &level);
        fields.add_text(fields::SPAN_ID, &id_text::<8>(&self.span_id));
        fields.add_text("event.name", &self.event_name);
        fields.add_attributes(&self.attributes);

        let line = match self.body.value {
            Some(Value::Text(text)) => text,
            Some(Value::Bytes(bytes)) => String::from_utf8_lossy(&bytes).into_owned(),
            Some(_) => attribute_text(&self.body),
            None => self.event_name,
        };

        let rate = rate_in(&self.attributes).or(origin.rate);
        let weight = weight("", rate, &time_ns.to_be_bytes());
        Ok(Draft {
            time_ns,
            line,
            fields,
            trace_id: id_text::<16>(&self.trace_id),
            weight,
            outline: None,
        })
    }
}

impl Convertible for Span {
    const KIND: Kind = Kind::Span;
    const OWN_FIELDS: &[&str] = &fields::OWN;

    fn draft(self, origin: &Origin<'_>) -> Result<Draft, &'static str> {
        let ids = valid_id::<16>(&self.trace_id).zip(valid_id::<8>(&self.span_id));
        let (trace, id) = ids.ok_or("a span has an invalid trace ID or span ID")?;

        let time_ns = origin.time(self.start_ns)?;
        let has_times = self.start_ns > 0 && self.end_ns > self.start_ns;
        let duration_us = if has_times { (self.end_ns - self.start_ns) as u64 / 1_000 } else { 0 };

        let weight = weight(&self.trace_state, rate_in(&self.attributes).or(origin.rate), &trace);
        let peer_names = ["service.peer.name", "peer.service", "db.system.name", "db.system"];
        let peer = text(&self.attributes, &peer_names)
            .and_then(|name| origin.sender.peer(origin.label(label::APPLICATION), name));
        let route = text(&self.attributes, &["http.route"]).unwrap_or_default();
        let queue =
            text(&self.attributes, &["messaging.destination.name", "messaging.destination"])
                .filter(|_| self.kind_name() == "producer" && !self.has_failed());
        let http_status = number(&self.attributes, &HTTP_STATUS).map(|status| status as u16);

        let outline = synod_monitor::Span {
            trace: u128::from_be_bytes(trace),
            id: u64::from_be_bytes(id),
            parent: valid_id(&self.parent_span_id).map_or(0, u64::from_be_bytes),
            kind: match self.kind_name() {
                "server" => SpanKind::Server,
                "client" => SpanKind::Client,
                "producer" => SpanKind::Producer,
                "consumer" => SpanKind::Consumer,
                _ => SpanKind::Internal,
            },
            service: origin.label(label::SERVICE).into(),
            instance: origin.label(label::INSTANCE).into(),
            route: shortened(route, ROUTE_BYTES_MAX).into(),
            peer: peer.unwrap_or_default().into(),
            queue: shortened(queue.unwrap_or_default(), ROUTE_BYTES_MAX).into(),
            status: request_status(http_status, self.has_failed()),
            duration_us: if self.waits_by_design() { 0 } else { duration_us },
            weight,
        };

        let line = shortened(&self.name, SPAN_NAME_BYTES_MAX).to_owned();
        let fields = self.fields(&line, duration_us);
        Ok(Draft { time_ns, line, fields, trace_id: hex(&trace), weight, outline: Some(outline) })
    }
}

/// Returns a span's HTTP status, or 200 or 500 in other protocols.
pub(crate) fn request_status(http_status: Option<u16>, has_failed: bool) -> u16 {
    match http_status {
        Some(status) if status >= 400 || !has_failed => status,
        _ if has_failed => 500,
        _ => 200,
    }
}

impl Span {
    fn kind_name(&self) -> &'static str {
        name_of(&KINDS, self.kind)
    }

    fn has_failed(&self) -> bool {
        name_of(&STATUS_CODES, self.status.code) == "error"
    }

    /// Returns whether it awaits a message, so that its duration says nothing about its peer.
    fn waits_by_design(&self) -> bool {
        let operation =
            text(&self.attributes, &["messaging.operation.type", "messaging.operation"]);
        let is_client = self.kind_name() == "client";
        operation == Some("receive") || is_client && is_blocking_command(&self.name)
    }

    fn fields(&self, name: &str, duration_us: u64) -> Fields {
        let mut fields = Fields::new(Self::OWN_FIELDS);
        fields.add_text(fields::SPAN_ID, &hex(&self.span_id));
        fields.add_text(fields::PARENT_SPAN_ID, &id_text::<8>(&self.parent_span_id));
        fields.add_text(fields::SPAN_NAME, name);
        fields.add_text(fields::SPAN_KIND, self.kind_name());
        fields.add(fields::MS, (duration_us as f64 / 1e3).into());
        fields.add_text(fields::STATUS, name_of(&STATUS_CODES, self.status.code));
        fields.add_text(fields::STATUS_MESSAGE, &self.status.message);
        fields.add_text(fields::LEVEL, if self.has_failed() { "error" } else { "info" });

        fields.add_attributes(&self.attributes);

        // The last exception is the one that ended the span.
        let is_exception = |event: &&wire::SpanEvent| {
            event.name == "exception" || attribute(&event.attributes, "exception.type").is_some()
        };
        if let Some(exception) = self.events.iter().rfind(is_exception) {
            fields.add_attributes(&exception.attributes);
        }

        let link = |link: &wire::Link| {
            let (trace, span) = valid_id::<16>(&link.trace_id).zip(valid_id::<8>(&link.span_id))?;
            Some(format!("{}/{}", hex(&trace), hex(&span)))
        };
        let links = Vec::from_iter(self.links.iter().filter_map(link).take(LINKS_MAX));
        fields.add_text(fields::SPAN_LINKS, &links.join(" "));

        self.add_annotations(&mut fields);
        fields
    }

    fn add_annotations(&self, fields: &mut Fields) {
        let mut kept = Vec::new();
        let mut bytes = 0;

        for event in &self.events {
            let pairs = event
                .attributes
                .iter()
                .filter_map(|pair| Some((pair.key.clone(), attribute_json(pair.value.as_ref()?))));
            let name = event.name.clone();
            let annotation =
                Annotation { time_us: event.time_ns / 1_000, name, fields: pairs.collect() };
            let json = serde_json::to_string(&annotation).expect("it has only string keys");

            if bytes + json.len() > ANNOTATIONS_BYTES_MAX {
                fields.count_dropped();
                continue;
            }
            bytes += json.len();
            kept.push(json);
        }

        if !kept.is_empty() {
            fields.add(fields::SPAN_EVENTS, format!("[{}]", kept.join(",")).into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value as Json, json};

    const NOW_NS: i64 = 1_800_000_000_000_000_000;

    fn pair(key: &str, text: &str) -> Json {
        json!({"key": key, "value": {"stringValue": text}})
    }

    fn try_convert<R: Convertible>(resource: Json, records: Json) -> Result<Converted, BodyError> {
        let [resources, scopes, list] = R::LISTS;
        let export =
            json!({resources: [{"resource": {"attributes": resource}, scopes: [{list: records}]}]});
        let decoded = wire::decode::<R>(export.to_string().as_bytes(), true).unwrap();

        let labels = synod_event_service::container_labels(
            "application=shop&service=shop-web&instance=0&node=n1",
        );
        convert(decoded, &Sender::Container(labels.unwrap()), NOW_NS, |_| Ok(()))
    }

    fn fields_of(converted: &Converted) -> Json {
        serde_json::from_str(converted.blocks[0].row(0).fields).unwrap()
    }

    #[test]
    fn span_keeps_its_attributes_and_its_container() {
        let span = json!({
            "traceId": "AB".repeat(16), "spanId": "cd".repeat(8), "name": "SELECT", "kind": "SPAN_KIND_CLIENT",
            "startTimeUnixNano": NOW_NS, "endTimeUnixNano": (NOW_NS + 1_500_000).to_string(),
            "traceState": "ot=th:e666", "status": {"code": 2},
            "attributes": [pair("db.query.text", "SELECT \"余额\""), pair("status", "paid"), pair("db.system", "mysql")],
            "events": [{"name": "exception", "attributes": [pair("exception.type", "Timeout")]}],
        });
        let resource = json!([pair("service.namespace", "bank"), pair("db.system", "none")]);
        let converted = try_convert::<Span>(resource, json!([span])).unwrap();

        let block = &converted.blocks[0];
        assert_eq!(block.labels[label::APPLICATION], "shop");
        assert_eq!((block.row(0).line, block.row(0).weight), ("SELECT", 10));
        assert_eq!(block.row(0).trace_id, "ab".repeat(16));
        assert_eq!((&*converted.outlines[0].peer, converted.outlines[0].status), ("", 500));

        let fields = fields_of(&converted);
        assert_eq!(fields["ms"], 1.5);
        for (name, value) in [
            ("status", "error"),
            ("attribute.status", "paid"),
            ("span_kind", "client"),
            ("db.query.text", "SELECT \"余额\""),
            ("db.system", "mysql"),
            ("exception.type", "Timeout"),
            ("service.namespace", "bank"),
        ] {
            assert_eq!(fields[name], value, "{name}");
        }
    }

    #[test]
    fn waiting_for_a_message_is_stored_but_not_counted() {
        let span = |name: &str, attribute: Json| {
            json!({
                "traceId": "ab".repeat(16), "spanId": "cd".repeat(8), "name": name, "kind": 3,
                "startTimeUnixNano": NOW_NS, "endTimeUnixNano": NOW_NS + 2_000_000, "attributes": [attribute],
            })
        };
        let spans = json!([
            span("brpop", pair("db.system", "redis")),
            span("poll orders", pair("messaging.operation.type", "receive")),
            span("GET", pair("db.system", "redis")),
        ]);
        let converted = try_convert::<Span>(json!([]), spans).unwrap();

        let durations = converted.outlines.iter().map(|outline| outline.duration_us);
        assert_eq!(Vec::from_iter(durations), [0, 0, 2_000]);
        assert_eq!(fields_of(&converted)["ms"], 2.0);
    }

    #[test]
    fn impossible_times_reject_only_their_records() {
        let times = [json!(0), json!(NOW_NS + AHEAD_NS_MAX + 1), json!("-1"), json!(u64::MAX)];
        let record =
            |time| json!({"timeUnixNano": time, "severityNumber": "SEVERITY_NUMBER_WARN2"});
        let converted = try_convert::<LogRecord>(json!([]), times.map(record).into()).unwrap();

        assert_eq!(Vec::from_iter(converted.blocks[0].rows().map(|row| row.time_ns)), [NOW_NS]);
        assert_eq!(fields_of(&converted)["detected_level"], "warn");
        assert_eq!(converted.rejected.unwrap().rejected_data_points, 3);
    }

    #[test]
    fn fields_and_exports_are_bounded() {
        let long = "余".repeat(20_000);
        let mut attributes = vec![pair("long", &long)];
        attributes.extend((0..300).map(|n| pair(&format!("a{n}"), "x")));
        let converted = try_convert::<LogRecord>(json!([]), json!([{"attributes": attributes}]));

        let fields = fields_of(&converted.unwrap());
        assert!(fields["long"].as_str().unwrap().ends_with("余…"));
        assert_eq!(fields["dropped_fields"], 45);

        let repeated =
            try_convert::<LogRecord>(json!([pair("long", &long)]), vec![json!({}); 3_000].into());
        assert_eq!(repeated.err().unwrap().0, StatusCode::PAYLOAD_TOO_LARGE);
    }
}
