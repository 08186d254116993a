//! Counts the requests that a container sends to services.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_call_parser::{
    AttemptKind, AttemptTable, Attempts, Call, CallEvent, CallEvents, FASTCGI, HTTP2, Hold,
    Outcome, Parser, Side, StatementCalls, StatementTable, Text,
};
use synod_metrics::pages::PageTally;
use synod_metrics::requests::{BOUNDS_US, CLASSES, Tally, class_of};
use tokio::sync::Notify;

/// The files in the bundle through which the keeper passes its counts to the agent.
const CALLS_FILE: &str = "calls.json";
const STATEMENTS_FILE: &str = "statements.json";
const METHODS_FILE: &str = "methods.json";
const ATTEMPTS_FILE: &str = "attempts.json";
const HOLDS_FILE: &str = "holds.json";
const EVENTS_FILE: &str = "call-events.json";
/// The file in which the agent says up to which position the cluster has those events.
const SHIPPED_FILE: &str = "call-events.shipped";
/// The status of a call whose client has closed the connection.
const CLIENT_CLOSED_REQUEST: u16 = 499;
/// The maximum number of instances for which a container's calls are counted.
const ROWS_MAX: usize = 100;
/// How long an instance is listed after the last call.
const ROW_RETENTION: Duration = Duration::from_secs(600);
/// The maximum number of databases for which a container's statements are counted, and of gRPC services.
const DATABASES_MAX: usize = 10;
/// How often the counts are passed to the agent.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The requests from a container to one instance. Later releases must be able to read it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Calls {
    /// The job that was called.
    pub service: String,
    /// The instance that was called, or an empty string for connections that reached none.
    pub instance: String,
    /// The database protocol of the calls, or an empty string.
    #[serde(default)]
    pub protocol: String,
    /// The calls that the container gave up on. They are also among those with a 4xx status.
    #[serde(default)]
    pub abandoned: u64,
    classes: [u64; CLASSES.len()],
    buckets: [u64; BOUNDS_US.len() + 1],
    /// The positions and the counts of the fine buckets that are not empty.
    #[serde(default)]
    fine: Vec<(usize, u64)>,
    sum_us: u64,
}

impl Calls {
    /// Reads the call counts from a container's bundle. The result is empty if the container made
    /// no calls.
    pub fn load(dir: &Path) -> Vec<Calls> {
        load(&dir.join(CALLS_FILE))
    }

    /// Returns the counts.
    pub fn tally(&self) -> Tally {
        let Calls { classes, buckets, sum_us, .. } = *self;
        let mut tally = Tally { classes, buckets, sum_us, ..Tally::default() };
        for (position, count) in &self.fine {
            if let Some(bucket) = tally.fine.get_mut(*position) {
                *bucket = *count;
            }
        }
        tally
    }
}

/// The calls from a container to one gRPC method.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MethodCalls {
    /// The job that was called.
    pub service: String,
    /// Such as `POST /shop.Cart/Add`, as a balancer names it.
    pub page: String,
    pub tally: PageTally,
}

impl MethodCalls {
    /// Reads the counts from a container's bundle.
    pub fn load(dir: &Path) -> Vec<MethodCalls> {
        let rows = load::<StatementCalls>(&dir.join(METHODS_FILE)).into_iter();
        let convert = |StatementCalls { service, statement, calls, sum_us, errors }| {
            let [client_errors, server_errors] =
                ["4xx", "5xx"].map(|class| errors.get(class).copied().unwrap_or(0));
            let tally =
                PageTally { requests: calls, sum_us, client_errors, server_errors, unserved: 0 };
            MethodCalls { service, page: statement, tally }
        };
        rows.map(convert).collect()
    }
}

/// Reads the statement counts from a container's bundle.
pub fn load_statements(dir: &Path) -> Vec<StatementCalls> {
    load(&dir.join(STATEMENTS_FILE))
}

/// Reads the outcomes of look-ups, outside connections and FastCGI calls from a container's bundle.
pub fn load_attempts(dir: &Path) -> io::Result<Vec<Attempts>> {
    try_load(&dir.join(ATTEMPTS_FILE))
}

