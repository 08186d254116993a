//! A client for any etcd endpoint: `get`, `put`, `del`, `txn`, `watch`, `lease`,
//! `lock`, `elect`, `session`, `file`, `service`, `route`, `member`, `cell`, `status`, `endpoint`, `compact`,
//! `alarm`, `user`, `role`, `auth`.

mod alarms;
mod alerts;
mod application_roles;
mod bundle;
mod cells;
mod console;
mod credentials;
mod dashboards;
mod diagnosis;
pub mod dns;
mod elect;
mod endpoint;
mod etcd_locks;
mod explain;
mod explain_request;
mod explain_service;
mod files;
mod incidents;
pub(crate) mod join_tokens;
mod keys;
mod leases;
pub(crate) mod locks;
mod members;
pub(crate) mod node_http;
pub(crate) mod notify;
mod observe;
pub(crate) mod output;
pub(crate) mod password;
mod query;
mod ready;
pub(crate) mod routes;
mod secrets;
mod service;
mod silence;
mod status;
pub mod table;
mod top;
mod top_service;
mod txn;
mod txn_parser;
mod txn_resolve;
mod users;
mod zones;

pub(crate) use explain::scoped_json;
pub use password::ask_hidden;
pub(crate) use synod_base::format_timestamp;

use crate::CliResult;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use clap::{Args, Subcommand, ValueEnum};
use rustix::process::Signal;
use std::fmt::Display;
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::cells_client::CellsClient;
use synod_api_proto::synod::v1::lock_client::LockClient;
use synod_cli_base::{access, note, words};
use synod_client::{Client, Connection, NO_GRPC, Sequencer};
use synod_kv_coordination::prefix_range;
use synod_supervisor::watchdog::WatchdogArgs;
use synod_supervisor::{process_tree, signals, terminal};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::task::JoinSet;
use tonic::transport::Endpoint;

/// Delay before also trying the next endpoint (a hedged request).
const HEDGE_AFTER: Duration = Duration::from_millis(300);
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an endpoint may take to accept a connection before the next one is tried too.
const HEAD_START: Duration = Duration::from_millis(250);

/// Exit code for contention, such as a lock that is already held (`EX_TEMPFAIL`).
const EXIT_TEMPFAIL: i32 = 75;

/// Client commands.
#[derive(Subcommand)]
pub enum ClientCommand {
    /// Read keys
    Get(keys::GetArgs),
    /// List key names
    List(keys::ListArgs),
    /// Write a key
    Put(keys::PutArgs),
    /// Delete keys
    Del(keys::DelArgs),
    /// Run an atomic if/then/else transaction
    Txn(txn::TxnArgs),
    /// Watch keys for changes
    Watch(keys::WatchArgs),
    /// Manage leases, which delete their keys unless kept alive
    Lease(leases::LeaseArgs),
    /// Run a command while holding a lock
    Lock(locks::LockArgs),
    /// Campaign in or observe a leader election
    Elect(elect::ElectArgs),
    /// List sessions and what they hold
    Session(locks::SessionArgs),
    /// Read, write, list and watch small files
    File(files::FileArgs),
    /// Manage service instances, their health and failover
    Service(service::ServiceArgs),
    /// Manage load balancer routes, which map hosts and paths to services
    Route(routes::RouteArgs),
    /// Keep the public DNS records of the routed hosts pointing at healthy machines
    Dns(dns::DnsArgs),
    /// Terminate a command whose lock holder has died
    #[command(hide = true)]
    Watchdog(WatchdogArgs),
    /// Manage cluster members
    Member(members::MemberArgs),
    /// Manage users, their roles and passwords
    User(users::UserArgs),
    /// Manage roles and their key permissions
    Role(users::RoleArgs),
    /// Enable, disable or check authentication
    Auth(users::AuthArgs),
    /// Seal and rotate the cluster's internal secrets
    Secrets(secrets::SecretsArgs),
    /// Create, list and revoke the tokens with which workers join
    JoinToken(join_tokens::JoinTokenArgs),
    /// Create, list and revoke the credentials of people and CI
    Credential(credentials::CredentialArgs),
    /// Open the web console in your browser, logged in
    Console(console::ConsoleArgs),
    /// Manage cells: keyspaces with their own log and leader
    Cell(cells::CellArgs),
    /// Show cluster health and each member's role, indexes and lag
    Status(status::StatusArgs),
    /// Check the health of endpoints
    Endpoint(endpoint::EndpointArgs),
    /// Diagnose cluster problems: location, cause and remedy
    Explain(explain::ExplainArgs),
    /// List open and past incidents, or show one with its evidence
    Incidents(incidents::IncidentsArgs),
    /// Show all incidents and warnings; exit with 1 if action is needed
    Doctor(explain::DoctorArgs),
    /// Discard superseded versions up to a revision
    Compact(members::CompactArgs),
    /// Manage alarms that make the cluster reject requests
    Alarm(alarms::AlarmArgs),
    /// Query the nodes' time series with PromQL
    Query(query::QueryArgs),
    /// List a node's scrape targets and their status
    Targets(ConnectArgs),
    /// Show a live view of the cluster's nodes, or of a service's instances
    Top(top::TopArgs),
    /// Manage the Grafana dashboards that the console draws
    Dashboard(dashboards::DashboardArgs),
    /// List pending and firing alerts
    Alerts(ConnectArgs),
    /// Send incidents to a chat, a pager or a webhook
    Notify(notify::NotifyArgs),
    /// Hold back notifications for a time
    Silence(silence::SilenceArgs),
    /// List, validate and test recording and alerting rules
    Rules(alerts::RulesArgs),
}

