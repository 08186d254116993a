//! One request's line. It is built in one allocation, because every request pays for it.

use super::now_us;
use crate::body::ResponseBody;
use crate::catalog::Catalog;
use crate::downstream::ClientConnection;
use crate::fields::Name;
use crate::gate::Setting;
use crate::message::Request;
use crate::route::without_port;
use crate::trace::{Attempt, CLIENT_CLOSED_REQUEST};
use http::header::USER_AGENT;
use http::{HeaderName, Method, StatusCode};
use http_body::Body;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

/// Maximum bytes that are logged of a path, and of any other value.
const PATH_BYTES_MAX: usize = 1_024;
const VALUE_BYTES_MAX: usize = 256;
const USUAL_LINE_BYTES: usize = 448;
const TRACE_ID_BYTES: usize = 32;
static TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// A line that is written when this is dropped, which is when the response ends or the client leaves.
pub(crate) struct AccessEntry {
    catalog: Arc<Catalog>,
    /// The service's name, then the line's start, its end and its middle, as they become known.
    text: Vec<u8>,
    /// Where the first three of these end.
    ends: [usize; 3],
    started: Instant,
    is_head: bool,
    /// The bytes of the response's body so far.
    pub bytes: u64,
    pub refused_by: Option<Setting>,
    grpc_status: Option<u8>,
    /// For a `GET` without a query, its scheme, and where its host and its path are in `text`.
    url: Option<(&'static str, Range<usize>, Range<usize>)>,
    redirects_to_itself: bool,
    trace_id: Option<Box<[u8; TRACE_ID_BYTES]>>,
}

/// Reads the ID in a `traceparent` header: `VERSION-TRACE-PARENT-FLAGS`.
fn trace_id_of(header: &[u8]) -> Option<[u8; TRACE_ID_BYTES]> {
    let id: [u8; TRACE_ID_BYTES] = header.split(|byte| *byte == b'-').nth(1)?.try_into().ok()?;
    let is_hex = id.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    (is_hex && id != [b'0'; TRACE_ID_BYTES]).then_some(id)
}

fn push_number(text: &mut Vec<u8>, label: &str, number: u64) {
    text.extend_from_slice(label.as_bytes());
    text.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
}

/// Percent-encodes whatever could pass for another field or line, or could control a terminal.
fn push_escaped(text: &mut Vec<u8>, value: &[u8], limit: usize, lowest: u8) {
    let value: &[u8] = if value.is_empty() { b"-" } else { &value[..value.len().min(limit)] };
    let is_plain = |byte: u8| (lowest..=b'~').contains(&byte) && byte != b'=';
    if value.iter().copied().all(is_plain) {
        return text.extend_from_slice(value);
    }
    for &byte in value {
        match is_plain(byte) {
            true => text.push(byte),
            false => text.extend(percent_encoding::percent_encode_byte(byte).bytes()),
        }
    }
}

fn push_word(text: &mut Vec<u8>, label: &str, value: &str) {
    text.extend_from_slice(label.as_bytes());
    push_escaped(text, value.as_bytes(), VALUE_BYTES_MAX, b'!');
}

/// Returns a request's host, without any user and password.
fn host_of(request: &Request) -> &str {
    let host = request.authority.as_deref().or_else(|| request.fields.text(Name::Host));
    host.and_then(|host| host.rsplit('@').next()).unwrap_or_default()
}

impl AccessEntry {
    /// Begins the line of a request that is not rewritten yet, for its route's service and revision.
    pub fn begin(
        catalog: &Arc<Catalog>,
        client: &ClientConnection,
        request: &Request,
        service: &str,
        revision: i64,
    ) -> Option<AccessEntry> {
        let fields = &request.fields;
        let id = fields.text(Name::RequestId).unwrap_or_default();
        // The service learns the probes' ID, but not their token.
        let token = || catalog.probe_token(host_of(request));
        if id == catalog.probe_id && fields.text(Name::ProxyAuthorization) == Some(token().as_str())
        {
            return None;
        }
        let origin = client.forwarded_for(fields).map(|address| address.to_string());
        let mut text = Vec::with_capacity(USUAL_LINE_BYTES);
        text.extend_from_slice(service.as_bytes());
        push_number(&mut text, " ", revision.unsigned_abs());
        push_word(&mut text, " client=", origin.as_deref().unwrap_or(&client.name));
        push_word(&mut text, " method=", request.method.as_str());
        text.extend_from_slice(b" host=");
        let host_start = text.len();
        push_word(&mut text, "", host_of(request));
        let host = host_start..text.len();
        // A query may hold a token, and so may a parameter such as `;jsessionid=`.
        let path =
            request.target.as_bytes().split(|byte| matches!(byte, b'?' | b';' | b'#')).next();
        text.extend_from_slice(b" path=");
        let path_start = text.len();
        push_escaped(&mut text, path.unwrap_or_default(), PATH_BYTES_MAX, b'!');
        let start = text.len();
        let is_whole = text[path_start..] == *request.target.as_bytes();
        let url = (is_whole && request.method == Method::GET).then_some((
            client.scheme,
            host,
            path_start..start,
        ));
        push_word(&mut text, " id=", id);
        // Only this field may have spaces.
        text.extend_from_slice(b" agent=");
        let agent = fields.get_by_name(&USER_AGENT).unwrap_or_default();
        push_escaped(&mut text, agent, VALUE_BYTES_MAX, b' ');
        let ends = [service.len(), start, text.len()];
        let is_head = request.method == Method::HEAD;
        let catalog = catalog.clone();
        let started = Instant::now();
        Some(AccessEntry {
            catalog,
            text,
            ends,
            started,
            is_head,
            bytes: 0,
            refused_by: None,
            grpc_status: None,
            url,
            redirects_to_itself: false,
            trace_id: fields.get_by_name(&TRACEPARENT).and_then(trace_id_of).map(Box::new),
        })
    }

