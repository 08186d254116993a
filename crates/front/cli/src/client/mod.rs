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
pub(crate) mod dns;
mod elect;
mod endpoint;
mod etcd_locks;
mod explain;
mod explain_incident;
mod explain_request;
mod explain_service;
mod files;
mod incidents;
pub(crate) mod join_tokens;
mod keys;
mod leases;
mod leftovers;
pub(crate) mod locks;
mod members;
mod monitor_documents;
pub(crate) mod node_http;
pub(crate) mod notify;
mod observe;
mod query;
mod ready;
pub(crate) mod routes;
mod secrets;
mod service;
mod silence;
mod status;
mod top;
mod top_service;
mod txn;
mod txn_parser;
mod txn_resolve;
mod users;
mod what_if;
mod zones;

pub(crate) use explain::scoped_json;
pub(crate) use members::member_urls;
pub use synod_cli_base::connect::{
    CellFlag, ConnectArgs, OutputFormat, display_inline, unreachable_message,
};
pub(crate) use synod_cli_base::connect::{endpoint, no_answer};
pub(crate) use synod_cli_base::password;
pub use synod_cli_base::password::ask_hidden;
pub use synod_cli_base::table;
pub(crate) use synod_formats::format_timestamp;

use crate::CliResult;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use clap::{Args, Subcommand};
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::lock_client::LockClient;
use synod_cli_base::connect::{DIAL_TIMEOUT, HEDGE_AFTER, no_quorum};
use synod_cli_base::{note, words};
use synod_client::{Connection, Sequencer};
use synod_kv_coordination::prefix_range;
use synod_supervisor::watchdog::WatchdogArgs;
use synod_supervisor::{process_tree, signals, terminal};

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
    /// List pending and firing alerts, and open incidents
    Alerts(ConnectArgs),
    /// Send incidents to a chat, a pager or a webhook
    Notify(notify::NotifyArgs),
    /// Hold back notifications for a time
    Silence(silence::SilenceArgs),
    /// Store, list, validate and test recording and alerting rules
    Rules(alerts::RulesArgs),
    /// Store the targets that all nodes scrape
    Scrape(monitor_documents::ScrapeArgs),
    /// Show or set how long the nodes keep their series
    Retention(monitor_documents::RetentionArgs),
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
                ClientCommand::Scrape(a) => a.run().await,
                ClientCommand::Retention(a) => a.run().await,
            }
        });

        if let Err(reason) = &done
            && signals::user_abandoned_wait()
        {
            note(reason);
            terminal::exit(terminal::EXIT_INTERRUPTED);
        }
        done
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
