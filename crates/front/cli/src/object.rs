//! `synod object`: S3 credentials, replica locations and integrity checks.

mod key;
mod workers;

pub(crate) use key::confirm_rotation;
pub use synod_operations::objects::cluster_key_pair;

use crate::CliResult;
use crate::client::ConnectArgs;
use crate::client::node_http::{HedgeFailure, get_hedged, rejection_message};
use crate::client::table::print;
use clap::{Args, Subcommand};
use hyper::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{from_slice, json};
use std::collections::BTreeSet;
use std::time::Duration;
use synod_cli_base::{note, printable, progress::Progress};
use synod_client::Client;
use synod_formats::format_bytes;
use synod_operations::objects::call_node;
use synod_s3_client::KeyPair;
use synod_s3_client::admin::{
    ActionDecision, NodeStatus, ObjectReport, ScrubProgress, StorageStatus,
};
use synod_s3_client::cluster::{NODES, NodeRecord};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments of `synod object`.
#[derive(Args)]
pub struct ObjectArgs {
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(subcommand)]
    command: ObjectCommand,
}

#[derive(Subcommand)]
enum ObjectCommand {
    /// Print the key pair for S3 clients as shell variables
    Key {
        /// User whose key pair to print; it has that user's permissions on the keys
        /// synod/s3/BUCKET/. If omitted, you get your own pair, which ends with your credential.
        /// Without users, and as root with its password or the cluster file, you get the cluster's
        name: Option<String>,
        /// Replace the cluster's key pair and the secret from which all user pairs derive, and
        /// print the new pair. Invalidates all earlier pairs and presigned URLs
        #[arg(long, conflicts_with = "name")]
        rotate: bool,
        /// Print one variable per line, as systemd's EnvironmentFile and Docker's --env-file need
        #[arg(long)]
        env_file: bool,
    },
    /// Show the storage nodes, their usage and pending replication
    Status,
    /// Verify every replica on all nodes and repair missing or damaged ones
    Scrub,
    /// Move a storage worker's replicas and shards to other nodes, without losing redundancy
    Drain(workers::DrainArgs),
    /// Remove a stopped storage worker; other nodes rebuild what they can of its data
    Forget {
        /// Name of the storage worker
        worker: String,
    },
    /// List, recover or discard files that no object refers to, such as after a restore
    #[command(subcommand)]
    Quarantine(crate::quarantine::QuarantineCommand),
    /// Show which nodes hold an object's replicas, whether their checksums match, and who can
    /// access it
    Explain {
        /// Object, as BUCKET/KEY
        object: String,
        /// Show this user's permissions on the object and the rule that decides them. If omitted,
        /// show those of anonymous (unsigned) requests
        #[arg(long = "as", value_name = "USER")]
        caller: Option<String>,
    },
}

/// Runs `synod object`.
pub fn run(args: ObjectArgs) -> CliResult {
    crate::runtime()?.block_on(async {
        let connect = &args.connect;
        let store = async || {
            let client = connect.client().await?;
            let key_pair = connect.in_time(key::credentials(connect, &client)).await?;
            CliResult::Ok(Store { connect, client, key_pair })
        };
        match args.command {
            ObjectCommand::Key { name, rotate, env_file } => {
                key::run(&store().await?, name.as_deref(), rotate, env_file).await
            }
            ObjectCommand::Status => status(connect).await,
            ObjectCommand::Scrub => scrub(&store().await?).await,
            ObjectCommand::Drain(drain) => drain.run(&store().await?).await,
            ObjectCommand::Forget { worker } => workers::forget(&store().await?, &worker).await,
            ObjectCommand::Quarantine(command) => command.run(&store().await?).await,
            ObjectCommand::Explain { object, caller } => {
                print_explanation(&store().await?, &object, caller.as_deref()).await
            }
        }
    })
}

