//! Measures failed requests and latency through the load balancer when one of three instances
//! fails.

use super::servers::{ChildGuard, PORTS, Side, fresh_dir, spawn};
use super::{build, describe_machine, publish};
use std::fmt::Write as _;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const CLIENTS: usize = 16;
/// An instance's processing time per request.
const WORK: Duration = Duration::from_millis(10);
/// A slow instance takes three times as long.
const SLOW_WORK: Duration = Duration::from_millis(30);
const HEALTHY_PHASE: Duration = Duration::from_secs(3);
const FAILURE_PHASE: Duration = Duration::from_secs(10);
/// The client's request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(70);

/// An instance's behaviour.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InstanceState {
    Healthy = 0,
    Dead = 1,
    Hangs = 2,
    Slow = 3,
    Refuses = 4,
}

const FAULTS: [(InstanceState, &str); 4] = [
    (InstanceState::Dead, "crashes"),
    (InstanceState::Hangs, "hangs (accepts requests but never responds)"),
    (InstanceState::Slow, "takes three times as long to respond"),
    (InstanceState::Refuses, "returns 503 immediately, to health checks too"),
];

/// A small web server with a thread for each connection.
struct Instance {
    port: u16,
    state: Arc<AtomicU8>,
}

impl Instance {
    fn start() -> Result<Instance, String> {
        let listener = TcpListener::bind("127.0.0.1:0").map_err(|e| e.to_string())?;
        let port = listener.local_addr().map_err(|e| e.to_string())?.port();
        let state = Arc::new(AtomicU8::new(InstanceState::Healthy as u8));
        let server_state = state.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = server_state.clone();
                std::thread::spawn(move || serve_connection(stream, &state));
            }
        });
        Ok(Instance { port, state })
    }

    fn set_state(&self, state: InstanceState) {
        self.state.store(state as u8, Ordering::Relaxed);
    }
}

/// Serves requests until the client disconnects or the instance dies.
fn serve_connection(mut stream: TcpStream, state: &AtomicU8) -> Option<()> {
    let mut lines = BufReader::new(stream.try_clone().ok()?).lines();
    let is_in_state = |wanted: InstanceState| state.load(Ordering::Relaxed) == wanted as u8;
    loop {
        // The request headers end with an empty line.
        while !lines.next()?.ok()?.is_empty() {}
        while is_in_state(InstanceState::Hangs) {
            std::thread::sleep(WORK);
        }
        if is_in_state(InstanceState::Dead) {
            return None;
        }
        let status =
            if is_in_state(InstanceState::Refuses) { "503 Service Unavailable" } else { "200 OK" };
        if !is_in_state(InstanceState::Refuses) {
            std::thread::sleep(if is_in_state(InstanceState::Slow) { SLOW_WORK } else { WORK });
        }
        // Use a single write, since a second would wait for the first one's ACK.
        let response = format!("HTTP/1.1 {status}\r\nContent-Length: 3\r\n\r\nok\n");
        stream.write_all(response.as_bytes()).ok()?;
    }
}

/// A request's start time, duration and success.
type RequestSample = (Instant, Duration, bool);

/// Sends a request and returns whether it succeeded, or `None` if the connection is unusable.
fn send_request(stream: &mut TcpStream) -> Option<bool> {
    stream.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n").ok()?;
    let mut read = Vec::new();
    let mut piece = [0; 1024];
    loop {
        let head = read.windows(4).position(|end| end == b"\r\n\r\n");
        if let Some(head) = head {
            let text = String::from_utf8_lossy(&read[..head]).to_lowercase();
            let length = text.split("content-length: ").nth(1)?.lines().next()?.trim();
            if read.len() >= head + 4 + length.parse::<usize>().ok()? {
                return Some(text.starts_with("http/1.1 200"));
            }
        }
        match stream.read(&mut piece).ok()? {
            0 => return None,
            count => read.extend_from_slice(&piece[..count]),
        }
    }
}

fn client(port: u16, stop: &AtomicBool, samples: &Mutex<Vec<RequestSample>>) {
    let mut open: Option<TcpStream> = None;
    while !stop.load(Ordering::Relaxed) {
        let started = Instant::now();
        let mut stream = match open.take().or_else(|| TcpStream::connect(("127.0.0.1", port)).ok())
        {
            Some(stream) => stream,
            None => continue,
        };
        let _ = stream.set_read_timeout(Some(REQUEST_TIMEOUT));
        let succeeded = send_request(&mut stream);
        open = succeeded.map(|_| stream);
        let mut samples = samples.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        samples.push((started, started.elapsed(), succeeded == Some(true)));
    }
}

