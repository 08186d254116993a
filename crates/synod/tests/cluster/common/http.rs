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
    try_http(address, method, path, headers, body.as_bytes()).expect("an answer")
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
    let (status, (_, body)) = parts.ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok((status, body.to_owned()))
}
