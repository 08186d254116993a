//! A minimal HTTP/1 client.

use std::io::{self, Read, Write};
use std::net::TcpStream;

/// Sends a request, and returns the status and body.
pub fn http(address: &str, method: &str, path: &str, body: &str) -> (u16, String) {
    http_with(address, method, path, "", body)
}

/// Sends a request with extra header lines.
pub fn http_with(
    address: &str,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> (u16, String) {
    try_http(address, method, path, headers, body.as_bytes()).unwrap()
}

/// Sends a request, and returns I/O errors instead of panicking.
pub fn try_http(
    address: &str,
    method: &str,
    path: &str,
    headers: &str,
    body: &[u8],
) -> io::Result<(u16, String)> {
    let mut stream = TcpStream::connect(address)?;
    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{headers}Content-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(&[head.as_bytes(), body].concat())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let status = answer.split(' ').nth(1).and_then(|s| s.parse().ok());
    let parts = status.zip(answer.split_once("\r\n\r\n"));
    let (status, (head, body)) = parts.ok_or(io::ErrorKind::UnexpectedEof)?;
    let is_chunked = head.to_ascii_lowercase().contains("transfer-encoding: chunked");
    Ok((status, if is_chunked { join_chunks(body) } else { body.to_owned() }))
}

/// Decodes a chunked body, as far as it is complete.
fn join_chunks(mut rest: &str) -> String {
    let next_chunk = || {
        let (size, after) = rest.split_once("\r\n")?;
        let (chunk, after) = after.split_at_checked(usize::from_str_radix(size, 16).ok()?)?;
        rest = after.strip_prefix("\r\n")?;
        Some(chunk)
    };
    std::iter::from_fn(next_chunk).collect()
}