/// Runs `synod object status`.
async fn status(connect: &ConnectArgs) -> CliResult {
    let accept =
        |status: u16, text: String| match rejection_message(status, &text, "synod/api/metrics") {
            _ if status == 200 => {
                serde_json::from_str::<Vec<NodeStatus>>(&text).map_err(|e| e.to_string())
            }
            reason => Err(reason.unwrap_or(text.trim_end().into())),
        };
    let (_, nodes) =
        get_hedged(connect, "/synod/objects", accept).await.map_err(HedgeFailure::lines)?;
    if connect.is_json() {
        println!("{}", json!(nodes));
        return Ok(());
    }
    if nodes.iter().any(|node| node.worker || !node.zone.is_empty() || !node.rack.is_empty()) {
        let with_topology = |node: &NodeStatus| {
            let [name, state, copies, bytes, free, url] = row(node);
            let role = if node.worker { "worker" } else { "member" }.to_owned();
            [name, role, node.zone.clone(), node.rack.clone(), state, copies, bytes, free, url]
        };
        let headings =
            ["NODE", "ROLE", "ZONE", "RACK", "STATE", "REPLICAS", "BYTES", "FREE", "ADDRESS"];
        print(headings, nodes.iter().map(with_topology));
    } else {
        print(["NODE", "STATE", "REPLICAS", "BYTES", "FREE", "ADDRESS"], nodes.iter().map(row));
    }
    let statuses = || nodes.iter().flat_map(|node| &node.status);
    let lost: BTreeSet<&String> =
        statuses().flat_map(|status| &status.unreadable_objects).collect();
    for name in lost {
        note(&format!("{} cannot be read: its data is lost", printable(name)));
    }
    let (files, bytes) = statuses().fold((0, 0), |(files, bytes), status| {
        (files + status.quarantined, bytes + status.quarantined_bytes)
    });
    if files > 0 {
        let bytes = format_bytes(bytes);
        note(&format!(
            "{files} files ({bytes}) are quarantined: see `synod object quarantine list`"
        ));
    }
    Ok(())
}

/// Runs `synod object scrub`: starts a scrub on all nodes and waits for it to finish.
async fn scrub(store: &Store<'_>) -> CliResult {
    let query = ("synod-scrub", "");
    let mut nodes: Vec<NodeStatus> = store.call(Method::POST, "/", query, &[]).await?;
    let progress = Progress::new("replicas checked");
    let storage_status = |node: &NodeStatus| node.status.clone().unwrap_or_default();
    while nodes.iter().any(|node| storage_status(node).scrub.is_running()) {
        let done = nodes.iter().map(|node| storage_status(node).scrub.checked).sum();
        let total: u64 = nodes.iter().map(|node| storage_status(node).copies).sum();
        progress.show_count(done, total.max(done));
        tokio::time::sleep(POLL_INTERVAL).await;
        nodes = store.call(Method::GET, "/", query, &[]).await?;
    }
    progress.finish();
    nodes.retain(|node| !node.lost);
    let row = |node: &NodeStatus| {
        let ScrubProgress { checked, repaired, failed, .. } = storage_status(node).scrub;
        [node.name.clone(), checked.to_string(), repaired.to_string(), failed.to_string()]
    };
    match store.connect.is_json() {
        true => println!("{}", json!(nodes)),
        false => print(["NODE", "CHECKED", "REPAIRED", "FAILED"], nodes.iter().map(row)),
    }
    combine_failures(nodes.iter().flat_map(unresolved_problems))
}

pub(crate) fn combine_failures(failures: impl Iterator<Item = String>) -> CliResult {
    let failures = Vec::from_iter(failures);
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

/// Returns the problems that a scrub left unresolved on a node.
fn unresolved_problems(node: &NodeStatus) -> Vec<String> {
    let name = printable(&node.name);
    match &node.status {
        None => vec![format!("{name} does not answer: {}", printable(&node.error))],
        // The node has no record of the scrub request.
        Some(status) if status.scrub.requested_ms == 0 => {
            vec![format!("{name} has no record of the scrub request: the node has restarted")]
        }
        Some(StorageStatus { scrub, .. }) => {
            let omitted = scrub.failed.saturating_sub(scrub.errors.len() as u64);
            let reasons =
                scrub.errors.iter().map(|reason| format!("{name}: {}", printable(reason)));
            reasons.chain((omitted > 0).then(|| format!("{name}: and {omitted} more"))).collect()
        }
    }
}

fn row(node: &NodeStatus) -> [String; 6] {
    let column =
        |value: fn(&StorageStatus) -> String| node.status.as_ref().map(value).unwrap_or_default();
    let state = match &node.status {
        _ if node.lost => "lost: its replicas are rebuilt on other nodes".into(),
        None => format!("does not answer: {}", node.error),
        Some(StorageStatus { unreadable: count @ 1.., .. }) => {
            format!("{count} objects cannot be read")
        }
        Some(_) if node.draining => "draining".into(),
        Some(status) if status.free == 0 && status.disk > 0 => "full".into(),
        Some(StorageStatus { missing: 0, .. }) => "healthy".into(),
        Some(StorageStatus { missing, lost: 0, .. }) => format!("{missing} copies are missing"),
        Some(StorageStatus { missing, lost, .. }) => {
            format!("{missing} copies are missing; {lost} of them could not be restored yet")
        }
    };
    let replicas = column(|status| status.copies.to_string());
    let bytes = column(|s| format_bytes(s.bytes));
    let free = column(|s| format_bytes(s.free));
    [node.name.clone(), state, replicas, bytes, free, node.url.clone()]
}

/// Runs `synod explain object`.
pub(crate) async fn explain(connect: &ConnectArgs, object: &str) -> CliResult {
    let client = connect.client().await?;
    let key_pair = key::credentials(connect, &client).await?;
    print_explanation(&Store { connect, client, key_pair }, object, None).await
}

async fn print_explanation(store: &Store<'_>, object: &str, user: Option<&str>) -> CliResult {
    // Accept the `s3://` form that S3 clients use.
    let path = object.strip_prefix("s3://").unwrap_or(object);
    if path.split_once('/').is_none_or(|(bucket, key)| bucket.is_empty() || key.is_empty()) {
        return Err(format!("{path:?} is not BUCKET/KEY"));
    }
    let query = ("synod-explain", user.unwrap_or_default());
    let report: ObjectReport = store.call(Method::GET, &format!("/{path}"), query, &[]).await?;
    let text = format_explanation(object, user.unwrap_or("everybody"), &report);
    store.connect.print_raw(json!(report), text.strip_suffix('\n').unwrap_or(&text));
    Ok(())
}

/// Formats a key pair as shell variable assignments.
pub fn shell_variables(access: &KeyPair) -> String {
    format!("AWS_ACCESS_KEY_ID={} AWS_SECRET_ACCESS_KEY={}", access.access_key, access.secret_key)
}

/// The object store, with the caller's key pair.
pub(crate) struct Store<'a> {
    pub connect: &'a ConnectArgs,
    client: Client,
    key_pair: KeyPair,
}

