//! Keeps browsers from the loopback port that a node has for a container's health checks.
//!
//! The port admits the node's user, and so also any web page that this user visits. Such a page would get
//! past the route's `allow` and its password.

use super::relay::CONNECT_TIMEOUT;
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// The longest head of an HTTP request that is admitted.
const HEAD_BYTES_MAX: usize = 16 << 10;
const PEEK_INTERVAL: Duration = Duration::from_millis(5);
/// A page cannot remove both from its requests.
const BROWSER_HEADERS: [&str; 2] = ["\r\naccept-language:", "\r\norigin:"];

/// Returns whether a connection's first bytes come from a browser, or `None` if further ones decide.
fn is_browser(start: &[u8]) -> Option<bool> {
    let start = String::from_utf8_lossy(start).to_ascii_lowercase();
    // A browser writes the method and the start of the path at once.
    let is_http = start.split_once(' ').is_some_and(|(method, rest)| {
        method.bytes().all(|byte| byte.is_ascii_graphic()) && rest.starts_with('/')
    });
    if !is_http {
        return Some(false);
    }

    let (head, _) = start.split_once("\r\n\r\n").or_else(|| start.split_once("\n\n"))?;
    Some(BROWSER_HEADERS.iter().any(|name| head.contains(name)))
}

/// Fails if the client is a browser. Reads nothing, and returns as soon as the server speaks first.
pub(super) async fn refuse_browser(client: &TcpStream, server: &TcpStream) -> io::Result<()> {
    let mut first = [0];
    let mut head = vec![0; HEAD_BYTES_MAX];
    tokio::select! {
        biased;
        peeked = client.peek(&mut head) => peeked?,
        peeked = server.peek(&mut first) => return peeked.map(drop),
    };

    let decide = async {
        loop {
            let length = client.peek(&mut head).await?;
            match is_browser(&head[..length]) {
                Some(false) => return Ok(()),
                None if length < HEAD_BYTES_MAX => sleep(PEEK_INTERVAL).await,
                Some(true) | None => return Err(io::Error::from(ErrorKind::PermissionDenied)),
            }
        }
    };
    timeout(CONNECT_TIMEOUT, decide).await?
}

#[cfg(test)]
mod tests {
    use super::is_browser;

    #[test]
    fn only_a_whole_head_clears_an_http_client() {
        for (start, expected) in [
            ("GET / HTTP/1.1\r\nHost: a\r\nAccept-Language: en\r\n\r\n", Some(true)),
            ("X /a HTTP/1.1\r\nOrigin: null\r\n\r\n", Some(true)),
            ("POST / HTTP/1.1\r\nHost: a\r\n\r\n\r\norigin: b", Some(false)),
            ("GET /a-long-path", None),
            ("PRI * HTTP/2.0\r\n", Some(false)),
            ("PING\r\n", Some(false)),
            ("", Some(false)),
        ] {
            assert_eq!(is_browser(start.as_bytes()), expected, "{start:?}");
        }
    }
}
