//! Clients must not lose requests on closing connections, or responses to rejected uploads.
//! `SYNOD_REQUESTS` sets the number of requests per test. If `SYNOD_HAPROXY` names an HAProxy
//! binary, it gets the same requests and its losses are printed.

use crate::backends::{Web, proxy};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::AsFd;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;
use synod_client::Instance;
use synod_proxy::Settings;
use synod_testkit::scaled;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

const CLIENTS: usize = 8;

fn count() -> usize {
    std::env::var("SYNOD_REQUESTS").map_or(400, |count| count.parse().unwrap())
}

/// Reads until the headers are complete, and returns them with any bytes that followed.
async fn head(stream: &mut TcpStream) -> Option<String> {
    let mut text = Vec::new();
    while !text.windows(4).any(|end| end == b"\r\n\r\n") {
        let mut piece = [0; 4_096];
        match stream.read(&mut piece).await {
            Ok(count @ 1..) => text.extend_from_slice(&piece[..count]),
            _ => return None,
        }
    }
    Some(String::from_utf8_lossy(&text).into_owned())
}

/// Starts an instance that serves each connection with the given function.
async fn instance<F: Future<Output = ()> + Send + 'static>(
    serve: impl Fn(TcpStream) -> F + Send + 'static,
) -> Instance {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream));
        }
    });
    let mut instance = Web::start_ok("a").await.instance("web");
    instance.record.address = address;
    instance
}

/// Sends requests from several concurrent clients, and returns the errors.
async fn run_clients(
    at: SocketAddr,
    send: impl AsyncFn(SocketAddr, usize) -> String + Copy + 'static,
) -> Vec<String> {
    let local = tokio::task::LocalSet::new();
    local
        .run_until(async move {
            let mut clients = JoinSet::new();
            for client in 0..CLIENTS {
                clients.spawn_local(async move {
                    let mut lost = Vec::new();
                    for n in (client..count()).step_by(CLIENTS) {
                        let answer = send(at, n).await;
                        if !answer.is_empty() {
                            lost.push(format!("{n}: {answer}"));
                        }
                    }
                    lost
                });
            }
            clients.join_all().await.concat()
        })
        .await
}

/// A child process that is killed on drop.
struct Peer(Child);

