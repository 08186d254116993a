//! Request traces: how a request was routed, which instances it reached and who responded. Recent
//! traces are kept; failed, retried and slow ones are kept longer.
//!
//! Traces cannot be listed, only looked up by the ID that clients and instances receive in
//! `X-Request-Id`.

use crate::directory::Directory;
use crate::fields::{Fields, Name};
use crate::page::standing;
use http::{Method, StatusCode};
use serde_json::{Value, json};
use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Maximum bytes in a client-supplied ID, and in a stored host or path.
const TEXT_MAX: usize = 128;
/// Capacity of each of the two queues: normal and problem requests.
const KEPT: usize = 1_000;
/// Latency at which a request counts as a problem.
const SLOW: Duration = Duration::from_secs(1);

/// nginx's status for a client that disconnected before the response.
const CLIENT_WENT: u16 = 499;

/// One attempt to send a request to an instance.
pub(crate) struct Attempt {
    pub instance: String,
    pub begun: Instant,
    /// `None` while in progress.
    pub took: Option<Duration>,
    /// Failure reason; empty on success.
    pub failure: String,
}

impl Attempt {
    /// Starts an attempt now.
    pub fn begin(instance: &str) -> Attempt {
        let (instance, failure) = (instance.to_owned(), String::new());
        Attempt { instance, begun: Instant::now(), took: None, failure }
    }

    pub fn end(&mut self, failure: &str) {
        self.took = Some(self.begun.elapsed());
        failure.clone_into(&mut self.failure);
    }
}

/// The trace of an in-flight request. It is stored when the response starts or the client
/// disconnects.
pub(crate) struct OpenAccount<'a> {
    all: &'a Accounts,
    pub account: Account,
    answered: bool,
}

impl OpenAccount<'_> {
    fn take(&mut self) -> Account {
        self.answered = true;
        let empty = Account::at(self.account.begun);
        std::mem::replace(&mut self.account, empty)
    }

    /// Stores the trace as the response starts, and returns the latency.
    pub fn answered(mut self, status: StatusCode) -> Duration {
        let account = self.take();
        self.all.keep(account, status)
    }
}

impl Drop for OpenAccount<'_> {
    fn drop(&mut self) {
        if self.answered {
            return;
        }
        let mut account = self.take();
        match account.attempts.last_mut().filter(|attempt| attempt.took.is_none()) {
            Some(attempt) => attempt.end("the client went before it answered"),
            None => account.refused = "the client went before an instance had it".into(),
        }
        self.all.keep(account, StatusCode::from_u16(CLIENT_WENT).unwrap_or_default());
    }
}

/// The trace of a request up to the start of its response.
pub(crate) struct Account {
    /// Unique sequence number.
    pub number: u64,
    pub id: String,
    begun: Instant,
    method: Method,
    host: String,
    path: String,
    /// Target service; empty if none matched.
    pub service: String,
    pub attempts: Vec<Attempt>,
    /// Reason for a proxy-generated response; otherwise empty.
    pub refused: String,
    status: StatusCode,
    took: Duration,
}

fn short(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_MAX)].to_owned()
}

impl Account {
    /// Starts the trace of an incoming request.
    pub fn new(id: String, method: &Method, host: Option<&str>, path: &str) -> Account {
        let (method, host, path) = (method.clone(), short(host.unwrap_or_default()), short(path));
        Account { id, method, host, path, ..Account::at(Instant::now()) }
    }

    fn at(begun: Instant) -> Account {
        Account {
            number: 0,
            id: String::new(),
            begun,
            method: Method::GET,
            host: String::new(),
            path: String::new(),
            service: String::new(),
            attempts: Vec::new(),
            refused: String::new(),
            status: StatusCode::OK,
            took: Duration::ZERO,
        }
    }

    fn is_in_trouble(&self) -> bool {
        self.status.is_server_error()
            || self.status.as_u16() == CLIENT_WENT
            || self.attempts.len() > 1
            || self.took >= SLOW
    }

    fn told(&self, directory: &Directory) -> Value {
        let attempts = self.attempts.iter().map(|attempt| {
            let ms = millis(attempt.took.unwrap_or_default());
            json!({"instance": attempt.instance, "ms": ms, "failure": attempt.failure})
        });
        let services = directory.services();
        let view = services.get(&self.service).map(|service| service.view());
        let instances = view.iter().flat_map(|view| &view.endpoints).map(|seen| {
            let (name, open) = (&seen.target.name, seen.endpoint.in_flight);
            json!({"instance": name, "open": open, "state": standing(seen)})
        });
        json!({
            "id": self.id, "ago_ms": millis(self.begun.elapsed()), "method": self.method.as_str(),
            "host": self.host, "path": self.path, "service": self.service,
            "route": directory.reason(&self.host, &self.path),
            "policy": directory.settings.balance.policy.name(), "status": self.status.as_u16(),
            "took_ms": millis(self.took), "refused": self.refused,
            "attempts": attempts.collect::<Vec<_>>(), "instances": instances.collect::<Vec<_>>(),
        })
    }
}

fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e4).round() / 10.0
}

#[derive(Default)]
struct Kept {
    latest: VecDeque<Account>,
    in_trouble: VecDeque<Account>,
}

/// The stored traces.
#[derive(Default)]
pub(crate) struct Accounts {
    /// Makes generated IDs unguessable.
    seed: RandomState,
    count: AtomicU64,
    opened: AtomicU64,
    kept: Mutex<Kept>,
}

impl Accounts {
    /// Returns the client's request ID if it is short printable ASCII; otherwise generates one.
    pub fn id(&self, fields: &mut Fields) -> String {
        let plain = |id: &&str| {
            (1..=TEXT_MAX).contains(&id.len()) && id.bytes().all(|b| b.is_ascii_graphic())
        };
        if let Some(given) = fields.text(Name::RequestId).filter(plain) {
            return given.to_owned();
        }
        let number = self.seed.hash_one(self.count.fetch_add(1, Relaxed));
        let digit = |at: u32| char::from(b"0123456789abcdef"[(number >> (4 * at)) as usize & 15]);
        let id: String = (0..16).map(digit).collect();
        fields.set(Name::RequestId, &id);
        id
    }

    /// Begins tracking a request.
    pub fn open(&self, mut account: Account) -> OpenAccount<'_> {
        account.number = self.opened.fetch_add(1, Relaxed);
        OpenAccount { all: self, account, answered: false }
    }

    /// Stores a trace and returns the request's latency.
    fn keep(&self, mut account: Account, status: StatusCode) -> Duration {
        let took = account.begun.elapsed();
        (account.status, account.took) = (status, took);
        let mut kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        let queue = match account.is_in_trouble() {
            true => &mut kept.in_trouble,
            false => &mut kept.latest,
        };
        let oldest = (queue.len() == KEPT).then(|| queue.pop_front());
        queue.push_back(account);
        drop(kept);
        drop(oldest);
        took
    }

    /// Records that a request's response was truncated.
    pub fn broke_off(&self, number: u64) {
        let mut kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        let Kept { latest, in_trouble } = &mut *kept;
        let at = latest.iter().rposition(|account| account.number == number);
        if let Some(account) = at.and_then(|at| latest.remove(at)) {
            if in_trouble.len() == KEPT {
                in_trouble.pop_front();
            }
            in_trouble.push_back(account);
        }
        let account = in_trouble.iter_mut().rfind(|account| account.number == number);
        if let Some(attempt) = account.and_then(|account| account.attempts.last_mut()) {
            attempt.end("its answer began, and ended before it was whole");
        }
    }

    /// Returns the latest trace with this ID as JSON.
    pub fn tell(&self, directory: &Directory, id: &str) -> Option<Value> {
        let kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        let all = kept.latest.iter().chain(&kept.in_trouble).filter(|account| account.id == id);
        all.max_by_key(|account| account.begun).map(|account| account.told(directory))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_has_an_id() {
        let all = Accounts::default();
        let id = |given: Option<&'static str>| {
            let mut fields = Fields::of(given.map(|given| ("x-request-id", given)).as_slice());
            let id = all.id(&mut fields);
            assert_eq!(fields.written(), format!("x-request-id: {id}\r\n"));
            id
        };
        assert_eq!(id(Some("my-own/7")), "my-own/7");
        let (first, second, unfit) = (id(None), id(None), id(Some("a b")));
        assert!(first != second && first.len() == 16 && unfit.len() == 16);
    }

    #[test]
    fn trouble_is_kept_longer() {
        let all = Accounts::default();
        let keep = |id: &str, status| {
            let account = Account::new(id.into(), &Method::GET, None, "/");
            all.keep(account, status);
        };
        keep("bad", StatusCode::BAD_GATEWAY);
        keep("good", StatusCode::OK);
        (0..KEPT).for_each(|n| keep(&n.to_string(), StatusCode::OK));
        let directory = Directory::new(crate::Settings::default());
        let told = |id: &str| all.tell(&directory, id).map(|told| told["status"].clone());
        assert_eq!((told("bad"), told("good")), (Some(json!(502)), None));
        assert_eq!(told("999"), Some(json!(200)));
    }
}
