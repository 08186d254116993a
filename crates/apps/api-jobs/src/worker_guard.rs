//! Authorizes requests to read a worker's task output or to run commands in its tasks.
//!
//! A cluster with users requires a [ticket](crate::tickets). The worker's key is accepted only
//! while the cluster issues no tickets, because it has no users. If no node says so, access is
//! denied.

use crate::tickets::{INVALID, NO_USERS, VALID, VERIFY_EXEC_PATH, VERIFY_PATH, query_param};
use futures_util::future::join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use synod_client::http::get_over;
use synod_client::{Access, address_of};
use synod_http::{Admission, Caller, Guard, Rejection, Request};
use synod_jobs::api::EXEC_PATH;
use synod_kv_coordination::{ErrorCode, RequiredAccess};

/// Tells whether a node keeps strangers from storing jobs. The body is one of the two words below.
pub const TRUST_PATH: &str = "/synod/job/trust";
pub const TRUSTED: &str = "trusted";
pub const UNTRUSTED: &str = "untrusted";

/// Timeout for one node to verify a ticket.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Valid,
    Invalid,
    /// The cluster issues no tickets.
    NoTickets,
    Unreachable,
}

/// Verifies tickets with the cluster's nodes.
pub struct Verifier {
    endpoints: Vec<String>,
    access: Access,
    /// The endpoint that responded last, which is tried first.
    preferred: AtomicUsize,
}

impl Verifier {
    /// Creates a verifier that asks the nodes at these endpoints.
    pub fn new(endpoints: Vec<String>, access: Access) -> Verifier {
        Verifier { endpoints, access, preferred: AtomicUsize::new(0) }
    }

    /// Returns whether the cluster is known to issue tickets.
    pub async fn uses_tickets(&self) -> bool {
        self.verify("", "").await == Verdict::Invalid
    }

    /// Returns whether the worker may run the cluster's jobs, or `None` if no node says so. One node
    /// that admits strangers is enough to refuse.
    pub async fn is_trusted(&self) -> Option<bool> {
        if self.uses_tickets().await {
            return Some(true);
        }

        let questions: Vec<_> = self.endpoints.iter().map(|one| self.is_trusted_at(one)).collect();
        join_all(questions).await.into_iter().flatten().min()
    }

    async fn is_trusted_at(&self, endpoint: &str) -> Option<bool> {
        let response = tokio::time::timeout(VERIFY_TIMEOUT, self.fetch(endpoint, TRUST_PATH));
        match response.await.ok()?? {
            (200, body) if body == TRUSTED => Some(true),
            (200, body) if body == UNTRUSTED => Some(false),
            _ => None,
        }
    }

    /// Returns whether a node says that a running command's user has lost the right to it.
    pub(crate) async fn is_revoked(&self, request: &str, ticket: &str) -> bool {
        self.verify_at(crate::tickets::RECHECK_EXEC_PATH, request, ticket).await == Verdict::Invalid
    }

    async fn verify(&self, run: &str, ticket: &str) -> Verdict {
        self.verify_at(VERIFY_PATH, run, ticket).await
    }

    async fn verify_at(&self, endpoint: &str, subject: &str, ticket: &str) -> Verdict {
        let path = format!("{endpoint}?task={}&ticket={}", url_encode(subject), url_encode(ticket));
        let first = self.preferred.load(Relaxed);
        let count = self.endpoints.len();
        for offset in 0..count {
            let index = (first + offset) % count;
            let response =
                tokio::time::timeout(VERIFY_TIMEOUT, self.fetch(&self.endpoints[index], &path));
            let Ok(Some((status, body))) = response.await else { continue };
            let verdict = match (status, body.as_str()) {
                (200, VALID) => Verdict::Valid,
                (200, INVALID) => Verdict::Invalid,
                (200, NO_USERS) => Verdict::NoTickets,
                _ => continue,
            };
            self.preferred.store(index, Relaxed);
            return verdict;
        }
        Verdict::Unreachable
    }

    /// Sends no password, because the endpoint is public.
    async fn fetch(&self, endpoint: &str, path: &str) -> Option<(u16, String)> {
        let stream = self.access.dial(endpoint, "http/1.1").await.ok()?;
        let (status, _, body) = get_over(stream, address_of(endpoint), path).await.ok()?;
        Some((status, String::from_utf8(body).ok()?))
    }
}

fn url_encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

/// The guard of a worker's listener.
pub struct OutputGuard {
    /// Checks tickets.
    pub verifier: Arc<Verifier>,
    /// The `Authorization` header that holds the worker's key.
    pub key_header: String,
}

impl Guard for OutputGuard {
    fn admit(&self, request: &Request, _: RequiredAccess, caller: &mut Caller) -> Admission {
        let header = request.headers().get("authorization");
        let has_key = header.is_some_and(|header| header.as_bytes() == self.key_header.as_bytes());
        let (endpoint, subject) = match request.uri().path() {
            EXEC_PATH => (VERIFY_EXEC_PATH, query_param(request, "request")),
            _ => (VERIFY_PATH, query_param(request, "task")),
        };
        let ticket = query_param(request, "ticket");
        if !has_key && ticket.is_empty() {
            return Admission::Reject(rejection(Verdict::Invalid));
        }
        let verifier = self.verifier.clone();
        let principal = caller.identity.clone();
        Admission::Deferred(Box::pin(async move {
            match verifier.verify_at(endpoint, &subject, &ticket).await {
                Verdict::Valid => Ok(principal),
                Verdict::NoTickets if has_key => Ok(principal),
                other => Err(rejection(other)),
            }
        }))
    }
}

fn rejection(verdict: Verdict) -> Rejection {
    let reason = match verdict {
        Verdict::Unreachable => "the worker cannot reach a node to verify the request",
        _ => {
            "the request is not authorized: use `synod job logs` from this version, as a user with read access to the job"
        }
    };
    Rejection(ErrorCode::Unauthenticated, reason.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader, Write};

    /// A node that gives these responses, one for each connection, and then stops listening.
    fn node(responses: &'static [(u16, &'static str)]) -> String {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for (status, body) in responses {
                let (mut stream, _) = listener.accept().unwrap();
                let mut head = BufReader::new(&stream).lines().map_while(Result::ok);
                assert!(head.any(|line| line.is_empty()));
                write!(stream, "HTTP/1.1 {status} X\r\n\r\n{body}").unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn key_counts_only_if_a_node_says_that_there_are_no_users() {
        let refusing = node(&[(401, ""), (404, ""), (403, "")]);
        let working = node(&[(401, ""), (200, INVALID), (503, ""), (200, NO_USERS)]);
        let verifier = Verifier::new(vec![refusing, working], Access::default());
        for expected in
            [Verdict::Unreachable, Verdict::Invalid, Verdict::Unreachable, Verdict::NoTickets]
        {
            assert_eq!(verifier.verify("a.0.1", "").await, expected);
        }
    }
}
