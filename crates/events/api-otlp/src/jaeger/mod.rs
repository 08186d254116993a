//! Jaeger's HTTP query API, as Grafana's data source uses it.

mod model;
mod search;

use crate::stored::{HOUR_NS, Reader, StoredSpan, surroundings};
use crate::{fields, now_ns, status_of};
use http::{Response, StatusCode};
use search::{Parameters, trace_id};
use serde_json::{Value as Json, json};
use std::collections::{BTreeMap, BTreeSet};
use synod_event_service::Events;
use synod_events::{EVENTS_MAX, Error, Kind, Page, Request, Selector, Want, label, nanos};
use synod_http::{Body, Caller, is_read_only, respond};

pub(crate) const PREFIX: &str = "/jaeger";

/// The time range of a request that names none.
const LOOKBACK_NS: i64 = 48 * HOUR_NS;
/// The pages of matching spans that a search reads to find its traces.
const PAGES_MAX: usize = 20;

struct Failure(StatusCode, String);

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure(status_of(&error), error.to_string())
    }
}

pub(crate) async fn serve(
    events: Events,
    request: synod_http::Request,
    caller: Caller,
) -> Response<Body> {
    let mut reader = Reader::new(events, caller.identity);
    let parameters = Parameters::parse(request.uri().query().unwrap_or_default());
    let path = request.uri().path().strip_prefix(PREFIX).unwrap_or_default();

    let answered = match is_read_only(request.method()) {
        true => answer(&mut reader, path, &parameters).await,
        false => Err(Failure(StatusCode::METHOD_NOT_ALLOWED, "use GET".into())),
    };

    let mut errors = Vec::from_iter(reader.gaps.iter().map(|gap| json!({"msg": gap})));
    let (status, data) = match answered {
        Ok(data) => (StatusCode::OK, Some(data)),
        Err(Failure(status, reason)) => {
            errors.insert(0, json!({"code": status.as_u16(), "msg": reason}));
            (status, None)
        }
    };

    let total = data.as_ref().map_or(0, Vec::len);
    let errors = Some(errors).filter(|errors| !errors.is_empty());
    let body = json!({"data": data, "total": total, "limit": 0, "offset": 0, "errors": errors});
    respond(status, "application/json", body.to_string())
}

async fn answer(
    reader: &mut Reader,
    path: &str,
    parameters: &Parameters,
) -> Result<Vec<Json>, Failure> {
    let segments = Vec::from_iter(path.split('/').filter(|segment| !segment.is_empty()));

    match segments[..] {
        ["api", "services"] => Ok(services(reader).await?),
        ["api", "services", service, "operations"] => {
            let found = operations(reader, &search::path_segment(service)).await?;
            let names = BTreeSet::from_iter(found.into_iter().map(|(name, _)| name));
            Ok(names.into_iter().map(Json::from).collect())
        }
        ["api", "operations"] => {
            let wanted = parameters.get("spanKind");
            let found = operations(reader, parameters.service()?).await?.into_iter();
            let found = found.filter(|(_, kind)| wanted.is_none_or(|wanted| wanted == kind));
            Ok(found.map(|(name, kind)| json!({"name": name, "spanKind": kind})).collect())
        }
        ["api", "traces"] if parameters.get("traceID").is_none() => {
            Ok(search(reader, parameters).await?)
        }
        ["api", "traces"] => by_id(reader, parameters.all("traceID").collect()).await,
        ["api", "traces", id] => by_id(reader, vec![id]).await,
        ["api", "dependencies"] => Ok(dependencies(reader, parameters).await?),
        _ => {
            let reason = format!("Synod does not implement {path} of Jaeger's API");
            Err(Failure(StatusCode::NOT_IMPLEMENTED, reason))
        }
    }
}

async fn services(reader: &mut Reader) -> Result<Vec<Json>, Error> {
    let query = Selector::new(Kind::Span).to_string();
    let answer =
        reader.ask(Request { query, want: Want::Streams, ..Request::default() }, None).await?;
    if answer.has_more {
        reader.gaps.insert("there are too many instances to list all services".into());
    }

    let names =
        BTreeSet::from_iter(answer.streams.iter().filter_map(|labels| labels.get(label::SERVICE)));
    Ok(names.into_iter().map(|name| name.as_str().into()).collect())
}

