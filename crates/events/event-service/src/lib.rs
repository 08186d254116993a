//! Takes in a cluster's events, keeps them within their budget, and answers queries.
//!
//! Each member stores the events that it receives, and copies its sealed files to the object store.
//! A query asks every member for what it has, and reads the rest from the object store.
//!
//! **Invariants**
//! - Writing and reading recent events needs no quorum.
//! - Each event is read once: from the member that received it, or else from the object store.
//! - Whatever a query could not read is a gap in its answer.
//! - The secrets that the cluster knows are masked before an event is stored.
//!
//! **Where to look**
//! - `ingest.rs`: the way in. `errors.rs` finds errors in lines, and `requests.rs` reads a
//!   balancer's records. `record_errors.rs` finds the error in an OTLP record.
//! - `query.rs`: the one query function. `part.rs` is a member's share, and `peers.rs` asks for it.
//! - `upkeep.rs`: sealing, copying and the budgets. `deletion.rs` deletes by a query, and `quotes.rs`
//!   has incidents forget those events.
//! - `archive.rs`: converts the log archive's segments.
//! - `cluster.rs`: what it needs from its node.
//!
//! **Manual**: `docs/guides/events.md`.
//!
//! **Must not know**: HTTP, the keyspace, or the records of jobs.

pub mod archive;
mod cluster;
mod deletion;
mod errors;
mod ingest;
mod metrics;
mod part;
mod peers;
mod query;
mod quotes;
mod record_errors;
pub mod requests;
mod upkeep;

pub use cluster::{Bucket, Cluster, LostInstance, Peer, Right, Scope};
pub use errors::FoundError;
pub use ingest::container_labels;
pub use metrics::METRICS;
pub use quotes::EraseQuotes;
pub use record_errors::RECORD_STREAM;
pub use upkeep::Usage;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use synod_event_store::Store;
use synod_events::{Block, Error};
use tokio::sync::Semaphore;

/// The bucket of the sealed files.
pub const BUCKET: &str = "synod-logs";
/// The path at which members ask each other.
pub const PEER_PATH: &str = "/synod/event/peer";

const DAY_MS: u64 = 86_400_000;
/// The maximum number of scans that a member runs at a time.
const SCANS_MAX: usize = 4;
/// What a member keeps if the settings turn the retention off, so that `synod logs` still works.
const MINIMAL_DAYS: u64 = 1;
const MINIMAL_BYTES: u64 = 256 << 20;

pub struct Config {
    pub dir: PathBuf,
    /// The retention, and the size of all sealed files. If either is 0, nothing goes to the object
    /// store.
    pub days: u64,
    pub bytes: u64,
}

/// A member's event service. Clones share it.
#[derive(Clone)]
pub struct Events(Arc<Inner>);

struct Inner {
    store: Arc<Store>,
    cluster: Arc<dyn Cluster>,
    is_retaining: bool,
    days: u64,
    bytes: u64,
    errors: errors::ErrorFinders,
    scans: Arc<Semaphore>,
    suspects: peers::Suspects,
    /// Held while files are copied to the object store.
    uploading: tokio::sync::Mutex<()>,
    /// Whether the bucket may have segments of the log archive.
    may_have_segments: AtomicBool,
    /// The applications that the bucket had files of, at the last look.
    applications: Mutex<BTreeSet<String>>,
    erase_quotes: OnceLock<EraseQuotes>,
    /// The notices of errors that could not be stored.
    unstored_notices: Mutex<Vec<Block>>,
    metrics: metrics::Metrics,
}

impl Events {
    /// Opens the member's store. Blocks.
    pub fn open(config: &Config, cluster: Arc<dyn Cluster>) -> std::io::Result<Events> {
        let is_retaining = config.days > 0 && config.bytes > 0;
        let bytes = if is_retaining { config.bytes } else { MINIMAL_BYTES };

        let quotas = cluster.clone();
        let budget = move |name: &str| quotas.quota(name).unwrap_or(u64::MAX).min(bytes);
        let store = Arc::new(Store::open(&config.dir, Box::new(budget))?);
        synod_disk::register(&store);

        Ok(Events(Arc::new(Inner {
            store,
            cluster,
            is_retaining,
            days: if is_retaining { config.days } else { MINIMAL_DAYS },
            bytes,
            errors: errors::ErrorFinders::default(),
            scans: Arc::new(Semaphore::new(SCANS_MAX)),
            suspects: peers::Suspects::default(),
            uploading: tokio::sync::Mutex::default(),
            may_have_segments: AtomicBool::new(true),
            applications: Mutex::default(),
            erase_quotes: OnceLock::new(),
            unstored_notices: Mutex::default(),
            metrics: metrics::Metrics::default(),
        })))
    }

    pub fn cluster(&self) -> &dyn Cluster {
        &*self.0.cluster
    }

    /// Returns whether the settings let the cluster keep events beyond a day.
    pub fn is_retaining(&self) -> bool {
        self.0.is_retaining
    }

    /// Returns whether an application has events. Another member's first events count within two
    /// minutes.
    pub fn knows_application(&self, name: &str) -> bool {
        self.0.store.has_application(name) || lock(&self.0.applications).contains(name)
    }

    fn bucket(&self) -> Option<Arc<dyn Bucket>> {
        self.0.cluster.bucket().filter(|_| self.0.is_retaining)
    }

    /// Returns the time before which events have expired, ms.
    fn expiry_ms(&self) -> u64 {
        let retention_ms = self.0.days.saturating_mul(DAY_MS);
        synod_clock::expiry_time_ms(retention_ms).saturating_sub(retention_ms)
    }

    /// Runs work that reads files or takes long.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Events) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let events = self.clone();
        let done = synod_task::spawn_blocking(move || work(&events)).await;
        done.unwrap_or_else(|e| Err(Error::InDoubt(e.to_string())))
    }
}

/// Returns the time of the oldest event in the file with a key of [`BUCKET`], ms.
pub fn oldest_in_file(key: &str) -> Option<u64> {
    let listing = synod_event_store::Listing::new([(key.to_owned(), 0)]);
    listing.files.first().map(|(name, _)| name.oldest_ms)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn unavailable(error: impl std::fmt::Display) -> Error {
    Error::Unavailable(error.to_string())
}
