//! Minimal HTTP/1.1 client for a node's HTTP endpoints.

use crate::{Access, WENT_AWAY, address_of};
use std::io::{Error, Result};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// An HTTP response: status, head and body.
pub type Page = (u16, String, Vec<u8>);

impl Access {
    /// Sends a GET request to a node.
    pub async fn get(&self, url: &str, path: &str) -> Result<Page> {
        let who = self.header_at(url).map(|who| format!("Authorization: {who}\r\n"));
        let (who, address) = (who.unwrap_or_default(), address_of(url));
        match self.connect_inside() {
            Some(stream) => read_page(stream, address, path, &who).await,
            None => read_page(self.dial(url, "http/1.1").await?, address, path, &who).await,
        }
    }
}

/// Sends a GET request over `stream`. `who` is an extra header line, or empty.
pub async fn read_page(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    address: &str,
    path: &str,
    who: &str,
) -> Result<Page> {
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n{who}Connection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    let end = answer.windows(4).position(|four| four == b"\r\n\r\n").unwrap_or(answer.len());
    let head = String::from_utf8_lossy(&answer[..end]).into_owned();
    let status = head.split_ascii_whitespace().nth(1).and_then(|s| s.parse().ok());
    let length = head.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("content-length").then(|| value.trim().parse::<usize>().ok())?
    });
    if answer.is_empty() || length.is_some_and(|length| answer.len() < end + 4 + length) {
        return Err(Error::other(WENT_AWAY));
    }
    match status {
        Some(status) if end < answer.len() => Ok((status, head, answer.split_off(end + 4))),
        _ => Err(Error::other("it does not speak HTTP in the plain: does it want TLS?")),
    }
}
