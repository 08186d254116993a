//! The options with which a command connects to the cluster, and chooses its output format.

use crate::{CliResult, access, protection, words};
use clap::{Args, ValueEnum};
use std::fmt::Display;
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::cells_client::CellsClient;
use synod_client::{Client, Connection, NO_GRPC};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::task::JoinSet;
use tonic::transport::Endpoint;

/// Delay before also trying the next endpoint (a hedged request).
pub const HEDGE_AFTER: Duration = Duration::from_millis(300);
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an endpoint may take to accept a connection before the next one is tried too.
const HEAD_START: Duration = Duration::from_millis(250);

/// Connection and output options.
#[derive(Args, Clone)]
pub struct ConnectArgs {
    /// Comma-separated endpoints; the first that responds is used
    #[arg(
        long,
        global = true,
        env = "SYNOD_ENDPOINTS",
        default_value = access::DEFAULT_ENDPOINTS,
        value_delimiter = ',',
        value_name = "HOST:PORT"
    )]
    pub endpoints: Vec<String>,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t = OutputFormat::Text)]
    pub output: OutputFormat,
    /// Timeout in seconds
    #[arg(long, global = true, default_value_t = 10, value_name = "SECONDS")]
    pub timeout: u64,
    /// Change this protected environment without asking
    #[arg(
        id = "confirm",
        long = "confirm",
        global = true,
        hide = true,
        value_name = "ENVIRONMENT"
    )]
    _confirm: Vec<String>,
    #[command(flatten)]
    _access: access::AccessArgs,
}

impl ConnectArgs {
    /// Returns these options with an endpoint in front that accepts connections. Otherwise each
    /// request that tries the endpoints in order would first wait for a dead machine.
    pub async fn reachable_first(&self) -> ConnectArgs {
        let mut connect = self.clone();
        let probes = self.endpoints.iter().enumerate().map(|(index, endpoint)| {
            Box::pin(async move {
                tokio::time::sleep(HEAD_START * index as u32).await;
                let dialled =
                    tokio::time::timeout(DIAL_TIMEOUT, access::access().dial(endpoint, "http/1.1"));
                dialled.await?.map(|_| index)
            })
        });
        if self.endpoints.len() > 1
            && let Ok((index, _)) = futures_util::future::select_ok(probes).await
        {
            connect.endpoints.rotate_left(index);
        }
        connect
    }
}

/// Output format.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Human-readable text
    Text,
    /// JSON, one value per line
    Json,
}

/// Returns a connection that dials on first use.
pub fn endpoint(address: &str) -> CliResult<Connection> {
    let settings = |e: Endpoint| e.connect_timeout(DIAL_TIMEOUT).tcp_nodelay(true);
    access::access().lazily(address, settings).map_err(|e| e.to_string())
}