/// Formats the request count, failure count, and median, p99 and maximum latency in ms.
fn format_stats(samples: &[RequestSample]) -> String {
    let mut times: Vec<f64> = samples.iter().map(|(_, took, _)| took.as_secs_f64() * 1e3).collect();
    times.sort_by(f64::total_cmp);
    let percentile = |part: f64| times[((times.len() - 1) as f64 * part) as usize];
    let failed = samples.iter().filter(|(.., succeeded)| !succeeded).count();
    format!(
        "{} | {failed} | {:.0}, {:.0}, {:.0}",
        samples.len(),
        percentile(0.5),
        percentile(0.99),
        percentile(1.0)
    )
}

/// `cargo xtask compare outages`.
pub fn outages(root: &Path) -> Result<(), String> {
    let synod = build(root)?;
    let mut text = format!(
        "Machine: {}.\n\n\
         - The service has three instances, which take {} ms per request. Each has an HTTP health check \
         (`--check`) that runs every second.\n\
         - {CLIENTS} clients send requests continuously. The balancing policy is `least`.\n\
         - Each latency cell shows the median, the p99 and the maximum.\n\n\
         | fault in one instance | requests in {} s | failed requests | latency during the fault, ms | \
         latency before the fault, ms |\n\
         |---|---|---|---|---|\n",
        describe_machine(),
        WORK.as_millis(),
        FAILURE_PHASE.as_secs()
    );
    for (fault, name) in FAULTS {
        let _node = Side::Synod(synod.clone(), "raft").start(root, 1)?;
        let dir = fresh_dir(root, "outages")?;
        let endpoint = format!("127.0.0.1:{}", PORTS[0]);
        let instances: Vec<Instance> =
            (0..3).map(|_| Instance::start()).collect::<Result<_, _>>()?;
        let mut running = ChildGuard(Vec::new());
        let mut run = |args: &[&str], log: &str| {
            let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
            running.0.push(spawn(&synod, &args, &dir.join(log))?);
            Ok::<(), String>(())
        };
        for instance in &instances {
            let name = instance.port.to_string();
            let address = format!("127.0.0.1:{}", instance.port);
            let check = format!("http://{address}/");
            let register = ["service", "register", "web", "--instance", &name, "--mode"];
            let service_args = ["active/active", "--address", &address, "--check", &check];
            let interval_args = ["--every", "1000", "--endpoints", &endpoint];
            run(&[&register[..], &service_args, &interval_args].concat(), &name)?;
        }
        let port = TcpListener::bind("127.0.0.1:0").and_then(|l| l.local_addr());
        let port = port.map_err(|e| e.to_string())?.port();
        let listen = format!("127.0.0.1:{port}");
        let proxy = ["proxy", "--service", "web", "--endpoints", &endpoint, "--listen", &listen];
        run(&[&proxy[..], &["--pages", "127.0.0.1:0", "--dns", "127.0.0.1:0"]].concat(), "proxy")?;
        std::thread::sleep(HEALTHY_PHASE);

        let stop = AtomicBool::new(false);
        let all = Mutex::new(Vec::new());
        let failed_at = std::thread::scope(|scope| {
            for _ in 0..CLIENTS {
                scope.spawn(|| client(port, &stop, &all));
            }
            std::thread::sleep(HEALTHY_PHASE);
            let failed_at = Instant::now();
            instances[0].set_state(fault);
            std::thread::sleep(FAILURE_PHASE);
            stop.store(true, Ordering::Relaxed);
            failed_at
        });
        let samples = all.into_inner().map_err(|e| e.to_string())?;
        let (before, during): (Vec<RequestSample>, Vec<RequestSample>) =
            samples.into_iter().partition(|(begun, took, _)| *begun + *took < failed_at);
        if before.is_empty() || during.is_empty() {
            return Err(format!("{name}: nothing was answered"));
        }
        let row = format_stats(&during);
        eprintln!("{name}: {row}");
        let times = format_stats(&before).rsplit("| ").next().unwrap_or_default().to_owned();
        let _ = writeln!(text, "| {name} | {row} | {times} |");
    }
    publish(root, "outages", &text)
}
