//! Sends the calls that a container makes to the event store.

use crate::container::{bundle_dir, run_name};
use crate::task_runner::AgentContext;
use serde::Serialize;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use synod_call_parser::{CallEvent, HTTP2};
use synod_event_client::Sender;
use synod_events::{Batch, Block, Dropped, INGEST_PATH, Kind, Labels, Row, nanos};
use synod_jobs::Job;
use synod_jobs_containers::CallOutbox;

const INTERVAL: Duration = Duration::from_secs(3);
/// Each denial is an entry in a node's audit log.
const DENIED_DELAY: Duration = Duration::from_secs(60);

/// The fields of a [`Kind::Call`].
#[derive(Serialize)]
struct Fields<'a> {
    callee: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    callee_instance: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    protocol: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ms: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a str>,
    /// A gRPC method, as a balancer names it.
    #[serde(skip_serializing_if = "Option::is_none")]
    path: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    statement: Option<&'a str>,
}

impl Fields<'_> {
    fn of(event: &CallEvent) -> Fields<'_> {
        let is_http2 = event.protocol == HTTP2;
        let statement = event.statement.as_deref();

        Fields {
            callee: &event.callee,
            callee_instance: &event.instance,
            protocol: &event.protocol,
            status: event.status,
            ms: event.latency_us.map(|us| us as f64 / 1e3),
            error: event.error.as_deref(),
            path: statement.filter(|_| is_http2).and_then(|page| page.strip_prefix("POST ")),
            statement: statement.filter(|_| !is_http2),
        }
    }
}

/// Returns the batch for the events from the position `shipped` on, which must not be empty.
fn batch_of(events: &[CallEvent], shipped: u64, labels: Labels, run: &str) -> Batch {
    let mut block = Block::new(Kind::Call, labels.clone());
    block.source = format!("{run}/calls");
    for event in events {
        block.push(Row {
            time_ns: nanos(event.time_ms),
            position: event.position,
            weight: event.weight.try_into().unwrap_or(u32::MAX),
            fields: &serde_json::to_string(&Fields::of(event)).expect("it has only plain fields"),
            ..Row::default()
        });
    }

    let amount = events[0].position - shipped;
    let dropped = Dropped { missing: Kind::Call, from_ms: 0, until_ms: events[0].time_ms, amount };
    let notice =
        (amount > 0).then(|| dropped.to_block(labels, &format!("{run}/calls/gaps"), shipped));
    Batch { blocks: notice.into_iter().chain([block]).collect() }
}

struct Shipper {
    outbox: CallOutbox,
    run_dir: PathBuf,
    node: String,
    job_labels: Labels,
}

impl Shipper {
    /// Returns the next batch with the position after it, unless nothing is new.
    fn prepare(&self) -> io::Result<Option<(Batch, u64)>> {
        let mut events = self.outbox.events()?;
        let Some(next) = events.last().map(|last| last.position + 1) else { return Ok(None) };

        let shipped = self.outbox.shipped()?;
        events.retain(|event| event.position >= shipped);
        if events.is_empty() {
            return Ok(None);
        }

        let run = run_name(&self.run_dir);
        let mut labels = synod_jobs_output::read_labels(&self.run_dir, &run, &self.node)?;
        labels.extend(self.job_labels.clone());
        labels.remove(synod_events::label::RUN);
        Ok(Some((batch_of(&events, shipped, labels, &run), next)))
    }
}

/// Returns the task that ships a run's calls. What it cannot send waits in the keeper.
pub(crate) fn ship(
    shared: &AgentContext,
    job: &Job,
    run_dir: &Path,
) -> impl Future<Output = ()> + use<> {
    let (access, endpoints) = shared.client.http_endpoints();
    let mut sender = Sender::new(&endpoints, &access, "");
    let shipper = Shipper {
        outbox: CallOutbox::new(&bundle_dir(run_dir)),
        run_dir: run_dir.to_owned(),
        node: shared.settings.name.clone(),
        job_labels: synod_jobs_output::job_labels(&job.name, job.application_name()),
    };

    async move {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let Ok(Some((batch, next))) = shipper.prepare() else { continue };

            match sender.send(INGEST_PATH, batch.to_bytes().into()).await {
                // If this fails, the member drops what it gets twice.
                Ok(()) => drop(shipper.outbox.set_shipped(next)),
                Err(failure) if failure.is_denied => tokio::time::sleep(DENIED_DELAY).await,
                Err(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hole_in_the_positions_becomes_a_notice() {
        let event = CallEvent {
            position: 7,
            time_ms: 5,
            weight: 3,
            callee: "cart".into(),
            instance: String::new(),
            protocol: HTTP2.into(),
            status: Some(500),
            latency_us: Some(1_500),
            statement: Some("POST /shop.Cart/Add".into()),
            error: None,
        };
        let blocks = |shipped| {
            batch_of(std::slice::from_ref(&event), shipped, Labels::new(), "a.0.1").blocks
        };

        let [calls] = &blocks(7)[..] else { panic!("not one block") };
        let fields =
            r#"{"callee":"cart","protocol":"http2","status":500,"ms":1.5,"path":"/shop.Cart/Add"}"#;
        assert_eq!((calls.row(0).fields, calls.row(0).weight), (fields, 3));

        let notice: Dropped = serde_json::from_str(blocks(2)[0].row(0).fields).unwrap();
        assert_eq!((notice.missing, notice.amount), (Kind::Call, 5));
    }
}