/// Checks that the server replies with an HTTP/2 SETTINGS frame. Later on, a server that requires
/// TLS is indistinguishable from one that went down: both close the connection.
async fn speaks_http2(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> bool {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    const SETTINGS: u8 = 4;
    let mut head = [0; 9];
    let reply = async {
        stream.write_all(PREFACE).await?;
        stream.read_exact(&mut head).await
    };
    reply.await.is_ok() && head[3] == SETTINGS
}

/// Returns whether an endpoint may yet serve calls. One that speaks another protocol will not, and a closed
/// port counts only if a node `is_expected` there.
pub async fn is_worth_waiting_for(endpoint: &str, is_expected: bool) -> bool {
    let probe = async {
        match access::access().dial(endpoint, "h2").await {
            Ok(stream) => speaks_http2(stream).await,
            Err(e) => is_expected || e.kind() != std::io::ErrorKind::ConnectionRefused,
        }
    };

    tokio::time::timeout(DIAL_TIMEOUT, probe).await != Ok(false)
}

/// Connects, and returns whether the server can serve all calls: it knows a leader and is not a
/// learner. A TCP connection alone proves little, because the kernel accepts it. The status call is
/// skipped if there is only one endpoint.
async fn probe_endpoint(
    address: String,
    channel: Connection,
    timeout: Duration,
    is_only_endpoint: bool,
) -> CliResult<(Connection, bool)> {
    // Dial separately, because the gRPC transport's errors have no detail.
    let dialled = tokio::time::timeout(DIAL_TIMEOUT, access::access().dial(&address, "h2")).await;
    let dialled = dialled.map_err(|_| format!("{address}: no answer within {DIAL_TIMEOUT:?}"))?;
    let stream = dialled.map_err(|e| match e.kind() {
        std::io::ErrorKind::InvalidInput => format!("{address} has no port: expected HOST:PORT"),
        _ => format!("{address}: {e}"),
    })?;
    // A stalled server sends nothing; the user's timeout applies to it.
    if tokio::time::timeout(DIAL_TIMEOUT, speaks_http2(stream)).await == Ok(false) {
        return Err(format!("{address}: {NO_GRPC}"));
    }
    if is_only_endpoint {
        return Ok((channel, true));
    }
    let mut server = MaintenanceClient::new(channel.clone());
    let status = server.status(pb::StatusRequest {});
    match tokio::time::timeout(timeout, status).await {
        Ok(Ok(status)) => {
            let status = status.into_inner();
            Ok((channel, status.leader != 0 && !status.is_learner))
        }
        // The server is up but refused the status call, perhaps because of permissions.
        Ok(Err(e)) if std::error::Error::source(&e).is_none() => Ok((channel, true)),
        Ok(Err(e)) => Err(format!("{address}: {}", words(&e))),
        Err(_) => Err(format!("{address}: {}", no_answer(timeout))),
    }
}

/// Formats the error for when all endpoints fail. Prefers any error over "Connection refused",
/// because another node may have rejected the client.
pub fn unreachable_message(failed: &[String]) -> String {
    let refused = std::io::Error::from(rustix::io::Errno::CONNREFUSED).to_string();
    let informative = failed.iter().find(|reason| !reason.contains(&refused)).or(failed.last());
    let reason = informative.map_or("no endpoint was given", |reason| reason);
    format!("no endpoint answers ({reason})")
}

pub fn no_answer(timeout: Duration) -> String {
    format!("no answer within {} s", timeout.as_secs())
}

pub fn no_quorum(timeout: Duration) -> String {
    no_answer(timeout) + "; does the cluster have a quorum?"
}

impl ConnectArgs {
    /// Connects to the first endpoint that responds, preferring one that can serve every call. If
    /// an endpoint is slow or stalled, the next is tried in parallel.
    pub async fn open(&self) -> CliResult<Connection> {
        let mut failed = Vec::new();
        let mut attempts = JoinSet::new();
        let mut fallback = None;
        let mut remaining = self.endpoints.iter();
        let is_only_endpoint = self.endpoints.len() == 1;
        loop {
            let next = remaining.next();
            if let Some(address) = next {
                let timeout = self.time_limit();
                let channel = endpoint(address)?;
                attempts.spawn(synod_task::boxed(probe_endpoint(
                    address.clone(),
                    channel,
                    timeout,
                    is_only_endpoint,
                )));
            }
            tokio::select! {
                done = attempts.join_next() => match done {
                    Some(Ok(Ok((channel, true)))) => return Ok(channel),
                    Some(Ok(Ok((channel, false)))) => fallback = fallback.or(Some(channel)),
                    Some(Ok(Err(e))) => failed.push(e),
                    Some(Err(e)) => failed.push(e.to_string()),
                    None => break,
                },
                () = tokio::time::sleep(HEDGE_AFTER), if next.is_some() => {}
            }
        }
        fallback.ok_or_else(|| unreachable_message(&failed))
    }

    /// Returns whether the output is JSON.
    pub fn is_json(&self) -> bool {
        self.output == OutputFormat::Json
    }

    /// Returns `--timeout`.
    pub fn time_limit(&self) -> Duration {
        Duration::from_secs(self.timeout)
    }

    pub async fn client(&self) -> CliResult<Client> {
        access::connect(&self.endpoints).await
    }

    /// Applies the timeout to some work and converts its error to a message.
    pub async fn in_time<T>(
        &self,
        work: impl Future<Output = Result<T, impl Display>>,
    ) -> CliResult<T> {
        let done = protection::timeout(self.time_limit(), work).await;
        done.map_err(|_| no_answer(self.time_limit()))?.map_err(|e| e.to_string())
    }

    /// Applies the timeout to work that needs a quorum.
    pub async fn await_quorum<T>(&self, work: impl Future<Output = T>) -> CliResult<T> {
        let limit = self.time_limit();
        protection::timeout(limit, work).await.map_err(|_| no_quorum(limit))
    }

    /// Applies the timeout to a call and converts its error to a message.
    pub async fn call<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> CliResult<T> {
        self.await_quorum(call).await?.map(tonic::Response::into_inner).map_err(|e| words(&e))
    }
}

/// Formats a key or value on one line. It escapes newlines and tabs too, so a value cannot forge another row.
pub fn display_inline(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(char::is_control) => text.to_owned(),
        _ => bytes.escape_ascii().to_string(),
    }
}

/// Selects the cell that a command applies to.
#[derive(Args, Clone)]
pub struct CellFlag {
    /// Use this cell instead of main
    #[arg(long, global = true, value_name = "NAME")]
    pub cell: Option<String>,
}

impl CellFlag {
    /// Timeout for listing cells.
    const LIST_TIMEOUT: Duration = Duration::from_secs(2);

    /// Returns whether a cell other than `main` is selected.
    pub fn is_named(&self) -> bool {
        self.cell.as_ref().is_some_and(|name| name != "main")
    }

    /// Wraps `message` in a request for the selected cell. The cells are listed first, so that an
    /// error can name them. Listing needs a quorum; without one, the server validates the name.
    pub async fn wrap_request<T>(
        &self,
        connect: &ConnectArgs,
        channel: &Connection,
        message: T,
    ) -> CliResult<tonic::Request<T>> {
        let mut request = tonic::Request::new(message);
        let Some(name) = &self.cell else { return Ok(request) };
        let mut client = CellsClient::new(channel.clone());
        let list = tokio::time::timeout(Self::LIST_TIMEOUT, client.list(v1::CellListRequest {}));
        let cells = match list.await {
            Err(_) => None,
            Ok(Err(e)) if e.code() == tonic::Code::Unavailable => None,
            Ok(list) => Some(connect.call(async { list }).await?.cells),
        };
        if let Some(cells) = cells.filter(|cells| cells.iter().all(|cell| cell.name != *name)) {
            let cell_names: Vec<&str> = cells.iter().map(|cell| &cell.name[..]).collect();
            return Err(format!(
                "cell {name:?} not found; available cells: {}",
                cell_names.join(", ")
            ));
        }
        let name = name.parse().map_err(|_| format!("{name:?} is not a valid cell name"))?;
        request.metadata_mut().insert(synod_kv_twophase::CELL_HEADER, name);
        Ok(request)
    }
}
