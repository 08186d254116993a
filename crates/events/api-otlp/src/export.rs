//! Takes exports over gRPC, HTTP/protobuf and HTTP/JSON.

use crate::convert::{Converted, Convertible, convert};
use crate::sender::{Credential, Sender};
use crate::wire::{self, LogRecord, Span};
use crate::{Otlp, now_ns, status_of};
use bytes::Bytes;
use http::{Method, Response, StatusCode, Uri, Version};
use synod_diagnose_collector::viewer::allows;
use synod_event_service::{Right, container_labels};
use synod_events::{Error, Labels, label};
use synod_http::{Body, Caller, Principal, Request, RequiredAccess, is_grpc, read_body, respond};
use synod_kv_coordination::AuthAction;
use synod_kv_runtime::memory::Reservation;
use synod_monitor::otlp::{self, BodyError, Outcome, SeriesOwner};

const REQUEST_BYTES_MAX: usize = 40 << 20;
/// An event is held in its block, in the masked copy, and in the journal's record.
const EVENT_COPIES: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Signal {
    Logs,
    Traces,
    Metrics,
}

impl Signal {
    pub fn http_path(self) -> &'static str {
        match self {
            Signal::Logs => "/v1/logs",
            Signal::Traces => "/v1/traces",
            Signal::Metrics => "/v1/metrics",
        }
    }

    pub fn grpc_path(self) -> &'static str {
        match self {
            Signal::Logs => "/opentelemetry.proto.collector.logs.v1.LogsService/Export",
            Signal::Traces => "/opentelemetry.proto.collector.trace.v1.TraceService/Export",
            Signal::Metrics => "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export",
        }
    }
}

/// Who has sent an export, as far as its head tells.
enum Source {
    Container(Labels),
    Caller(Principal),
}

fn failure(error: Error) -> BodyError {
    (status_of(&error), error.to_string())
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BodyError> + Send + 'static,
) -> Result<T, BodyError> {
    let done = synod_task::spawn_blocking(work).await;
    done.unwrap_or_else(|e| Err((StatusCode::INTERNAL_SERVER_ERROR, e.to_string())))
}

impl Otlp {
    pub(crate) async fn export(
        self,
        signal: Signal,
        request: Request,
        caller: Caller,
    ) -> Response<Body> {
        self.serve(signal, request, Source::Caller(caller.identity)).await
    }

    pub(crate) async fn export_from_container(
        self,
        signal: Signal,
        request: Request,
    ) -> Response<Body> {
        match container_labels(request.uri().query().unwrap_or_default()) {
            Ok(labels) => self.serve(signal, request, Source::Container(labels)).await,
            Err(error) => respond(status_of(&error), "text/plain", format!("{error}\n")),
        }
    }

    async fn serve(&self, signal: Signal, request: Request, source: Source) -> Response<Body> {
        if request.method() != Method::POST {
            let mut response = respond(StatusCode::METHOD_NOT_ALLOWED, "text/plain", "use POST\n");
            response.headers_mut().insert("allow", http::HeaderValue::from_static("POST"));
            return response;
        }

        let (head, body) = request.into_parts();
        let request = match read_body(body, REQUEST_BYTES_MAX).await {
            Ok(body) => http::Request::from_parts(head, body),
            Err(reason) => return reason.into(),
        };
        if !is_grpc(request.headers()) {
            return self.answer(signal, request, source).await.map(Body::from);
        }

        let response = match otlp::from_grpc(&request) {
            Ok(request) => self.answer(signal, request, source).await,
            Err(error) => otlp::respond(false, "", Err(error)),
        };
        let (data, trailers) = otlp::to_grpc(&response);

        // A machine passes on a container's call over HTTP/1, and turns these headers into trailers.
        if request.version() != Version::HTTP_2 {
            let mut response = respond(StatusCode::OK, "application/grpc", Body::Full(data, None));
            response.headers_mut().extend(trailers);
            return response;
        }
        respond(StatusCode::OK, "application/grpc", Body::Full(data, Some(trailers)))
    }