/// Returns the names and kinds of a service's recent spans.
async fn operations(
    reader: &mut Reader,
    service: &str,
) -> Result<BTreeSet<(String, String)>, Error> {
    let query = Selector::new(Kind::Span).label(label::SERVICE, service).to_string();
    let want = Want::Groups(vec![fields::SPAN_NAME.into(), fields::SPAN_KIND.into()]);
    let times = now_ns() - LOOKBACK_NS..now_ns() + HOUR_NS;

    let answer = reader.ask(Request { query, want, ..Request::default() }, Some(&times)).await?;
    if answer.has_more {
        reader.gaps.insert("there are too many operations to list all".into());
    }

    let pairs =
        answer.groups.into_iter().filter_map(|group| <[String; 2]>::try_from(group.values).ok());
    Ok(pairs.map(Into::into).collect())
}

async fn by_id(reader: &mut Reader, ids: Vec<&str>) -> Result<Vec<Json>, Failure> {
    let ids = ids.into_iter().map(trace_id).collect::<Result<Vec<_>, _>>()?;
    let traces = reader.traces(&Vec::from_iter(ids.iter().map(String::as_str)), None).await?;
    if traces.is_empty() {
        return Err(Failure(StatusCode::NOT_FOUND, "trace not found".into()));
    }

    let found = traces.iter().map(|(id, spans)| model::trace(id, spans, &reader.gaps)).collect();
    let missing = ids.iter().filter(|id| !traces.contains_key(*id));
    reader.gaps.extend(missing.map(|id| format!("trace {id} not found")));
    Ok(found)
}

/// Returns the traces that have the newest matching spans.
async fn search(reader: &mut Reader, parameters: &Parameters) -> Result<Vec<Json>, Error> {
    let selector = parameters.selector()?;
    let times = parameters.times(now_ns(), LOOKBACK_NS)?;
    let limit = parameters.limit()?;

    let mut ids = Vec::<String>::new();
    let mut before = None;
    let mut found_times = None::<std::ops::Range<i64>>;
    for page in 1..=PAGES_MAX {
        let request = Request::events(&selector, Page { before, ..Page::default() });
        let answer = reader.ask(request, Some(&times)).await?;
        before = answer.page.first().map(|event| event.position);

        for event in answer.page.into_iter().rev() {
            if ids.len() < limit && !ids.contains(&event.trace_id) {
                let time_ns = event.position.time_ns;
                found_times.get_or_insert(time_ns..time_ns).start = time_ns;
                ids.push(event.trace_id);
            }
        }

        if ids.len() == limit || !answer.has_more {
            break;
        }
        if page == PAGES_MAX {
            reader.gaps.insert("older traces may match too: shorten the time range".into());
        }
    }

    let ids = Vec::from_iter(ids.iter().map(String::as_str));
    let traces = reader.traces(&ids, found_times.as_ref().map(surroundings).as_ref()).await?;
    let trace = |id: &&str| Some(model::trace(id, traces.get(*id)?, &reader.gaps));
    Ok(ids.iter().filter_map(trace).collect())
}

/// Counts the spans whose parent belongs to another service.
async fn dependencies(reader: &mut Reader, parameters: &Parameters) -> Result<Vec<Json>, Error> {
    let end_ns = parameters.number("endTs")?.map_or_else(now_ns, nanos);
    let lookback_ns = parameters.number("lookback")?.map_or(LOOKBACK_NS, nanos);
    let times = (end_ns - lookback_ns).max(0)..end_ns;

    let page = Page { limit: EVENTS_MAX, ..Page::default() };
    let answer = reader.ask(Request::events(Selector::new(Kind::Span), page), Some(&times)).await?;
    if answer.has_more {
        reader.gaps.insert(format!("only the newest {} spans are counted", answer.page.len()));
    }

    let wanted = parameters.get("service").map(str::to_owned);
    let count = move || {
        let spans = Vec::from_iter(answer.page.into_iter().map(StoredSpan::new));
        let by_id = BTreeMap::from_iter(
            spans.iter().map(|span| ((&*span.event.trace_id, span.id()), span)),
        );

        let mut calls = BTreeMap::<(&str, &str), u64>::new();
        for span in by_id.values() {
            let parent = span.parent_id().and_then(|id| by_id.get(&(&*span.event.trace_id, id)));
            if let Some(parent) = parent.filter(|parent| parent.service() != span.service()) {
                *calls.entry((parent.service(), span.service())).or_default() +=
                    u64::from(span.event.weight);
            }
        }

        if let Some(wanted) = &wanted {
            calls.retain(|(parent, child), _| parent == wanted || child == wanted);
        }

        let link = |((parent, child), count)| json!({"parent": parent, "child": child, "callCount": count});
        calls.into_iter().map(link).collect()
    };
    synod_task::spawn_blocking(count).await.map_err(|e| Error::Unavailable(e.to_string()))
}