/// Reads what a container keeps open in other services from its bundle.
pub fn load_holds(dir: &Path) -> io::Result<Vec<Hold>> {
    try_load(&dir.join(HOLDS_FILE))
}

/// The events of a container's calls, which wait in its bundle until they are shipped.
pub struct CallOutbox {
    dir: PathBuf,
}

impl CallOutbox {
    pub fn new(bundle: &Path) -> CallOutbox {
        CallOutbox { dir: bundle.to_owned() }
    }

    /// Returns the events that the keeper still has. The first ones may have been shipped.
    pub fn events(&self) -> io::Result<Vec<CallEvent>> {
        try_load(&self.dir.join(EVENTS_FILE))
    }

    /// Returns the position after the last event that was shipped.
    pub fn shipped(&self) -> io::Result<u64> {
        match std::fs::read(self.dir.join(SHIPPED_FILE)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(0),
            bytes => Ok(u64::from_le_bytes(bytes?.try_into().unwrap_or_default())),
        }
    }

    /// Overwrites the position in place, which costs the disk next to nothing.
    pub fn set_shipped(&self, position: u64) -> io::Result<()> {
        let mut options = std::fs::File::options();
        let file =
            options.write(true).create(true).truncate(false).open(self.dir.join(SHIPPED_FILE))?;
        file.write_all_at(&position.to_le_bytes(), 0)
    }
}

fn load<T: DeserializeOwned>(file: &Path) -> Vec<T> {
    try_load(file).unwrap_or_default()
}

/// Reads a file's rows. The keeper creates the file only with the first of them.
fn try_load<T: DeserializeOwned>(file: &Path) -> io::Result<Vec<T>> {
    match crate::memory_file::read(file) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        bytes => Ok(serde_json::from_slice(&bytes?)?),
    }
}

/// Writes `latest` into a file, unless it equals `saved`, which is what the file holds.
fn save<T: Serialize + PartialEq>(file: &Path, latest: Vec<T>, saved: &mut Vec<T>) {
    let write = || crate::memory_file::replace(file, &serde_json::to_vec(&latest)?);
    if latest != *saved && write().is_ok() {
        *saved = latest;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn now_us() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_micros() as u64
}

/// A job and one of its instances.
pub(super) type Callee = Arc<(String, String)>;

/// Values with the time of their last call.
type Rows<K, V> = BTreeMap<K, (V, Instant)>;

/// Returns the value of a key, which is created if there are fewer than `max` rows.
fn row<'a, K: Ord + Clone, V: Default>(
    rows: &'a mut Rows<K, V>,
    key: &K,
    max: usize,
) -> Option<&'a mut V> {
    let now = Instant::now();
    if !rows.contains_key(key) && rows.len() < max {
        rows.insert(key.clone(), (V::default(), now));
    }
    let (value, used) = rows.get_mut(key)?;
    *used = now;
    Some(value)
}

#[derive(Default)]
struct Counts {
    /// By instance and database protocol, with the number of abandoned calls.
    requests: Rows<Callee, BTreeMap<&'static str, (Tally, u64)>>,
    /// By job.
    statements: Rows<String, StatementTable>,
    /// The gRPC methods, by job. An error is the class of a status.
    methods: Rows<String, StatementTable>,
    attempts: AttemptTable,
    holds: Vec<Hold>,
    events: CallEvents,
}

/// What a keeper has written into its bundle.
#[derive(Default)]
struct Saved(
    Vec<Calls>,
    Vec<StatementCalls>,
    Vec<Attempts>,
    Vec<Hold>,
    Vec<StatementCalls>,
    Vec<CallEvent>,
);

/// A container's counts.
#[derive(Default)]
pub(super) struct CallLog {
    counts: Mutex<Counts>,
    used: Notify,
    /// Whether it counts nothing.
    pub is_off: bool,
}

impl CallLog {
    pub fn new(is_off: bool) -> CallLog {
        CallLog { is_off, ..CallLog::default() }
    }