    async fn answer(
        &self,
        signal: Signal,
        request: http::Request<Bytes>,
        source: Source,
    ) -> Response<Bytes> {
        let is_json = otlp::is_json(request.headers());

        let (rejected_field, outcome) = match signal {
            Signal::Logs => ("rejectedLogRecords", self.store::<LogRecord>(request, source).await),
            Signal::Traces => ("rejectedSpans", self.store::<Span>(request, source).await),
            Signal::Metrics => return self.store_metrics(request, source).await,
        };
        otlp::respond(is_json, rejected_field, outcome)
    }

    async fn store_metrics(
        &self,
        mut request: http::Request<Bytes>,
        source: Source,
    ) -> Response<Bytes> {
        let Some(monitor) = &self.monitor else {
            let refusal = (StatusCode::NOT_IMPLEMENTED, "this node has `monitor = false`".into());
            return otlp::respond(otlp::is_json(request.headers()), "", Err(refusal));
        };

        *request.uri_mut() = Uri::from_static(Signal::Metrics.http_path());
        if let Source::Container(labels) = source {
            request.extensions_mut().insert(SeriesOwner {
                application: labels[label::APPLICATION].clone(),
                service: labels[label::SERVICE].clone(),
                task: labels[label::INSTANCE].clone(),
            });
        }
        monitor.handle(request).await
    }

    async fn store<R: Convertible>(
        &self,
        request: http::Request<Bytes>,
        source: Source,
    ) -> Outcome {
        let sender = match source {
            Source::Container(labels) => Sender::Container(labels),
            Source::Caller(caller) => Sender::Outside(self.credential(caller).await?),
        };

        let events = self.events.clone();
        let errors = self.errors.clone();
        let (outlines, rejected) = run_blocking(move || {
            let body = otlp::checked_body(&request)?;
            let is_json = otlp::is_json(request.headers());

            let mut memory = Reservation::default();
            otlp::reserve(&mut memory, otlp::decoded_bytes(&body, is_json))?;
            let resources =
                wire::decode::<R>(&body, is_json).map_err(Error::Invalid).map_err(failure)?;

            let reserve = |bytes| otlp::reserve(&mut memory, EVENT_COPIES * bytes);
            let Converted { blocks, outlines, rejected } =
                convert(resources, &sender, now_ns(), reserve)?;

            let found = events.ingest_with_errors(blocks).map_err(failure)?;
            errors.add(found, synod_clock::now_ms());
            Ok((outlines, rejected))
        })
        .await?;

        if let Some(monitor) = self.monitor.as_ref().filter(|_| !outlines.is_empty()) {
            monitor.count_spans(outlines).await;
        }
        Ok(rejected)
    }

    async fn credential(&self, caller: Principal) -> Result<Credential, BodyError> {
        let unknown = || failure(Error::Unavailable("cannot look up the applications".into()));
        let owners = self.viewers.owners().await.ok_or_else(unknown)?;

        let push = AuthAction::Call(RequiredAccess::WRITE_SERIES);
        let may_push_series = allows(self.viewers.handle().published().users(), &caller, push);

        let events = self.events.clone();
        let may_write = Box::new(move |application: &str| {
            let scope = events.cluster().scope(&caller, Right::Write, Some(application));
            scope.is_ok_and(|scope| scope.includes(application))
        });

        let events = self.events.clone();
        let has_events = Box::new(move |application: &str| events.knows_application(application));
        Ok(Credential { may_write, may_push_series, owners, has_events })
    }

    /// Counts the spans that another node has stored.
    pub(crate) async fn count_forwarded(self, request: Request) -> Response<Body> {
        let body = match read_body(request.into_body(), REQUEST_BYTES_MAX).await {
            Ok(body) => body,
            Err(reason) => return reason.into(),
        };
        let Some(monitor) = self.monitor else {
            return respond(
                StatusCode::NOT_IMPLEMENTED,
                "text/plain",
                "this node has no monitor\n",
            );
        };

        let counted = run_blocking(move || {
            let spans = serde_json::from_slice(&body)
                .map_err(|e| failure(Error::Invalid(e.to_string())))?;
            monitor.count_spans_here(spans);
            Ok(())
        });
        match counted.await {
            Ok(()) => respond(StatusCode::OK, "text/plain", ""),
            Err((status, reason)) => respond(status, "text/plain", reason + "\n"),
        }
    }
}