    /// Begins the line of a request that the balancer answers before it has found a service.
    pub fn unresolved(
        catalog: &Arc<Catalog>,
        client: &ClientConnection,
        request: &Request,
    ) -> Option<AccessEntry> {
        let rules = catalog.settings.service.is_none().then(|| catalog.rules())?;
        let rule =
            rules.find_raw(without_port(host_of(request)), request.path(), client.audience)?.rule;
        AccessEntry::begin(catalog, client, request, &rule.target.service, rule.logged_revision()?)
    }

    fn set_outcome(&mut self, status: u16, instance: &str) {
        push_number(&mut self.text, " status=", status.into());
        push_word(&mut self.text, " instance=", instance);
    }

    /// Notes whether a redirect leads to the very page that was requested.
    pub fn note_redirect(&mut self, location: &str) {
        let Some((scheme, host, path)) = self.url.clone() else { return };
        let absolute = [scheme.as_bytes(), b"://", &self.text[host]].concat();

        let location = location.as_bytes();
        self.redirects_to_itself =
            location.strip_prefix(&absolute[..]).unwrap_or(location) == &self.text[path];
    }

    pub fn note_grpc_status(&mut self, code: &[u8]) {
        self.grpc_status = str::from_utf8(code).ok().and_then(|code| code.parse().ok());
    }

    /// Records the response. A streamed body keeps the entry, and counts its bytes.
    pub fn answer(mut self, status: StatusCode, attempts: &[Attempt], body: &mut ResponseBody) {
        let instance = attempts.last().and_then(|last| last.instance.split(' ').next());
        self.set_outcome(status.as_u16(), instance.unwrap_or_default());
        if let ResponseBody::Stream(stream) = body {
            stream.access = Some(self);
        } else if !self.is_head {
            self.bytes = body.size_hint().lower();
        }
    }
}

impl Drop for AccessEntry {
    fn drop(&mut self) {
        let [name, start, end] = self.ends;
        if self.text.len() == end {
            self.set_outcome(CLIENT_CLOSED_REQUEST, "");
        }
        let text = &mut self.text;
        let us = self.started.elapsed().as_micros() as u64;
        push_number(text, " bytes=", self.bytes);
        push_number(text, " ms=", us / 1_000);
        push_number(text, ".", us / 100 % 10);
        if let Some(code) = self.grpc_status {
            push_number(text, " grpc_status=", code.into());
        }

        let middle = text.len();
        if let Some(setting) = self.refused_by {
            push_word(text, " refused_by=", setting.name());
        }
        if self.redirects_to_itself {
            text.extend_from_slice(b" redirect=self");
        }
        if let Some(id) = &self.trace_id {
            text.extend_from_slice(b" trace_id=");
            text.extend_from_slice(&id[..]);
        }
        text.push(b'\n');

        let mut digits = itoa::Buffer::new();
        let ended_us = now_us();
        let time = digits.format(ended_us).as_bytes();
        let service = str::from_utf8(&text[..name]).unwrap_or_default();
        self.catalog.access_log.append(
            service,
            &[time, &text[name..start], &text[end..middle], &text[start..end], &text[middle..]],
            ended_us / 1_000,
        );
    }
}