impl Drop for Peer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts HAProxy in front of an instance, reusing backend connections as Synod does.
async fn haproxy(instance: &Instance) -> Option<(Peer, SocketAddr)> {
    let program = std::env::var_os("SYNOD_HAPROXY")?;
    let address =
        TcpListener::bind("127.0.0.1:0").await.and_then(|free| free.local_addr()).unwrap();
    let settings = format!(
        "listen web\n mode http\n timeout connect 2s\n timeout client 60s\n timeout server 60s\n \
         http-reuse always\n bind {address}\n server a {}\n",
        instance.record.address
    );
    let file = std::env::temp_dir().join(format!("synod-haproxy-{}.cfg", address.port()));
    std::fs::write(&file, settings).unwrap();
    let mut command = Command::new(program);
    let peer = Peer(command.args(["-db", "-f"]).arg(&file).stdin(Stdio::null()).spawn().unwrap());
    let listens = async {
        while TcpStream::connect(address).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(scaled(crate::backends::LONG), listens).await.expect("no timeout");
    std::fs::remove_file(file).expect("the file is removed");
    Some((peer, address))
}

/// Returns the errors of the requests that fail. The callback returns an error message, or an empty
/// string on success.
async fn lost_requests(
    instance: Instance,
    send: impl AsyncFn(SocketAddr, usize) -> String + Copy + 'static,
) -> Vec<String> {
    if let Some((_peer, at)) = haproxy(&instance).await {
        println!("HAProxy lost {} of {}", run_clients(at, send).await.len(), count());
    }
    let (proxy, _directory) = proxy(Settings::default(), vec![instance]).await;
    run_clients(proxy.address(), send).await
}

/// The requests that the instance's kernel had accepted when the instance closed the connection. Any
/// proxy may lose those, because it cannot prove that they were not read.
static DISCARDED: Mutex<usize> = Mutex::new(0);

/// Closes a connection, unless a request waits on it. Returns whether it has.
fn close_if_quiet(stream: &TcpStream) -> bool {
    let socket = std::net::TcpStream::from(stream.as_fd().try_clone_to_owned().unwrap());
    let has_request = || socket.peek(&mut [0]).is_ok_and(|length| length > 0);
    if has_request() {
        return false;
    }

    // A request can still arrive before the shutdown, if this thread loses the CPU.
    let mut discarded = DISCARDED.lock().unwrap();
    let _ = socket.shutdown(Shutdown::Both);
    *discarded += usize::from(has_request());
    true
}

/// The instance closes idle connections after 10 to 20 ms, and requests arrive at similar
/// intervals.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_post_is_lost_on_a_closing_connection() {
    let serve = async |mut stream: TcpStream| {
        for n in 0_u64.. {
            let idle_timeout = Duration::from_millis(10 + n % 11);
            if tokio::time::timeout(idle_timeout, stream.readable()).await.is_err()
                && close_if_quiet(&stream)
            {
                return;
            }
            let Some(request) = head(&mut stream).await else { return };
            let mut body = request.split_once("\r\n\r\n").map_or(0, |(_, body)| body.len());
            while body < 5 {
                body += stream.read(&mut [0; 5]).await.unwrap_or(5);
            }
            let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
            if stream.write_all(answer).await.is_err() {
                return;
            }
        }
    };
    let lost = lost_requests(instance(serve).await, async |at, n| {
        tokio::time::sleep(Duration::from_millis((n % 23) as u64)).await;
        let mut stream = TcpStream::connect(at).await.unwrap();
        let post =
            b"POST / HTTP/1.1\r\nHost: web\r\nConnection: close\r\nContent-Length: 5\r\n\r\nhello";
        stream.write_all(post).await.unwrap();
        let answer = head(&mut stream).await.unwrap_or_default();
        if answer.starts_with("HTTP/1.1 200") { String::new() } else { format!("{answer:?}") }
    })
    .await;

    let discarded = *DISCARDED.lock().unwrap();
    assert!(lost.len() <= discarded, "the instance discarded {discarded}, but: {lost:?}");
}

/// The instance responds right after the headers, and closes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn response_to_a_rejected_upload_reaches_the_client() {
    let serve = async |mut stream: TcpStream| {
        head(&mut stream).await;
        let answer = b"HTTP/1.1 413 Payload Too Large\r\ncontent-length: 5\r\nconnection: close\r\n\r\nlarge";
        let _ = stream.write_all(answer).await;
    };
    let lost = lost_requests(instance(serve).await, async |at, n| {
        let mut stream = TcpStream::connect(at).await.unwrap();
        let pieces = 64;
        let piece = vec![b'x'; 64 << 10];
        let form = match n % 2 {
            0 => format!("Content-Length: {}", pieces * piece.len()),
            _ => "Transfer-Encoding: chunked".to_owned(),
        };
        let head_sent = format!("POST / HTTP/1.1\r\nHost: web\r\n{form}\r\n\r\n");
        let sent = async {
            stream.write_all(head_sent.as_bytes()).await?;
            for _ in 0..pieces {
                if n % 2 == 1 {
                    stream.write_all(format!("{:x}\r\n", piece.len()).as_bytes()).await?;
                }
                stream.write_all(&piece).await?;
                if n % 2 == 1 {
                    stream.write_all(b"\r\n").await?;
                }
            }
            if n % 2 == 1 { stream.write_all(b"0\r\n\r\n").await } else { Ok(()) }
        };
        let sent = sent.await;
        let answer = head(&mut stream).await.unwrap_or_default();
        if answer.starts_with("HTTP/1.1 413") && sent.is_ok() {
            String::new()
        } else {
            format!("{sent:?} {answer:?}")
        }
    })
    .await;
    assert!(lost.is_empty(), "{} of {}: {lost:?}", lost.len(), count());
}
