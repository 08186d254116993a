//! Client errors.

use std::fmt;
use synod_facts::{ErrorKind, KIND_HEADER, KeyspaceError};
use tonic::{Code, Status};

/// An error from a client call.
#[derive(Clone, Debug)]
pub enum Error {
    /// An endpoint is invalid.
    BadEndpoint(String),
    /// No endpoint responded. A write may or may not have been applied.
    Unavailable(String),
    /// The lock is held by another session or blocked by a lock-delay.
    Held(String),
    /// The session has ended and lost everything it held.
    SessionOver,
    /// The session is not a candidate in this election.
    NoCandidate(String),
    /// The sequencer is stale: its holder has lost the lock. Nothing was written.
    Stale(String),
    /// A file did not match the writer's precondition. Nothing was written.
    Changed(String),
    /// Another session has registered this service instance.
    Taken(String),
    /// Other clients did not invalidate their cached copies of a file in time. Nothing was written.
    Cached(String),
    /// The cluster refused for another reason.
    Refused(Status),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::BadEndpoint(e) => write!(f, "{e}"),
            Error::Unavailable(e) => write!(f, "no endpoint answers ({e})"),
            Error::Held(e)
            | Error::Stale(e)
            | Error::NoCandidate(e)
            | Error::Changed(e)
            | Error::Taken(e)
            | Error::Cached(e) => write!(f, "{e}"),
            Error::SessionOver => {
                write!(f, "the session has ended and released everything it held")
            }
            Error::Refused(status) => write!(f, "{}", status.message()),
        }
    }
}

impl std::error::Error for Error {}

/// Prefix of Synod's own error messages.
const SYNOD_PREFIX: &str = "synod: ";

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        let message = status.message();
        let message = message.strip_prefix(SYNOD_PREFIX).unwrap_or(message).to_owned();

        match status_kind(&status) {
            ErrorKind::Unavailable => Error::Unavailable(message),
            ErrorKind::FileCached => Error::Cached(message),
            ErrorKind::StaleSequencer => Error::Stale(message),
            ErrorKind::NoCandidate => Error::NoCandidate(message),
            ErrorKind::FileChanged | ErrorKind::NoFile => Error::Changed(message),
            ErrorKind::InstanceTaken => Error::Taken(message),
            ErrorKind::SessionOver => Error::SessionOver,
            _ if matches!(status.code(), Code::Aborted | Code::DeadlineExceeded) => {
                Error::Held(message)
            }
            _ => Error::Refused(Status::with_metadata(
                status.code(),
                message,
                status.metadata().clone(),
            )),
        }
    }
}

impl Error {
    /// Returns the kind, which also tells apart the reasons for [`Error::Refused`].
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::BadEndpoint(_) => ErrorKind::Invalid,
            Error::Unavailable(_) => ErrorKind::Unavailable,
            Error::Held(_) => ErrorKind::Conflict,
            Error::SessionOver => ErrorKind::SessionOver,
            Error::NoCandidate(_) => ErrorKind::NoCandidate,
            Error::Stale(_) => ErrorKind::StaleSequencer,
            Error::Changed(_) => ErrorKind::FileChanged,
            Error::Taken(_) => ErrorKind::InstanceTaken,
            Error::Cached(_) => ErrorKind::FileCached,
            Error::Refused(status) => status_kind(status),
        }
    }
}

impl From<Error> for synod_facts::Error {
    fn from(error: Error) -> synod_facts::Error {
        synod_facts::Error::new(error.kind(), error.to_string())
    }
}

impl From<Error> for KeyspaceError {
    fn from(error: Error) -> KeyspaceError {
        match error {
            Error::Unavailable(reason) => KeyspaceError::Unavailable(reason),
            other => KeyspaceError::Failed(other.into()),
        }
    }
}

/// Returns the kind of a failed call.
pub fn status_kind(status: &Status) -> ErrorKind {
    if is_unanswered(status) {
        return ErrorKind::Unavailable;
    }
    if status.code() == Code::PermissionDenied {
        return ErrorKind::Denied;
    }

    match status.metadata().get(KIND_HEADER).and_then(|name| name.to_str().ok()) {
        Some(name) => ErrorKind::from_name(name),
        None => ErrorKind::Other,
    }
}

/// Transport error for a response that is not HTTP/2: HTTP/1, or a TLS reply to a plaintext
/// request.
const NOT_HTTP2: &str = "frame with invalid size";
/// Error message for an endpoint that does not speak plaintext gRPC.
pub const NO_GRPC: &str = "it does not speak plaintext gRPC: check that this is a client address, and whether it \
     requires TLS";