impl Store<'_> {
    pub async fn post<T: DeserializeOwned>(
        &self,
        query: (&str, &str),
        request: &impl Serialize,
    ) -> CliResult<T> {
        let body = serde_json::to_vec(request).map_err(|e| e.to_string())?;
        self.call(Method::POST, "/", query, &body).await
    }

    /// Sends a request to each storage node in turn, until one gives a definitive response.
    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        query: (&str, &str),
        body: &[u8],
    ) -> CliResult<T> {
        let mut errors = Vec::new();
        for (key, node) in self.client.list(NODES).await.map_err(|e| e.to_string())? {
            let name = String::from_utf8_lossy(&key[NODES.len()..]).into_owned();
            let node: NodeRecord = match synod_facts::decode(&key, &node) {
                Ok(node) => node,
                Err(unreadable) => {
                    errors.push(format!("  {name}: {unreadable}"));
                    continue;
                }
            };
            match call_node(
                synod_cli_base::access::access(),
                &self.key_pair,
                &node.url,
                &method,
                path,
                query,
                body,
            )
            .await
            {
                Ok((200, body)) => return from_slice(&body).map_err(|e| format!("{name}: {e}")),
                Ok((status, text)) => {
                    let text = String::from_utf8_lossy(&text).into_owned();
                    let inner = text.split("<Message>").nth(1).and_then(|t| t.split("</").next());
                    let reason = inner.unwrap_or(&text).replace("&quot;", "\"");
                    match status {
                        404 | 409 => return Err(reason),
                        _ => errors.push(format!("  {name}: HTTP status {status}: {reason}")),
                    }
                }
                Err(e) => errors.push(format!("  {name} at {}: {e}", node.url)),
            }
        }
        Err(format!("no storage node responded:\n{}", errors.join("\n")))
    }
}

/// Formats an object's details as text.
fn format_explanation(object: &str, caller: &str, report: &ObjectReport) -> String {
    let ObjectReport { size, modified, etag, .. } = report;
    let mut out = format!("{}: {size} bytes, written {modified}, ETag {etag}\n", printable(object));
    if report.count == 0 {
        out += "the object is empty, so it has no replicas\n";
    }
    for (number, piece) in report.pieces.iter().enumerate() {
        let verdict = &piece.verdict;
        out +=
            &format!("piece {} of {}, {} bytes: {verdict}\n", number + 1, report.count, piece.size);
        for copy in &piece.copies {
            let reason =
                if copy.reason.is_empty() { String::new() } else { format!(": {}", copy.reason) };
            out +=
                &format!("  {:<8} {}{}\n", printable(&copy.node), copy.state, printable(&reason));
        }
    }
    for ActionDecision { action, allowed, rule } in &report.permissions {
        let decision = if *allowed { "allowed" } else { "refused" };
        out += &format!("{}: {action} is {decision}: {}\n", printable(caller), printable(rule));
    }
    out
}