    /// Counts a look-up or a connection, with its outcome and its latency.
    pub fn count_attempt(&self, kind: AttemptKind, target: &str, result: (&'static str, u64)) {
        lock(&self.counts).attempts.record((kind, target), result, 1, now_us());
        self.used.notify_one();
    }

    pub fn set_holds(&self, holds: Vec<Hold>) {
        let mut counts = lock(&self.counts);
        if counts.holds != holds {
            counts.holds = holds;
            self.used.notify_one();
        }
    }

    /// Counts a connection that reached no instance of a job.
    pub fn record_unreached(&self, service: String, status: u16, latency_us: u64) {
        let outcome = Outcome::Timed { status, latency_us };
        let call = Call { protocol: "", outcome, statement: None, error: None };
        self.count(&Arc::new((service, String::new())), &call, 1);
    }

    /// Counts a call `weight` times. Skips a callee without a job name.
    pub fn count(&self, callee: &Callee, call: &Call, weight: u64) {
        if self.is_off || callee.0.is_empty() {
            return;
        }
        let mut counts = lock(&self.counts);
        counts.events.add(callee, call, weight, synod_clock::now_ms);

        // FastCGI and HTTP/2 carry pages, which are judged as those of HTTP are, and not as queries.
        let protocol = if [FASTCGI, HTTP2].contains(&call.protocol) { "" } else { call.protocol };
        if let Some(tallies) = row(&mut counts.requests, callee, ROWS_MAX) {
            let (tally, abandoned) = tallies.entry(protocol).or_default();
            match call.outcome {
                Outcome::Timed { status, latency_us } => {
                    tally.record_times(status, latency_us, weight)
                }
                Outcome::Untimed => tally.classes[CLASSES.len() - 1] += weight,
            }
            if matches!(call.outcome, Outcome::Timed { status: CLIENT_CLOSED_REQUEST, .. }) {
                *abandoned = abandoned.saturating_add(weight);
            }
        }
        if let (FASTCGI, Outcome::Timed { latency_us, .. }) = (call.protocol, call.outcome) {
            let outcome = if call.error.as_deref() == Some("stderr") { "stderr" } else { "ok" };
            let target = (AttemptKind::FastCgi, callee.0.as_str());
            counts.attempts.record(target, (outcome, latency_us), weight, now_us());
        } else if call.protocol == HTTP2 {
            counts.count_method(&callee.0, call, weight);
        } else if call.statement.is_some()
            && let Some(table) = row(&mut counts.statements, &callee.0, DATABASES_MAX)
        {
            table.record(call, weight);
        }
        self.used.notify_one();
    }

    /// Evicts idle rows, and writes the rest into a bundle if they have changed.
    fn save(&self, dir: &Path, saved: &mut Saved) {
        let (calls, statements) = lock(&self.counts).snapshot();
        save(&dir.join(CALLS_FILE), calls, &mut saved.0);
        save(&dir.join(STATEMENTS_FILE), statements, &mut saved.1);
        let methods = snapshot_tables(&mut lock(&self.counts).methods);
        save(&dir.join(METHODS_FILE), methods, &mut saved.4);
        let attempts = lock(&self.counts).attempts.snapshot(now_us());
        save(&dir.join(ATTEMPTS_FILE), attempts, &mut saved.2);
        let holds = lock(&self.counts).holds.clone();
        save(&dir.join(HOLDS_FILE), holds, &mut saved.3);

        // Without the position, the events only stay longer.
        let shipped = CallOutbox::new(dir).shipped().unwrap_or(0);
        let events = lock(&self.counts).events.end_period(shipped);
        save(&dir.join(EVENTS_FILE), events, &mut saved.5);
    }

    /// Keeps the files in a bundle current.
    pub async fn keep_saved(self: Arc<CallLog>, dir: PathBuf) {
        let mut saved = Saved::default();
        loop {
            let _ = tokio::time::timeout(ROW_RETENTION / 10, self.used.notified()).await;
            tokio::time::sleep(SAVE_INTERVAL).await;
            self.save(&dir, &mut saved);
        }
    }
}

impl Counts {
    fn count_method(&mut self, service: &String, call: &Call, weight: u64) {
        let Outcome::Timed { status, .. } = call.outcome else { return };
        let is_method = call.statement.as_ref().is_some_and(|page| page.starts_with("POST /"));
        let is_error = status >= 400 && status != CLIENT_CLOSED_REQUEST;

        if is_method && let Some(table) = row(&mut self.methods, service, DATABASES_MAX) {
            let error = is_error.then_some(Text::Fixed(CLASSES[class_of(status)]));
            table.record(&Call { error, ..call.clone() }, weight);
        }
    }

