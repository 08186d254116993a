//! `synod console`: relays a browser to the console, with this command's credentials.
//!
//! The browser gets no credential of the cluster, and need not trust the cluster's CA. A link that
//! works once gives it a cookie, which is worthless when this process ends.

mod host;
mod sign_in;

use super::{ConnectArgs, DIAL_TIMEOUT, unreachable_message};
use crate::CliResult;
use bytes::Bytes;
use clap::Args;
use http_body_util::{BodyExt, Either, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use synod_cli_base::access::access;
use synod_cli_base::note;
use synod_http_client::{Body, Stream, send_once};
use tokio::net::TcpListener;

const LINK_PATH: &str = "/open/";
const LINK_LIFETIME: Duration = Duration::from_secs(300);
const REQUEST_BYTES_MAX: usize = 16 << 20;
/// The request headers that the console needs.
const RELAYED: [&str; 6] = [
    "accept",
    "accept-encoding",
    "content-type",
    "sec-fetch-site",
    "synod-action",
    "synod-console",
];

type Reply = Response<Either<Full<Bytes>, Incoming>>;

/// Arguments of `synod console`.
#[derive(Args)]
pub struct ConsoleArgs {
    #[command(subcommand)]
    command: Option<sign_in::ConsoleCommand>,
    /// Page to open, as a notification names it, such as jobs/shop-web
    page: Option<String>,
    /// Loopback address for the browser [default: a random one, because browsers send cookies to all
    /// ports of an address]
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// Only print the link
    #[arg(long)]
    no_browser: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

struct Relay {
    endpoints: Vec<String>,
    /// The index of the endpoint that answered last.
    preferred: AtomicUsize,
    origin: String,
    /// The secret in the link.
    code: String,
    is_link_used: AtomicBool,
    started: Instant,
    /// `NAME=SECRET`.
    cookie: String,
}

fn random() -> CliResult<u64> {
    getrandom::u64().map_err(|e| format!("no entropy: {e}"))
}

fn secret() -> CliResult<String> {
    Ok(format!("{:016x}{:016x}", random()?, random()?))
}

/// Compares in a time that does not depend on where the texts differ.
fn is_same(given: &str, secret: &str) -> bool {
    let difference = given.bytes().zip(secret.bytes()).fold(0, |sum, (a, b)| sum | (a ^ b));
    given.len() == secret.len() && difference == 0
}

fn reply(status: StatusCode, text: &str) -> Reply {
    let mut response = Response::new(Either::Left(Full::from(format!("{text}\n"))));
    *response.status_mut() = status;
    response
}

impl Relay {
    fn has_cookie(&self, headers: &HeaderMap) -> bool {
        let lines = headers.get_all(header::COOKIE).into_iter().flat_map(|line| line.to_str());
        lines.flat_map(|line| line.split(';')).any(|one| is_same(one.trim(), &self.cookie))
    }

    fn use_link(&self, code: &str) -> bool {
        is_same(code, &self.code)
            && self.started.elapsed() < LINK_LIFETIME
            && !self.is_link_used.swap(true, Ordering::Relaxed)
    }

    async fn handle(&self, request: Request<Incoming>) -> CliResult<Reply> {
        let headers = request.headers();
        let code = request.uri().path().strip_prefix(LINK_PATH);
        if headers.get(header::ORIGIN).is_some_and(|origin| *origin != self.origin) {
            return Ok(reply(StatusCode::FORBIDDEN, "cross-origin request denied"));
        }
        if !self.has_cookie(headers) && !code.is_some_and(|code| self.use_link(code)) {
            let advice = "the link works once, within five minutes: run `synod console` again";
            return Ok(reply(StatusCode::UNAUTHORIZED, advice));
        }
        if code.is_none() {
            return self.forward(request).await;
        }
        Response::builder()
            .status(StatusCode::SEE_OTHER)
            .header(header::LOCATION, "/console")
            .header(
                header::SET_COOKIE,
                format!("{}; Path=/; HttpOnly; SameSite=Strict", self.cookie),
            )
            .body(Either::Left(Full::default()))
            .map_err(|e| e.to_string())
    }

    /// Tries the next node only while nothing has been sent, so that no action runs twice.
    async fn forward(&self, request: Request<Incoming>) -> CliResult<Reply> {
        let (head, body) = request.into_parts();
        let body =
            Limited::new(body, REQUEST_BYTES_MAX).collect().await.map_err(|e| e.to_string())?;
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        let first = self.preferred.load(Ordering::Relaxed);
        let count = self.endpoints.len();
        let mut failures = Vec::new();
        for index in (first..count).chain(0..first) {
            let endpoint = &self.endpoints[index];
            let dialled =
                tokio::time::timeout(DIAL_TIMEOUT, access().dial(endpoint, "http/1.1")).await;
            let stream = match dialled.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(stream) => stream,
                Err(e) => {
                    failures.push(format!("{endpoint}: {e}"));
                    continue;
                }
            };
            self.preferred.store(index, Ordering::Relaxed);
            let mut outgoing = access().request(head.method.clone(), endpoint, path);
            for (name, value) in
                head.headers.iter().filter(|(name, _)| RELAYED.contains(&name.as_str()))
            {
                outgoing = outgoing.header(name, value);
            }
            let outgoing = outgoing.body(Body::full(body.to_bytes())).map_err(|e| e.to_string())?;
            let response = send_once(Stream::new(stream), outgoing).await;
            return Ok(response.map_err(|e| format!("{endpoint}: {e}"))?.map(Either::Right));
        }
        Err(unreachable_message(&failures))
    }
}

fn open_browser(link: &str) {
    let is_mac = cfg!(target_os = "macos");
    let opener = if is_mac { "open" } else { "xdg-open" };
    // Without a display, xdg-open would start a text browser in this terminal.
    if !is_mac
        && ["DISPLAY", "WAYLAND_DISPLAY", "BROWSER"]
            .iter()
            .all(|name| std::env::var_os(name).is_none())
    {
        return;
    }
    let mut command = Command::new(opener);
    command.arg(link).env_remove("SYNOD_CREDENTIAL").stdin(Stdio::null()).stdout(Stdio::null());
    // Ctrl-C must not close a browser that this starts.
    std::os::unix::process::CommandExt::process_group(&mut command, 0);
    std::thread::spawn(move || {
        if !command.stderr(Stdio::null()).status().is_ok_and(|status| status.success()) {
            note(&format!("{opener} cannot start a browser: open the link yourself"));
        }
    });
}

impl ConsoleArgs {
    pub(crate) async fn run(self) -> CliResult {
        if let Some(command) = self.command {
            if self.page.is_some() || self.listen.is_some() {
                return Err("a page or --listen cannot stand before a subcommand".into());
            }
            return command.run(&self.connect).await;
        }
        let [a, b, c, ..] = random()?.to_le_bytes().map(|byte| byte.clamp(1, 254));
        let address = self.listen.unwrap_or((Ipv4Addr::new(127, a, b, c), 0).into());
        if !address.ip().is_loopback() {
            return Err("--listen must be a loopback address, because the browser's traffic is not encrypted".into());
        }
        self.connect.open().await?;
        let failed = |e| format!("cannot listen on {address}: {e}");
        let listener = TcpListener::bind(address).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let relay = Arc::new(Relay {
            endpoints: self.connect.endpoints.clone(),
            preferred: AtomicUsize::new(0),
            origin: format!("http://{address}"),
            code: secret()?,
            is_link_used: AtomicBool::new(false),
            started: Instant::now(),
            cookie: format!("synod-{}={}", address.port(), secret()?),
        });
        // A browser keeps the fragment across the redirect.
        let page = self.page.iter().map(|page| format!("#{}", page.trim_start_matches('#')));
        let link = format!("{}{LINK_PATH}{}{}", relay.origin, relay.code, String::from_iter(page));
        self.connect.print_raw(serde_json::json!({ "url": link }), &link);
        note("this link works once. The console is served until you press Ctrl-C");
        if !self.no_browser {
            open_browser(&link);
        }
        loop {
            let (stream, _) = listener.accept().await.map_err(failed)?;
            let relay = relay.clone();
            let service = hyper::service::service_fn(move |request| {
                let relay = relay.clone();
                async move {
                    let handled = relay.handle(request).await;
                    Ok::<_, Infallible>(
                        handled.unwrap_or_else(|e| reply(StatusCode::BAD_GATEWAY, &e)),
                    )
                }
            });
            let server = hyper::server::conn::http1::Builder::new();
            synod_task::spawn(server.serve_connection(TokioIo::new(stream), service));
        }
    }
}
