//! Write, read and list workloads for any S3 store. Requests use presigned URLs and unsigned
//! bodies, to keep the client cheap.

use super::{BenchReport, OutputFormat, histogram, show_progress};
use crate::CliResult;
use bytes::Bytes;
use clap::{Args, ValueEnum};
use hdrhistogram::Histogram;
use http::{Method, Request, StatusCode};
use http_body_util::BodyExt;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};
use synod_base::Rng;
use synod_http_client::{Body, Http1Sender};
use synod_s3_records::KeyPair;
use synod_s3_records::signing::presign;

/// Lifetime of a signature in seconds. It outlasts a run.
const PRESIGN_TTL_SECS: u64 = 86_400;
/// Number of objects per common prefix, for listings with a delimiter.
const OBJECTS_PER_PREFIX: u64 = 1_000;
/// Number of bytes of an error response to keep. The rest is dropped.
const MAX_ERROR_BYTES: usize = 300;

/// Operation to benchmark.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ObjectOperation {
    /// Write an object
    Put,
    /// Read an object (writes all objects first)
    Get,
    /// List 1,000 keys from a random position (writes all objects first)
    List,
    /// List 1,000 folders from a random position
    Folders,
}

/// Arguments of `synod bench object`.
#[derive(Args, Clone)]
pub struct ObjectArgs {
    /// Operation to benchmark
    what: ObjectOperation,
    /// Comma-separated S3 endpoints; clients are distributed across them
    #[arg(long, default_value = "127.0.0.1:9000", value_delimiter = ',', value_name = "HOST:PORT")]
    endpoints: Vec<String>,
    /// Access key ID of the S3 key pair
    #[arg(long, env = "AWS_ACCESS_KEY_ID")]
    access_key: String,
    #[arg(long, env = "AWS_SECRET_ACCESS_KEY", hide_env_values = true)]
    secret_key: String,
    /// Bucket to use; created if missing
    #[arg(long, default_value = "bench")]
    bucket: String,
    /// Number of clients, each with one connection and one request in flight
    #[arg(long, default_value_t = 16)]
    clients: usize,
    /// Duration in seconds
    #[arg(long, default_value_t = 10.0)]
    seconds: f64,
    /// Object size in bytes
    #[arg(long, default_value_t = 4_096)]
    bytes: usize,
    /// Number of distinct objects
    #[arg(long, default_value_t = 1_000)]
    keys: u64,
    /// Assume that the objects exist, and skip writing them first
    #[arg(long)]
    filled: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    output: OutputFormat,
}

/// A connection that reconnects when it breaks.
struct S3Connection {
    host: String,
    key_pair: KeyPair,
    sender: Option<Http1Sender>,
}

impl S3Connection {
    fn new(args: &ObjectArgs, number: usize) -> S3Connection {
        let host = args.endpoints[number % args.endpoints.len()].clone();
        let host = host.trim_start_matches("http://").to_owned();
        let access =
            KeyPair { access_key: args.access_key.clone(), secret_key: args.secret_key.clone() };
        S3Connection { host, key_pair: access, sender: None }
    }

    /// Sends a request, and returns the body length of a successful response.
    async fn call(
        &mut self,
        method: Method,
        path: &str,
        query: &[(&str, &str)],
        body: &Bytes,
    ) -> CliResult<u64> {
        let path = presign(
            &self.key_pair,
            &method,
            &self.host,
            path,
            query,
            synod_clock::now_ms() / 1_000,
            PRESIGN_TTL_SECS,
        );
        let mut sender = match self.sender.take() {
            Some(open) => open,
            None => crate::conn::http1(&self.host).await?,
        };
        let request = Request::builder().method(method).uri(&path).header("host", &self.host);
        let request = request.body(Body::full(body.clone())).map_err(|e| e.to_string())?;
        let response = sender.send_request(request).await.map_err(|e| e.to_string())?;
        let status = response.status();
        let mut body = response.into_body();
        let mut length = 0;
        let mut error_body = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|e| e.to_string())?;
            let data = frame.data_ref().map_or(&[][..], |data| data);
            length += data.len() as u64;
            if status != StatusCode::OK && error_body.len() < MAX_ERROR_BYTES {
                error_body.extend_from_slice(data);
            }
        }
        self.sender = sender.is_ready().then_some(sender);
        match status {
            StatusCode::OK => Ok(length),
            _ => Err(format!("{status}: {}", String::from_utf8_lossy(&error_body))),
        }
    }
}

