//! Fetches a task's output from the node or worker that keeps it, with a ticket if one is required.

use crate::client::{ConnectArgs, node_http};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use synod_client::Page;
use synod_jobs::agent::output::OutputStream;
use synod_server::job_agent::OUTPUT_PATH;
use synod_server::job_api::tickets::ISSUE_PATH;

/// Bound on the ticket cache, because a command may follow a service for months.
const TICKETS_MAX: usize = 20_000;

/// A client for task output. Clones share the ticket cache.
#[derive(Clone)]
pub(crate) struct OutputClient {
    connect: Arc<ConnectArgs>,
    /// Keyed by run ID.
    tickets: Arc<Mutex<BTreeMap<String, String>>>,
}

impl OutputClient {
    pub(crate) fn new(connect: &ConnectArgs) -> OutputClient {
        OutputClient { connect: Arc::new(connect.clone()), tickets: Arc::default() }
    }

    fn tickets(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.tickets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads a stream of a run from an offset.
    pub(crate) async fn read(
        &self,
        address: &str,
        run: &str,
        stream: OutputStream,
        from: u64,
    ) -> std::io::Result<Page> {
        let path = format!("{OUTPUT_PATH}?task={run}&stream={}&from={from}&ticket=", stream.name());
        let cached = self.tickets().get(run).cloned().unwrap_or_default();
        let response = node_http::get_bytes(address, &format!("{path}{cached}")).await?;
        if response.0 != 401 {
            return Ok(response);
        }
        let accept = |status: u16, body: String| if status == 200 { Ok(body) } else { Err(body) };
        let issued =
            node_http::get_hedged(&self.connect, &format!("{ISSUE_PATH}?task={run}"), accept).await;
        let Ok((_, ticket)) = issued else { return Ok(response) };
        self.cache_ticket(run, &ticket);
        node_http::get_bytes(address, &format!("{path}{ticket}")).await
    }

    fn cache_ticket(&self, run: &str, ticket: &str) {
        let mut tickets = self.tickets();
        if tickets.len() >= TICKETS_MAX {
            tickets.clear();
        }
        tickets.insert(run.to_owned(), ticket.to_owned());
    }
}