/// Transport errors for a connection that closed during a call.
const BROKEN_CONNECTION: [&str; 5] = [
    "broken pipe",
    "connection reset",
    "unexpected end of file",
    "connection closed",
    "peer closed connection",
];
/// Error message for a connection that closed during a call.
pub const WENT_AWAY: &str = "the connection closed before the node responded";

/// Describes a failed call by its root cause, or else by the server's message.
pub fn reason(status: &Status) -> String {
    describe(status, WENT_AWAY)
}

/// Like [`reason`], with the words for a connection that has closed.
pub(crate) fn describe(status: &Status, if_closed: &str) -> String {
    let mut cause = std::error::Error::source(status);
    while let Some(deeper) = cause.and_then(|c| c.source()) {
        cause = Some(deeper);
    }
    let Some(cause) = cause else {
        let message = status.message();
        return message.strip_prefix(SYNOD_PREFIX).unwrap_or(message).to_owned();
    };
    let cause = cause.to_string();
    let lower = cause.to_ascii_lowercase();
    if lower.contains(NOT_HTTP2) {
        return NO_GRPC.into();
    }
    // A server that shuts down cancels in-flight calls with this message.
    let stopped = lower.contains("not a result of an error");
    if stopped || BROKEN_CONNECTION.iter().any(|broken| lower.contains(broken)) {
        if_closed.into()
    } else {
        cause
    }
}

/// Returns whether the call got no definite answer: no server was reachable, the connection broke,
/// or the cell had no leader in time.
pub(crate) fn is_unanswered(status: &Status) -> bool {
    // Transport errors have a source; server errors do not.
    status.code() == Code::Unavailable
        || std::error::Error::source(status).is_some()
        || is_learner_rejection(status)
}

/// Error from a non-voting member. The call had no effect and can be retried elsewhere.
const LEARNER_REJECTION: &str = "rpc not supported for learner";

/// Returns whether a learner rejected the call. etcd's API signals this only in the message.
pub(crate) fn is_learner_rejection(status: &Status) -> bool {
    status.message().ends_with(LEARNER_REJECTION)
}

#[cfg(test)]
mod tests {
    use super::{Error, ErrorKind, KIND_HEADER, Status};
    use crate::Client;
    use std::time::Duration;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    /// An HTTP/2 SETTINGS frame and a SETTINGS acknowledgement.
    const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 4, 1, 0, 0, 0, 0];
    /// An HTTP/2 GOAWAY frame.
    const GO_AWAY: &[u8] = &[0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

    /// Returns the client's error for a server that sends these bytes and closes the connection,
    /// immediately or after a short delay.
    async fn error_text(response: Vec<u8>, at_once: bool, has_answered: bool) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        synod_task::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut buffer = [0; 4096];
                let _ = stream.read(&mut buffer).await;
                let _ = stream.write_all(&response).await;
                if !at_once {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        });
        let client = Client::connect([address]).await.unwrap();
        if has_answered {
            client.endpoints.mark_responded(0);
        }
        client.get("x").await.expect_err("no answer").to_string()
    }

    #[tokio::test]
    async fn errors_distinguish_disconnect_from_wrong_protocol() {
        let http = b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\n".to_vec();
        // A fatal TLS alert: the client sent no valid handshake.
        let tls = vec![0x15, 3, 3, 0, 2, 2, 0x16];
        for other in [http, tls] {
            let error_text = error_text(other, false, true).await;
            assert!(error_text.contains(super::NO_GRPC), "{error_text}");
        }
        for stops in [Vec::new(), SETTINGS.to_vec(), [SETTINGS, GO_AWAY].concat()] {
            for at_once in [false, true] {
                let closed = error_text(stops.clone(), at_once, true).await;
                assert!(closed.contains(super::WENT_AWAY), "{stops:?}: {closed}");
                // A TLS server may close a plaintext connection silently.
                let no_grpc_error = error_text(stops.clone(), at_once, false).await;
                assert!(no_grpc_error.contains(super::NO_GRPC), "{stops:?}: {no_grpc_error}");
            }
        }
    }

    #[test]
    fn kind_decides_and_words_do_not() {
        let error = |kind: Option<&str>, message: &str| {
            let mut status = Status::failed_precondition(message);
            if let Some(kind) = kind {
                status.metadata_mut().insert(KIND_HEADER, kind.parse().unwrap());
            }
            Error::from(status)
        };

        assert!(matches!(error(Some("stale_sequencer"), "reworded"), Error::Stale(_)));
        assert!(matches!(error(None, "the sequencer is stale"), Error::Refused(_)));
        assert!(matches!(error(Some("other"), "the sequencer is stale"), Error::Refused(_)));
        assert_eq!(error(Some("not_sealed"), "reworded").kind(), ErrorKind::NotSealed);
    }
}