struct LoadState {
    args: ObjectArgs,
    data: Bytes,
    /// The deadline, or `None` to write each object once, in order.
    end: Option<Instant>,
    started_count: Cell<u64>,
    done: Cell<u64>,
    failed: Cell<u64>,
    latencies: RefCell<Histogram<u64>>,
    error: RefCell<Option<String>>,
}

fn key(number: u64) -> String {
    format!("{:06}/{:09}", number / OBJECTS_PER_PREFIX, number)
}

async fn client(shared: Rc<LoadState>, number: usize) {
    let args = &shared.args;
    let mut caller = S3Connection::new(args, number);
    let mut rng = Rng::new(number as u64 + 1);
    loop {
        let started_at = Instant::now();
        let key_index = match shared.end {
            None if shared.started_count.get() == args.keys => return,
            None => shared.started_count.replace(shared.started_count.get() + 1),
            Some(end) if started_at > end => return,
            Some(_) => rng.below(args.keys),
        };
        let key = key(key_index);
        let none = Bytes::new();
        let bucket = format!("/{}", args.bucket);
        let object = format!("/{}/{key}", args.bucket);
        let page = [("list-type", "2"), ("start-after", &*key)];
        let dirs = [page[0], page[1], ("delimiter", "/")];
        let operation = if shared.end.is_none() { ObjectOperation::Put } else { args.what };
        let done = match operation {
            ObjectOperation::Put => caller.call(Method::PUT, &object, &[], &shared.data).await,
            ObjectOperation::Get => caller.call(Method::GET, &object, &[], &none).await,
            ObjectOperation::List => caller.call(Method::GET, &bucket, &page, &none).await,
            ObjectOperation::Folders => caller.call(Method::GET, &bucket, &dirs, &none).await,
        };
        let done = done.and_then(|length| match operation {
            ObjectOperation::Get if length != args.bytes as u64 => {
                Err(format!("{length} bytes were read"))
            }
            _ => Ok(()),
        });
        match done {
            Ok(()) => {
                shared.done.set(shared.done.get() + 1);
                let micros = started_at.elapsed().as_micros() as u64;
                shared.latencies.borrow_mut().saturating_record(micros);
            }
            Err(e) => {
                shared.failed.set(shared.failed.get() + 1);
                *shared.error.borrow_mut() = Some(e);
                // Back off, in case the server rejects every request.
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
}

async fn drive(name: &'static str, args: &ObjectArgs, fill: bool) -> BenchReport {
    let started_at = Instant::now();
    let total = Duration::from_secs_f64(if fill { 3_600.0 } else { args.seconds });
    let shared = Rc::new(LoadState {
        data: (0..args.bytes).map(|i| ((i * 31) >> 3) as u8).collect(),
        args: args.clone(),
        end: (!fill).then(|| started_at + total),
        started_count: Cell::new(0),
        done: Cell::new(0),
        failed: Cell::new(0),
        latencies: RefCell::new(histogram()),
        error: RefCell::new(None),
    });
    let local = tokio::task::LocalSet::new();
    for number in 0..args.clients {
        local.spawn_local(client(shared.clone(), number));
    }
    let progress = shared.clone();
    tokio::select! {
        () = local => {}
        () = show_progress(name, total, move || progress.done.get()) => {}
    }
    let (latencies, error) = (shared.latencies.borrow(), shared.error.borrow().clone());
    let seconds = started_at.elapsed().as_secs_f64();
    BenchReport::new(name, args.clients, &latencies, shared.failed.get(), seconds, error)
}

pub async fn run(args: ObjectArgs) -> CliResult {
    let name = match args.what {
        ObjectOperation::Put => "put",
        ObjectOperation::Get => "get",
        ObjectOperation::List => "list",
        ObjectOperation::Folders => "folders",
    };
    let local = tokio::task::LocalSet::new();
    let setup = async {
        let mut caller = S3Connection::new(&args, 0);
        caller.call(Method::PUT, &format!("/{}", args.bucket), &[], &Bytes::new()).await
    };
    match local.run_until(setup).await {
        Err(e) if !e.contains("BucketAlreadyOwnedByYou") => return Err(e),
        _ => {}
    }
    if args.what != ObjectOperation::Put && !args.filled {
        let filled = drive("fill", &args, true).await;
        if filled.failed > 0 {
            return Err(filled.error.unwrap_or_default());
        }
    }
    let report = drive(name, &args, false).await;
    report.print(args.output);
    if report.ok == 0 {
        return Err(report.error.unwrap_or_else(|| "no request was answered".into()));
    }
    Ok(())
}
