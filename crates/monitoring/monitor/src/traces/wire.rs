//! Reads OTLP traces (`opentelemetry.proto.collector.trace.v1`), in protobuf or JSON.

use super::call_graph::{Span, SpanKind};
use crate::ingest::otlp_json::{Parsed, attributes, id, integer, list, string};
use crate::ingest::otlp_wire::{KeyValue, Resource, Value};
use prost::Message;
use serde_json::Value as Json;
use std::sync::Arc;

/// Maximum bytes kept of a name or an attribute.
const TEXT_MAX: usize = 100;
/// Names of the span kinds and status codes, indexed by their enum values.
const KINDS: [&str; 6] = ["UNSPECIFIED", "INTERNAL", "SERVER", "CLIENT", "PRODUCER", "CONSUMER"];
const STATUS_CODES: [&str; 3] = ["UNSET", "OK", "ERROR"];
const STATUS_ERROR: i32 = 2;

/// `ExportTraceServiceRequest`.
#[derive(Message)]
struct ExportRequest {
    #[prost(message, repeated, tag = "1")]
    resource_spans: Vec<ResourceSpans>,
}

#[derive(Message)]
struct ResourceSpans {
    #[prost(message, optional, tag = "1")]
    resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    scope_spans: Vec<ScopeSpans>,
}

#[derive(Message)]
struct ScopeSpans {
    #[prost(message, repeated, tag = "2")]
    spans: Vec<WireSpan>,
}

#[derive(Message)]
struct WireSpan {
    #[prost(bytes = "vec", tag = "1")]
    trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    span_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(int32, tag = "6")]
    kind: i32,
    #[prost(fixed64, tag = "7")]
    start_ns: u64,
    #[prost(fixed64, tag = "8")]
    end_ns: u64,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<KeyValue>,
    #[prost(message, optional, tag = "15")]
    status: Option<WireStatus>,
}

#[derive(Message)]
struct WireStatus {
    #[prost(int32, tag = "3")]
    code: i32,
}

/// Returns a request's spans. Each is `None` if its IDs are invalid.
pub(super) fn read(body: &[u8], is_json: bool) -> Parsed<Vec<Option<Span>>> {
    let resources = if is_json {
        let json: Json = serde_json::from_slice(body).map_err(|e| format!("JSON: {e}"))?;
        list(&json, "resourceSpans", resource_spans)?
    } else {
        ExportRequest::decode(body).map_err(|e| e.to_string())?.resource_spans
    };
    let mut spans = Vec::new();
    for ResourceSpans { resource, scope_spans } in resources {
        let attributes = resource.map(|resource| resource.attributes).unwrap_or_default();
        let service: Arc<str> =
            text(&attributes, &["service.name"]).unwrap_or("unknown_service").into();
        let instance: Arc<str> =
            text(&attributes, &["service.instance.id", "host.name"]).unwrap_or_default().into();
        let raw_spans = scope_spans.iter().flat_map(|scope| &scope.spans);
        spans.extend(raw_spans.map(|span| convert(span, &service, &instance)));
    }
    Ok(spans)
}

fn convert(span: &WireSpan, service: &Arc<str>, instance: &Arc<str>) -> Option<Span> {
    let span_id = |bytes: &[u8]| <[u8; 8]>::try_from(bytes).ok().map(u64::from_be_bytes);
    let attributes = span.attributes.as_slice();
    let http_status =
        ["http.response.status_code", "http.status_code"].iter().find_map(|name| match attribute(
            attributes, name,
        )? {
            Value::Int(status) => u16::try_from(*status).ok(),
            Value::Text(status) => status.parse::<u16>().ok(),
            _ => None,
        });
    let has_failed = span.status.as_ref().is_some_and(|status| status.code == STATUS_ERROR);
    let database = text(attributes, &["db.system.name", "db.system"]);
    let peer = text(attributes, &["service.peer.name", "peer.service"]).or(database);
    Some(Span {
        trace: u128::from_be_bytes(span.trace_id.as_slice().try_into().ok()?),
        id: span_id(&span.span_id).filter(|id| *id != 0)?,
        parent: span_id(&span.parent_span_id).unwrap_or(0),
        kind: match span.kind {
            2 => SpanKind::Server,
            3 => SpanKind::Client,
            5 => SpanKind::Consumer,
            4 => SpanKind::Producer,
            _ => SpanKind::Internal,
        },
        service: service.clone(),
        instance: instance.clone(),
        name: truncate_text(&span.name).into(),
        route: text(attributes, &["http.route"]).unwrap_or_default().into(),
        peer: peer.unwrap_or_default().into(),
        status: match http_status {
            Some(status) if status >= 400 || !has_failed => status,
            _ if has_failed => 500,
            _ => 200,
        },
        start_us: span.start_ns / 1_000,
        duration_us: span.end_ns.saturating_sub(span.start_ns) / 1_000,
    })
}

fn truncate_text(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_MAX)]
}

fn attribute<'a>(attributes: &'a [KeyValue], name: &str) -> Option<&'a Value> {
    attributes.iter().find(|pair| pair.key == name)?.value.as_ref()?.value.as_ref()
}

/// Returns the first of these attributes that is a non-empty string.
fn text<'a>(attributes: &'a [KeyValue], names: &[&str]) -> Option<&'a str> {
    names.iter().find_map(|name| match attribute(attributes, name)? {
        Value::Text(text) if !text.is_empty() => Some(truncate_text(text)),
        _ => None,
    })
}

fn resource_spans(json: &Json) -> Parsed<ResourceSpans> {
    let scope = |json: &Json| -> Parsed<ScopeSpans> {
        Ok(ScopeSpans { spans: list(json, "spans", json_span)? })
    };
    Ok(ResourceSpans {
        resource: Some(Resource { attributes: attributes(&json["resource"])? }),
        scope_spans: list(json, "scopeSpans", scope)?,
    })
}

fn json_span(json: &Json) -> Parsed<WireSpan> {
    Ok(WireSpan {
        trace_id: id(json, "traceId")?,
        span_id: id(json, "spanId")?,
        parent_span_id: id(json, "parentSpanId")?,
        name: string(json, "name")?,
        kind: enumeration(json, "kind", &KINDS)?,
        start_ns: integer(json, "startTimeUnixNano")?.unwrap_or(0),
        end_ns: integer(json, "endTimeUnixNano")?.unwrap_or(0),
        attributes: attributes(json)?,
        status: Some(WireStatus { code: enumeration(&json["status"], "code", &STATUS_CODES)? }),
    })
}

/// Reads an enumeration, which is a number or a name that ends with one of `suffixes`.
fn enumeration(object: &Json, name: &str, suffixes: &[&str]) -> Parsed<i32> {
    let text = object[name].as_str().unwrap_or_default();
    match suffixes.iter().position(|suffix| text.ends_with(*suffix)) {
        Some(number) => Ok(number as i32),
        None => Ok(integer(object, name)?.unwrap_or(0)),
    }
}