    fn snapshot(&mut self) -> (Vec<Calls>, Vec<StatementCalls>) {
        self.requests.retain(|_, (_, used)| used.elapsed() <= ROW_RETENTION);

        let mut calls = Vec::new();
        for (callee, (tallies, _)) in &self.requests {
            let (service, instance) = &**callee;
            for (protocol, (tally, abandoned)) in tallies {
                let fine = tally.fine.iter().copied().enumerate();
                calls.push(Calls {
                    service: service.clone(),
                    instance: instance.clone(),
                    protocol: (*protocol).to_owned(),
                    abandoned: *abandoned,
                    classes: tally.classes,
                    buckets: tally.buckets,
                    fine: fine.filter(|(_, count)| *count > 0).collect(),
                    sum_us: tally.sum_us,
                });
            }
        }
        (calls, snapshot_tables(&mut self.statements))
    }
}

fn snapshot_tables(tables: &mut Rows<String, StatementTable>) -> Vec<StatementCalls> {
    tables.retain(|_, (_, used)| used.elapsed() <= ROW_RETENTION);

    let mut rows = Vec::new();
    for (service, (table, _)) in tables {
        table.tick(now_us());
        rows.extend(table.rows().map(|(statement, counts)| StatementCalls {
            service: service.clone(),
            statement: statement.to_owned(),
            calls: counts.calls,
            sum_us: counts.sum_us,
            errors: counts.errors.clone(),
        }));
    }
    rows
}

/// Times the requests of a connection that a relay carries.
pub(super) struct Meter<'a> {
    log: &'a CallLog,
    callee: Callee,
    parser: Parser,
    /// The side that is to blame for a request that gets no response.
    closer: Side,
}

