//! Answers that the proxy gives itself. Each says who was asked, what was wrong and, where
//! there is something, what to do; `Proxy-Status` (RFC 9209) says so to programs.

use crate::fields::Name;
use crate::headers::GRPC_UNAVAILABLE;
use crate::http1::Unreadable;
use crate::message::Response;
use bytes::Bytes;
use http::StatusCode;
use std::fmt::Write;
use std::time::Duration;

/// Why a request has no answer from an instance.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Refused {
    pub status: StatusCode,
    /// The kind of error, as `Proxy-Status` has it.
    kind: &'static str,
    words: String,
    /// Nothing more is read from this client's connection.
    close: bool,
    /// Where the client has to ask instead.
    place: Option<String>,
}

/// Why an instance gave no answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Failure {
    pub kind: FailureKind,
    pub why: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FailureKind {
    /// Nobody accepted a connection.
    NotConnected,
    /// The connection broke, or what came was no HTTP.
    Broken,
    /// It did not begin to answer in time.
    Late,
}

impl Refused {
    fn new(status: StatusCode, kind: &'static str, words: String) -> Refused {
        Refused { status, kind, words, close: false, place: None }
    }

    /// Two servers could read the request in two ways, or none at all.
    pub fn malformed(what: &str) -> Refused {
        let words = format!("the request is malformed: {what}");
        let refused = Refused::new(StatusCode::BAD_REQUEST, "http_request_error", words);
        Refused { close: true, ..refused }
    }

    /// Its head cannot be read.
    pub fn unreadable(why: Unreadable) -> Refused {
        let refused = Refused::malformed(&why.to_string());
        match why {
            Unreadable::TooLong => {
                Refused { status: StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, ..refused }
            }
            _ => refused,
        }
    }

    /// It may be forwarded no more. A TRACE is not sent back: pages could read cookies by that.
    pub fn last_stop(is_trace: bool) -> Refused {
        let words = "Max-Forwards is 0, so no instance is asked".into();
        match is_trace {
            true => Refused::new(StatusCode::NOT_IMPLEMENTED, "http_request_denied", words),
            false => Refused::new(StatusCode::OK, "", words),
        }
    }

    /// The client asks again, there.
    pub fn elsewhere(place: String) -> Refused {
        let words = format!("the service's pages begin at {place}");
        let refused = Refused::new(StatusCode::TEMPORARY_REDIRECT, "", words);
        Refused { place: Some(place), ..refused }
    }

    pub fn no_tunnel() -> Refused {
        let words = "CONNECT is not served: ask for a service with any other method".into();
        let refused = Refused::new(StatusCode::METHOD_NOT_ALLOWED, "http_request_denied", words);
        Refused { close: true, ..refused }
    }

    /// The request names no service that is there.
    pub fn no_service(named: Option<&str>, known: &[String]) -> Refused {
        const SHOWN: usize = 10;
        let mut words = match named {
            Some(name) => format!("no service {name:?} is registered"),
            None => "the request names no service".into(),
        };
        match known {
            [] => words.push_str("; none is: `synod service register` does it"),
            known => {
                let shown: Vec<_> = known.iter().take(SHOWN).map(String::as_str).collect();
                let _ = write!(words, "; there are: {}", shown.join(", "));
                if known.len() > SHOWN {
                    let _ = write!(words, " and {} more", known.len() - SHOWN);
                }
                words.push_str(". Name one by the host or by the beginning of the path, /NAME/");
            }
        }
        Refused::new(StatusCode::SERVICE_UNAVAILABLE, "destination_unavailable", words)
    }

    /// No route matches a request to a public listener.
    pub fn no_route() -> Refused {
        let words = "no route matches, and a public listener serves routes only".into();
        Refused::new(StatusCode::NOT_FOUND, "destination_not_found", words)
    }

    /// The same refusal for untrusted clients: its text says no more than its status.
    pub fn redacted(self) -> Refused {
        Refused { words: self.status.canonical_reason().unwrap_or("Error").into(), ..self }
    }

    /// A route leads to a service that is not there.
    pub fn no_service_behind(route: &str, service: &str) -> Refused {
        let words = format!(
            "the route {route} leads to service {service:?}, which is not registered; `synod route list` \
             has all routes"
        );
        Refused::new(StatusCode::SERVICE_UNAVAILABLE, "destination_unavailable", words)
    }

    /// The table of services was not read yet.
    pub fn no_table(why: &str) -> Refused {
        let words = format!("the services are not known yet: {why}");
        Refused::new(StatusCode::SERVICE_UNAVAILABLE, "destination_unavailable", words)
    }

    /// An instance sends what it gets back to this proxy.
    pub fn looped(service: &str, times: usize) -> Refused {
        let words = format!(
            "the request has come here {times} times: is an instance of service {service:?} registered \
             with this proxy's own address?"
        );
        Refused::new(StatusCode::LOOP_DETECTED, "proxy_loop_detected", words)
    }

    /// None of a service's instances gets requests. `each` says why not.
    pub fn none_up(service: &str, each: &[String], waited: Duration) -> Refused {
        let words = format!(
            "no instance of service {service:?} gets requests, and none did within {waited:?}: {}",
            each.join("; ")
        );
        Refused::new(StatusCode::SERVICE_UNAVAILABLE, "destination_unavailable", words)
    }

    pub fn full(service: &str, limit: u32) -> Refused {
        let words = format!(
            "service {service:?} has {limit} open requests, which is the limit (--open-max)"
        );
        Refused::new(StatusCode::SERVICE_UNAVAILABLE, "connection_limit_reached", words)
    }

    /// What was tried failed, the last time so.
    pub fn failed(service: &str, times: usize, failure: &Failure) -> Refused {
        let (status, kind) = match failure.kind {
            FailureKind::NotConnected => (StatusCode::BAD_GATEWAY, "destination_unavailable"),
            FailureKind::Broken => (StatusCode::BAD_GATEWAY, "connection_terminated"),
            FailureKind::Late => (StatusCode::GATEWAY_TIMEOUT, "http_response_timeout"),
        };
        let why = &failure.why;
        let words = match times {
            0 | 1 => format!("service {service:?}: {why}"),
            times => format!("service {service:?}: {times} attempts failed, the last one: {why}"),
        };
        Refused::new(status, kind, words)
    }

    pub fn words(&self) -> &str {
        &self.words
    }

    /// As a call of gRPC has it: there is no status but its own.
    pub fn for_grpc(&self) -> (Response, Bytes) {
        let plain = |b: u8| (b' '..=b'~').contains(&b) && b != b'%';
        let words = self.words.bytes().fold(String::from("synod proxy: "), |mut text, b| {
            if plain(b) {
                text.push(char::from(b));
            } else {
                let _ = write!(text, "%{b:02X}");
            }
            text
        });
        let mut response = Response::new(StatusCode::OK);
        response.fields.add(Name::ContentType, "application/grpc");
        response.fields.add(Name::GrpcStatus, GRPC_UNAVAILABLE);
        response.fields.add(Name::GrpcMessage, words);
        (response, Bytes::new())
    }

    pub fn for_http(&self) -> (Response, Bytes) {
        let mut response = Response::new(self.status);
        let fields = &mut response.fields;
        fields.add(Name::ContentType, "text/plain; charset=utf-8");
        if let Some(place) = &self.place {
            fields.add(Name::Location, place);
        }
        if !self.kind.is_empty() {
            fields.add(Name::ProxyStatus, format!("synod; error={}", self.kind));
        }
        if self.close {
            fields.add(Name::Connection, "close");
        }
        (response, format!("synod proxy: {}\n", self.words).into())
    }
}