impl ClientCommand {
    /// Returns whether the command holds a resource that must survive a closed stdout.
    pub fn holds_resource(&self) -> bool {
        match self {
            ClientCommand::Lock(a) => a.acquires_lock(),
            ClientCommand::Elect(a) => a.is_candidate(),
            ClientCommand::Service(a) => a.is_register(),
            ClientCommand::Lease(a) => a.is_keep_alive(),
            _ => false,
        }
    }

    /// Runs the command.
    pub fn run(self) -> CliResult {
        let done = crate::runtime()?.block_on(async {
            synod_task::spawn(process_tree::reap_if_init());
            match self {
                ClientCommand::Get(a) => a.run().await,
                ClientCommand::List(a) => a.run().await,
                ClientCommand::Put(a) => a.run().await,
                ClientCommand::Del(a) => a.run().await,
                ClientCommand::Txn(a) => a.run().await,
                ClientCommand::Watch(a) => a.run().await,
                ClientCommand::Lease(a) => a.run().await,
                ClientCommand::Lock(a) => a.run().await,
                ClientCommand::Elect(a) => a.run().await,
                ClientCommand::Session(a) => a.run().await,
                ClientCommand::File(a) => a.run().await,
                ClientCommand::Service(a) => a.run().await,
                ClientCommand::Route(a) => a.run().await,
                ClientCommand::Dns(a) => a.run().await,
                ClientCommand::Watchdog(a) => a.run().await,
                ClientCommand::Member(a) => a.run().await,
                ClientCommand::User(a) => a.run().await,
                ClientCommand::Role(a) => a.run().await,
                ClientCommand::Auth(a) => a.run().await,
                ClientCommand::Secrets(a) => a.run().await,
                ClientCommand::JoinToken(a) => a.run().await,
                ClientCommand::Credential(a) => a.run().await,
                ClientCommand::Console(a) => a.run().await,
                ClientCommand::Cell(a) => a.run().await,
                ClientCommand::Status(a) => a.run().await,
                ClientCommand::Endpoint(a) => a.run().await,
                ClientCommand::Explain(a) => a.run().await,
                ClientCommand::Incidents(a) => a.run().await,
                ClientCommand::Doctor(a) => a.run().await,
                ClientCommand::Compact(a) => a.run().await,
                ClientCommand::Alarm(a) => a.run().await,
                ClientCommand::Query(a) => a.run().await,
                ClientCommand::Targets(connect) => query::targets(&connect).await,
                ClientCommand::Top(a) => a.run().await,
                ClientCommand::Dashboard(a) => a.run().await,
                ClientCommand::Alerts(connect) => alerts::run(&connect).await,
                ClientCommand::Notify(a) => a.run().await,
                ClientCommand::Silence(a) => a.run().await,
                ClientCommand::Rules(a) => a.run().await,
            }
        });
        let interrupted = signals::interrupted_message(Signal::INT);
        let from_terminal = signals::came_from_terminal(Signal::INT);
        if from_terminal && done.as_ref().is_err_and(|reason| *reason == interrupted) {
            note(&interrupted);
            terminal::exit(terminal::EXIT_INTERRUPTED);
        }
        done
    }
}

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
pub(crate) fn endpoint(address: &str) -> CliResult<Connection> {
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

pub(crate) fn no_answer(timeout: Duration) -> String {
    format!("no answer within {} s", timeout.as_secs())
}

fn no_quorum(timeout: Duration) -> String {
    no_answer(timeout) + "; does the cluster have a quorum?"
}

impl ConnectArgs {
    /// Connects to the first endpoint that responds, preferring one that can serve every call. If
    /// an endpoint is slow or stalled, the next is tried in parallel.
    pub async fn open(&self) -> CliResult<Connection> {
        let mut failed = Vec::new();
        let (mut attempts, mut fallback) = (JoinSet::new(), None);
        let mut remaining = self.endpoints.iter();
        let is_only_endpoint = self.endpoints.len() == 1;
        loop {
            let next = remaining.next();
            if let Some(address) = next {
                let (timeout, channel) = (self.time_limit(), endpoint(address)?);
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
    pub(crate) fn time_limit(&self) -> Duration {
        Duration::from_secs(self.timeout)
    }

    pub(crate) async fn client(&self) -> CliResult<Client> {
        access::connect(&self.endpoints).await
    }

    /// Applies the timeout to some work and converts its error to a message.
    pub(crate) async fn in_time<T>(
        &self,
        work: impl Future<Output = Result<T, impl Display>>,
    ) -> CliResult<T> {
        let done = tokio::time::timeout(self.time_limit(), work).await;
        done.map_err(|_| no_answer(self.time_limit()))?.map_err(|e| e.to_string())
    }

    /// Applies the timeout to work that needs a quorum.
    pub(crate) async fn await_quorum<T>(&self, work: impl Future<Output = T>) -> CliResult<T> {
        let limit = self.time_limit();
        tokio::time::timeout(limit, work).await.map_err(|_| no_quorum(limit))
    }

    /// Applies the timeout to a call and converts its error to a message.
    pub async fn call<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> CliResult<T> {
        self.await_quorum(call).await?.map(tonic::Response::into_inner).map_err(|e| words(&e))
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
    /// Timeout for listing cells. A server without cell support fails immediately.
    const LIST_TIMEOUT: Duration = Duration::from_secs(2);

    /// Returns whether a cell other than `main` is selected.
    pub fn is_named(&self) -> bool {
        self.cell.as_ref().is_some_and(|name| name != "main")
    }

    /// Wraps `message` in a request for the selected cell. An older server would apply it to
    /// `main`, so the cells are listed first. Listing needs a quorum; without one, the server
    /// validates the name.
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

/// Fencing option for commands that write.
#[derive(Args, Clone)]
pub struct FenceFlag {
    /// Write only while this sequencer's lock is held (`lock` passes it in SYNOD_SEQUENCER)
    #[arg(long, value_name = "TOKEN:MODE:SESSION:NAME")]
    sequencer: Option<Sequencer>,
}

impl FenceFlag {
    /// Wraps `message` in a request with the sequencer, if any. First checks that the server
    /// supports sequencers, because otherwise it would ignore the fence.
    pub async fn wrap_request<T>(
        &self,
        connect: &ConnectArgs,
        channel: &Connection,
        message: T,
    ) -> CliResult<tonic::Request<T>> {
        let Some(sequencer) = &self.sequencer else { return Ok(tonic::Request::new(message)) };
        let check = v1::LockCheckRequest { sequencer: sequencer.to_string() };
        let mut locks = LockClient::new(channel.clone());
        let support_check = async {
            match locks.check(check).await {
                Err(e) if e.code() == tonic::Code::Unimplemented => Err(tonic::Status::new(
                    e.code(),
                    "this server cannot check lock sequencers (fencing tokens); nothing was written",
                )),
                known => known,
            }
        };
        connect.call(support_check).await?;
        Ok(synod_client::fenced(message, sequencer))
    }
}

/// Formats a key or value for display, escaping it unless it is printable text.
pub(crate) fn display_bytes(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(|c| c.is_control() && c != '\n' && c != '\t') => {
            text.to_owned()
        }
        _ => bytes.escape_ascii().to_string(),
    }
}

/// Like `display_bytes`, but also escapes newlines and tabs, so a value cannot forge another row.
pub fn display_inline(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(char::is_control) => text.to_owned(),
        _ => bytes.escape_ascii().to_string(),
    }
}

/// Returns the key and range end for a single key, a prefix or an explicit range.
pub(crate) fn key_range(key: &[u8], prefix: bool, end: Option<&[u8]>) -> (Bytes, Bytes) {
    let (key, end): (&[u8], &[u8]) = match prefix {
        // A zero byte means the lowest key as a start, and unbounded as an end.
        true if key.is_empty() => (&[0], &[0]),
        true => (key, &prefix_range(key).end),
        false => (key, end.unwrap_or_default()),
    };
    (Bytes::copy_from_slice(key), Bytes::copy_from_slice(end))
}

/// Converts the ID of a lease or a session to JSON. 0 stands for none.
fn id_json(id: i64) -> serde_json::Value {
    (id != 0).then(|| format!("{id:x}")).into()
}

/// Converts a key or value to JSON. Invalid UTF-8 becomes `{"base64": …}`.
pub(crate) fn text_or_base64(bytes: &[u8]) -> serde_json::Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.into(),
        Err(_) => serde_json::json!({ "base64": BASE64_STANDARD.encode(bytes) }),
    }
}

pub(crate) fn kv_json(kv: &synod_api_proto::mvccpb::KeyValue) -> serde_json::Value {
    serde_json::json!({
        "key": text_or_base64(&kv.key),
        "value": text_or_base64(&kv.value),
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": kv.version,
        "lease": id_json(kv.lease),
    })
}
