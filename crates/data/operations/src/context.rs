//! Connects an operation to its cluster, and to the process that runs it.

use crate::OpResult;
use serde_json::Value;
use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_backup::Repository;
use synod_client::{Access, Client, Connection};
use synod_jobs_client::Journal;
use tokio::runtime::Runtime;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// A report from an operation to its user.
pub enum Event<'a> {
    /// The bytes that a phase has handled. One that only waits has none.
    Progress {
        phase: &'static str,
        done: u64,
        total: Option<u64>,
    },
    Note(&'a str),
    Warning(&'a str),
    /// A result, in one form for programs and in another for people.
    Result {
        json: Value,
        lines: Vec<String>,
    },
    /// A possible next command after a result. Programs do not get it.
    Advice(&'a str),
}

/// A request for the user's consent.
#[derive(Clone, Copy)]
pub enum Question {
    LoseNewerData,
}

/// A connection for the etcd API, and the headers that select a cell.
pub struct CellConnection {
    pub channel: Connection,
    pub headers: tonic::metadata::MetadataMap,
}

/// The process that runs an operation.
pub trait Host: Send + Sync {
    fn report(&self, event: Event<'_>);

    /// Fails unless the user agrees.
    fn ask(&self, question: Question) -> OpResult;

    /// Arranges that the locks in the target are removed if the process is interrupted.
    fn release_on_interrupt(&self, repository: &Repository) -> OpResult;

    /// Replaces what the user is told about a sequence if the process is interrupted.
    fn note_on_interrupt(&self, sequence: u64, notes: Vec<String>);

    /// Connects to a cell. Without a name, each key goes to the cell that owns it.
    fn open_cell(&self, runtime: &Runtime, cell: Option<String>) -> OpResult<CellConnection>;

    /// Returns the error for a request that has failed at every endpoint.
    fn explain_unreachable(&self, failures: &[String]) -> String;
}

/// The surroundings of one operation.
#[derive(Clone)]
pub struct Context {
    pub endpoints: Vec<String>,
    /// The limit for one request, in seconds.
    pub timeout: u64,
    pub access: Access,
    pub host: Arc<dyn Host>,
    /// The steps of all attempts. They are kept only in memory, unless a node runs the operation.
    pub journal: Journal,
}

impl Context {
    pub fn new(endpoints: Vec<String>, timeout: u64, access: Access, host: Arc<dyn Host>) -> Self {
        Context { endpoints, timeout, access, host, journal: Journal::default() }
    }

    pub async fn client(&self) -> OpResult<Client> {
        Client::connect_as(&self.endpoints, &self.access).await.map_err(|e| e.to_string())
    }

    pub fn time_limit(&self) -> Duration {
        Duration::from_secs(self.timeout)
    }

    /// Applies the timeout to work that needs a quorum.
    pub async fn await_quorum<T>(&self, work: impl Future<Output = T>) -> OpResult<T> {
        let done = tokio::time::timeout(self.time_limit(), work).await;
        done.map_err(|_| {
            format!("no answer within {} s; does the cluster have a quorum?", self.timeout)
        })
    }

    pub fn note(&self, text: &str) {
        self.host.report(Event::Note(text));
    }

    pub fn warn(&self, text: &str) {
        self.host.report(Event::Warning(text));
    }

    pub fn advise(&self, text: &str) {
        self.host.report(Event::Advice(text));
    }

    pub fn report(&self, json: Value, lines: Vec<String>) {
        self.host.report(Event::Result { json, lines });
    }

    /// Returns a callback that reports progress every few seconds.
    pub fn progress(&self) -> impl Fn(&'static str, u64, Option<u64>) + use<> {
        let host = self.host.clone();
        let last = Cell::new(Instant::now());
        move |phase, done, total| {
            if last.get().elapsed() >= PROGRESS_INTERVAL {
                last.set(Instant::now());
                host.report(Event::Progress { phase, done, total });
            }
        }
    }
}
