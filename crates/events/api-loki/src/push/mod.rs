//! The endpoint `push`.

mod blocks;
mod wire;

use crate::Refusal;
use blocks::Blocks;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderMap, Response, StatusCode};
use std::collections::BTreeSet;
use std::sync::Arc;
use synod_event_service::{Events, Right, container_labels};
use synod_events::{Error, Labels, label};
use synod_http::{Body, Principal, Request, read_body};
use tokio::sync::Semaphore;

/// The maximum size of a push, as it is sent and after decompression.
const PUSH_BYTES_MAX: usize = 16 << 20;

fn header(headers: &HeaderMap, name: http::HeaderName) -> String {
    let value = headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

pub(crate) enum Sender {
    /// A container, with the labels that its machine gave it.
    Container(Labels),
    Caller(Principal),
}

pub(crate) async fn serve_container(
    events: Events,
    request: Request,
    pushes: Arc<Semaphore>,
) -> Result<Response<Body>, Refusal> {
    let mut labels = container_labels(request.uri().query().unwrap_or_default())?;
    // It would make these lines a part of the run's output, whose positions are offsets.
    labels.remove(label::RUN);

    serve(events, Sender::Container(labels), request, pushes).await
}

pub(crate) async fn serve(
    events: Events,
    sender: Sender,
    request: Request,
    pushes: Arc<Semaphore>,
) -> Result<Response<Body>, Refusal> {
    let content_type = header(request.headers(), CONTENT_TYPE);
    let encoding = header(request.headers(), CONTENT_ENCODING);
    let body = read_body(request.into_body(), PUSH_BYTES_MAX).await?;

    // The work goes on if the sender leaves, so it holds the permit.
    let permit = pushes.acquire_owned().await.map_err(|e| Error::Unavailable(e.to_string()))?;
    let stored = synod_task::spawn_blocking(move || {
        let _permit = permit;
        let mut blocks = Blocks::new(synod_events::nanos(synod_clock::now_ms()));
        if let Sender::Container(labels) = &sender {
            blocks.fixed_labels.clone_from(labels);
        }

        wire::decode(&body, &content_type, &encoding, &mut blocks)?;
        store(&events, &sender, blocks)
    });
    stored.await.map_err(|e| Error::InDoubt(e.to_string()))??;

    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    Ok(response)
}

/// Blocks.
fn store(events: &Events, sender: &Sender, blocks: Blocks) -> Result<(), Refusal> {
    let (blocks, refusal) = blocks.finish();

    if let Sender::Caller(caller) = sender {
        let applications = blocks.iter().filter_map(|block| block.labels.get(label::APPLICATION));
        for application in BTreeSet::from_iter(applications) {
            events.cluster().scope(caller, Right::Write, Some(application))?;
        }
    }

    // A sender drops a batch that gets 400, so its valid lines must not depend on the others.
    events.ingest_blocking(blocks)?;
    refusal.map_or(Ok(()), Err)
}