impl<'a> Meter<'a> {
    pub fn new(log: &'a CallLog, callee: Callee) -> Meter<'a> {
        let parser = if log.is_off { Parser::opaque() } else { Parser::default() };
        Meter { log, callee, parser, closer: Side::Client }
    }

    pub fn observe(&mut self, side: Side, bytes: &[u8], arrived_us: u64) {
        self.parse(|parser, calls| parser.feed(side, bytes, arrived_us, calls));
    }

    /// Returns how many of a side's next bytes may go to [`Meter::skip`].
    pub fn skippable(&mut self, side: Side) -> usize {
        self.parser.skippable(side)
    }

    /// Notes that bytes have passed unseen.
    pub fn skip(&mut self, side: Side, count: usize) {
        self.parse(|parser, calls| parser.skip(side, count, now_us(), calls));
    }

    /// Notes that a side has closed or reset the connection.
    pub fn note_end(&mut self, side: Side) {
        if side == Side::Server {
            self.closer = side;
        }
    }

    fn parse(&mut self, step: impl FnOnce(&mut Parser, &mut Vec<Call>)) {
        let mut calls = Vec::new();
        // A bug in a parser must not end the connection.
        if catch_unwind(AssertUnwindSafe(|| step(&mut self.parser, &mut calls))).is_err() {
            self.parser = Parser::opaque();
        }
        calls.iter().for_each(|call| self.log.count(&self.callee, call, 1));
    }
}

impl Drop for Meter<'_> {
    fn drop(&mut self) {
        let closer = self.closer;
        self.parse(|parser, calls| calls.extend(parser.close(closer, now_us())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replays a connection, in which `>` marks what the container sends, and returns the counts.
    fn classes(script: &[&str]) -> [u64; CLASSES.len()] {
        let log = CallLog::default();
        let dir = tempfile::tempdir().unwrap();
        let callee = Arc::new(("db".to_owned(), "0@n1".to_owned()));
        let mut meter = Meter::new(&log, callee);
        for step in script {
            match step.strip_prefix('>') {
                Some(sent) => meter.observe(Side::Client, sent.as_bytes(), 0),
                None => meter.observe(Side::Server, step.as_bytes(), 0),
            }
        }
        meter.closer = Side::Server;
        drop(meter);
        log.save(dir.path(), &mut Saved::default());
        Calls::load(dir.path())[0].tally().classes
    }

    #[test]
    fn call_that_the_container_gives_up_on_is_counted_as_abandoned() {
        let log = CallLog::default();
        let dir = tempfile::tempdir().unwrap();
        let mut meter = Meter::new(&log, Arc::new(("api".to_owned(), "0@n1".to_owned())));
        meter.observe(Side::Client, b"GET /a HTTP/1.1\r\n\r\n", 0);
        meter.observe(Side::Server, b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n", 0);
        meter.observe(Side::Client, b"GET /b HTTP/1.1\r\n\r\n", 0);
        meter.closer = Side::Client;
        drop(meter);

        log.save(dir.path(), &mut Saved::default());
        let calls = &Calls::load(dir.path())[0];
        assert_eq!((calls.tally().classes[3], calls.abandoned), (2, 1));
    }

    #[test]
    fn requests_are_detected_in_http_and_other_protocols() {
        let http = [
            ">POST /a HTTP/1.1\r\n",
            ">body",
            "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 201 Created\r\n\r\n",
            "HTTP/1.1 500 in a body",
            ">GET /b HTTP/1.1\r\n",
            "HTTP/1.0 404 Not Found\r\n",
            ">GET /c HTTP/1.1\r\n",
        ];
        assert_eq!(classes(&http), [0, 1, 0, 1, 1, 0]);
        let upgraded = [">GET / HTTP/1.1\r\n", "HTTP/1.1 101 OK\r\n\r\n", ">a", "b", ">c"];
        assert_eq!(classes(&upgraded), [1, 0, 0, 0, 0, 0]);
        let other = ["greeting", ">PING", "PO", "NG", ">GET /key", "value", ">QUIT"];
        assert_eq!(classes(&other), [0, 0, 0, 0, 0, 2]);
    }

    #[test]
    fn grpc_calls_count_as_requests_and_by_method_but_not_as_statements() {
        let log = CallLog::default();
        let dir = tempfile::tempdir().unwrap();
        for (status, weight) in [(200, 4), (500, 6), (404, 1)] {
            let outcome = Outcome::Timed { status, latency_us: 10 };
            let statement = Some("POST /shop.Cart/Add".into());
            let call = Call { protocol: HTTP2, outcome, statement, error: None };
            log.count(&Arc::new(("cart".to_owned(), "0@n1".to_owned())), &call, weight);
        }
        log.save(dir.path(), &mut Saved::default());

        let [calls] = &Calls::load(dir.path())[..] else { panic!("not one row") };
        assert_eq!((&*calls.protocol, calls.tally().classes), ("", [0, 4, 0, 1, 6, 0]));
        assert_eq!(calls.tally().fine.iter().sum::<u64>(), 11);
        let [MethodCalls { tally, .. }] = &MethodCalls::load(dir.path())[..] else { panic!() };
        assert_eq!([tally.requests, tally.client_errors, tally.server_errors], [11, 1, 6]);
        assert_eq!(load_statements(dir.path()), []);
    }

    #[test]
    fn sampled_call_counts_with_its_weight() {
        let log = CallLog::default();
        let dir = tempfile::tempdir().unwrap();
        let mut parser = Parser::default();
        let mut calls = Vec::new();
        parser.feed(Side::Client, b"*2\r\n$4\r\nincr\r\n$3\r\nkey\r\n", 0, &mut calls);
        parser.feed(Side::Server, b"-OOM no room\r\n", 5, &mut calls);
        log.count(&Arc::new(("cache".to_owned(), "0@n1".to_owned())), &calls[0], 30);
        log.save(dir.path(), &mut Saved::default());
        let [row] = &load_statements(dir.path())[..] else { panic!("not one row") };
        assert_eq!((&*row.statement, row.calls, row.errors["OOM"]), ("INCR", 30, 30));
        let tally = Calls::load(dir.path())[0].tally();
        assert_eq!((tally.classes, tally.sum_us), ([0, 0, 0, 0, 30, 0], 150));
    }
}
