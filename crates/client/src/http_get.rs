//! Minimal HTTP/1.1 client for a node's HTTP endpoints.

use crate::{Access, Client, WENT_AWAY, address_of};
use std::io::{Error, Result};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// An HTTP response: status, head and body.
pub type Page = (u16, String, Vec<u8>);

/// Per-endpoint timeout of [`Client::fetch`].
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

impl Client {
    /// Returns the body of a node's HTTP page. Tries each endpoint until one responds with status
    /// 200, and otherwise returns the last failure.
    pub async fn fetch(&self, path: &str) -> Result<Vec<u8>> {
        let (first, count) = (self.endpoints.current().0, self.endpoints.count());
        let mut failure = String::new();
        for number in (first..count).chain(0..first) {
            let url = self.endpoints.name(number);
            let request = self.endpoints.access.get(url, path);
            let reason = match tokio::time::timeout(FETCH_TIMEOUT, request).await {
                Ok(Ok((200, _, body))) => return Ok(body),
                Ok(Ok((status, _, body))) => {
                    format!("status {status}: {}", String::from_utf8_lossy(&body).trim())
                }
                Ok(Err(e)) => e.to_string(),
                Err(_) => "timed out".to_owned(),
            };
            failure = format!("{}{path}: {reason}", address_of(url));
        }
        Err(Error::other(failure))
    }

    /// Returns the file with the CAs that this client trusts.
    pub fn ca_file(&self) -> Option<&std::path::Path> {
        self.endpoints.access.ca_file()
    }
}

impl Access {
    /// Sends a GET request to a node.
    pub async fn get(&self, url: &str, path: &str) -> Result<Page> {
        self.request(url, path, None).await
    }

    /// Sends a POST request to a node.
    pub async fn post(&self, url: &str, path: &str, body: &[u8]) -> Result<Page> {
        self.request(url, path, Some(body)).await
    }

    async fn request(&self, url: &str, path: &str, body: Option<&[u8]>) -> Result<Page> {
        let authorization =
            self.header_at(url).map(|authorization| format!("Authorization: {authorization}\r\n"));
        let (authorization, address) = (authorization.unwrap_or_default(), address_of(url));
        match self.connect_in_process() {
            Some(stream) => exchange(stream, address, path, &authorization, body).await,
            None => {
                let stream = self.dial(url, "http/1.1").await?;
                exchange(stream, address, path, &authorization, body).await
            }
        }
    }
}

/// Sends a GET request over `stream`. `authorization` is an extra header line, or empty.
pub async fn read_page(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    address: &str,
    path: &str,
    authorization: &str,
) -> Result<Page> {
    exchange(stream, address, path, authorization, None).await
}

/// Sends a request over `stream`: a POST if it has a body, and otherwise a GET.
async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    address: &str,
    path: &str,
    authorization: &str,
    body: Option<&[u8]>,
) -> Result<Page> {
    let (method, length) = match body {
        Some(body) => ("POST", format!("Content-Length: {}\r\n", body.len())),
        None => ("GET", String::new()),
    };
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: {address}\r\n{authorization}{length}Connection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    stream.write_all(body.unwrap_or_default()).await?;
    // The TLS layer may still buffer the end of a large body.
    stream.flush().await?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    let head_end =
        response.windows(4).position(|four| four == b"\r\n\r\n").unwrap_or(response.len());
    let head = String::from_utf8_lossy(&response[..head_end]).into_owned();
    let status = head.split_ascii_whitespace().nth(1).and_then(|s| s.parse().ok());
    let length = head.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("content-length").then(|| value.trim().parse::<usize>().ok())?
    });
    if response.is_empty() || length.is_some_and(|length| response.len() < head_end + 4 + length) {
        return Err(Error::other(WENT_AWAY));
    }
    match status {
        Some(status) if head_end < response.len() => {
            Ok((status, head, response.split_off(head_end + 4)))
        }
        _ => Err(Error::other("the endpoint does not speak plaintext HTTP and may require TLS")),
    }
}
