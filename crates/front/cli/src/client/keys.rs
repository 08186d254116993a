//! Commands that read, write, delete and watch keys.

use super::{ConnectArgs, FenceFlag, display_bytes, key_range, kv_json};
use crate::CliResult;
use clap::Args;
use serde_json::json;
use std::io::IsTerminal;
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::etcdserverpb::watch_client::WatchClient;
use synod_cli_base::{note, words};
use synod_client::Connection;
use tokio_stream::StreamExt;

// Not a doc comment, which clap would take for the command's description.
#[derive(Args)]
#[group(skip)]
struct Keys {
    /// Key, or start of a range
    key: String,
    /// End of the range (exclusive)
    end: Option<String>,
    /// Match all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
}

impl Keys {
    fn range(&self) -> (bytes::Bytes, bytes::Bytes) {
        key_range(self.key.as_bytes(), self.prefix, self.end.as_deref().map(str::as_bytes))
    }
}

/// Arguments of `synod get`.
#[derive(Args)]
pub struct GetArgs {
    #[command(flatten)]
    keys: Keys,
    /// Maximum number of keys (0 for no limit)
    #[arg(long, default_value_t = 0)]
    limit: i64,
    /// Read at this revision (0 for the latest)
    #[arg(long, default_value_t = 0)]
    rev: i64,
    /// Print only the keys
    #[arg(long)]
    keys_only: bool,
    /// Print only the values
    #[arg(long, conflicts_with = "keys_only")]
    print_value_only: bool,
    /// Print only the number of keys
    #[arg(long, alias = "count-only")]
    count: bool,
    /// Read the member's local state without contacting other members
    #[arg(long)]
    serializable: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl GetArgs {
    pub(crate) async fn run(self) -> CliResult {
        let (key, range_end) = self.keys.range();
        let request = pb::RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.rev,
            keys_only: self.keys_only,
            count_only: self.count,
            serializable: self.serializable,
            ..Default::default()
        };
        let mut client =
            KvClient::new(self.connect.open().await?).max_decoding_message_size(usize::MAX);
        let response = self.connect.call(client.range(request)).await?;
        if self.count {
            println!("{}", response.count);
            return Ok(());
        }
        let is_range = self.keys.prefix || self.keys.end.is_some();
        for kv in &response.kvs {
            if self.connect.is_json() {
                println!("{}", kv_json(kv));
            } else if self.keys_only {
                println!("{}", display_bytes(&kv.key));
            } else if is_range && !self.print_value_only {
                println!("{}\t{}", display_bytes(&kv.key), display_bytes(&kv.value));
            } else {
                println!("{}", display_bytes(&kv.value));
            }
        }
        if response.kvs.is_empty() && !is_range {
            return Err(format!("key {:?} not found", self.keys.key));
        }
        Ok(())
    }
}

/// Arguments of `synod list`.
#[derive(Args)]
pub struct ListArgs {
    /// List only keys with this prefix [default: all except Synod's internal keys under synod/]
    prefix: Option<String>,
    /// Maximum number of keys (0 for no limit)
    #[arg(long, default_value_t = 0)]
    limit: i64,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl ListArgs {
    pub(crate) async fn run(self) -> CliResult {
        let ranges = match &self.prefix {
            Some(prefix) => vec![key_range(prefix.as_bytes(), true, None)],
            None => vec![("\0".into(), "synod/".into()), ("synod0".into(), "\0".into())],
        };
        let mut client =
            KvClient::new(self.connect.open().await?).max_decoding_message_size(usize::MAX);
        let mut request =
            pb::RangeRequest { limit: self.limit, keys_only: true, ..Default::default() };
        for range in ranges {
            (request.key, request.range_end) = range;
            let response = self.connect.call(client.range(request.clone())).await?;
            for kv in &response.kvs {
                self.connect.print_raw(kv_json(kv), display_bytes(&kv.key));
            }
            if self.limit > 0 {
                request.limit -= response.kvs.len() as i64;
                if request.limit == 0 {
                    break;
                }
            }
        }
        Ok(())
    }
}

/// Arguments of `synod put`.
#[derive(Args)]
pub struct PutArgs {
    /// Key to write
    key: String,
    /// Value to write
    value: String,
    /// Attach the key to this lease (hexadecimal ID, as printed by `lease grant`)
    #[arg(long)]
    lease: Option<String>,
    #[command(flatten)]
    fence: FenceFlag,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl PutArgs {
    pub(crate) async fn run(self) -> CliResult {
        let lease = self.lease.as_deref().map_or(Ok(0), super::leases::parse_id)?;
        let request = pb::PutRequest {
            key: self.key.into(),
            value: self.value.into(),
            lease,
            ..Default::default()
        };
        let channel = self.connect.open().await?;
        let request = self.fence.wrap_request(&self.connect, &channel, request).await?;
        let response = self.connect.call(KvClient::new(channel).put(request)).await?;
        let revision = response.header.map_or(0, |h| h.revision);
        self.connect.print(json!({ "revision": revision }), format!("revision {revision}"));
        Ok(())
    }
}

/// Arguments of `synod del`.
#[derive(Args)]
pub struct DelArgs {
    #[command(flatten)]
    keys: Keys,
    #[command(flatten)]
    fence: FenceFlag,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl DelArgs {
    pub(crate) async fn run(self) -> CliResult {
        let (key, range_end) = self.keys.range();
        let request = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
        let channel = self.connect.open().await?;
        let request = self.fence.wrap_request(&self.connect, &channel, request).await?;
        let count = self.connect.call(KvClient::new(channel).delete_range(request)).await?.deleted;
        self.connect.print(json!({ "deleted": count }), format!("{count} deleted"));
        Ok(())
    }
}

/// Delay before resuming a watch.
const RESUME_DELAY: Duration = Duration::from_millis(200);

/// The reason a watch ended.
enum WatchError {
    /// The member or the connection was lost.
    Lost(String),
    /// A permanent error; a retry would fail too.
    Fatal(String),
}

impl WatchError {
    fn from_status(status: tonic::Status) -> WatchError {
        use tonic::Code::{Cancelled, Internal, Unavailable, Unknown};
        match status.code() {
            Cancelled | Internal | Unavailable | Unknown => WatchError::Lost(words(&status)),
            _ => WatchError::Fatal(words(&status)),
        }
    }
}

/// Arguments of `synod watch`.
#[derive(Args)]
pub struct WatchArgs {
    #[command(flatten)]
    keys: Keys,
    /// Start at this revision (0 to watch from now)
    #[arg(long, alias = "rev", default_value_t = 0)]
    from: i64,
    /// Exit after this many events (0 for no limit)
    #[arg(long, default_value_t = 0)]
    events: u64,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl WatchArgs {
    pub(crate) async fn run(self) -> CliResult {
        let mut next = self.from;
        let mut seen = 0;
        loop {
            let channel = self.connect.open().await?;
            match self.follow(channel, &mut next, &mut seen).await {
                Ok(()) => return Ok(()),
                Err(WatchError::Fatal(reason)) => return Err(reason),
                // The member may be down: resume on another, after the last printed event.
                Err(WatchError::Lost(reason)) => {
                    eprintln!("{reason}; resuming from revision {next}")
                }
            }
            tokio::time::sleep(RESUME_DELAY).await;
        }
    }

    /// Prints events from `next_revision` onward, and advances it.
    async fn follow(
        &self,
        channel: Connection,
        next_revision: &mut i64,
        event_count: &mut u64,
    ) -> Result<(), WatchError> {
        let ((key, range_end), start_revision) = (self.keys.range(), *next_revision);
        let create =
            pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let request = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
        };
        let stream = tokio_stream::once(request).chain(tokio_stream::pending());
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let mut responses =
            client.watch(stream).await.map_err(WatchError::from_status)?.into_inner();
        while let Some(response) = responses.message().await.map_err(WatchError::from_status)? {
            if response.canceled {
                return Err(WatchError::Fatal(match response.compact_revision {
                    0 => format!("the watch was canceled: {}", response.cancel_reason),
                    r => format!(
                        "revisions up to {r} were compacted: watch from revision {r} or later"
                    ),
                }));
            }
            if *next_revision == 0 {
                *next_revision = response.header.as_ref().map_or(0, |header| header.revision + 1);
                self.print_hint();
            }
            for event in &response.events {
                self.print(event);
                *next_revision = event.kv.as_ref().map_or(*next_revision, |kv| kv.mod_revision + 1);
                *event_count += 1;
                if self.events > 0 && *event_count >= self.events {
                    return Ok(());
                }
            }
        }
        Err(WatchError::Lost("the server ended the watch".into()))
    }

    /// Tells an interactive user why there is no output yet.
    fn print_hint(&self) {
        if std::io::stderr().is_terminal() {
            let key = &self.keys.key;
            note(&format!("waiting for changes to {key}; pass --from 1 to also see past changes"));
        }
    }

    fn print(&self, event: &synod_api_proto::mvccpb::Event) {
        let Some(kv) = &event.kv else { return };
        let kind = if event.r#type == 1 { "delete" } else { "put" };
        let key = display_bytes(&kv.key);
        let value = display_bytes(&kv.value);
        let text = format!("{} {kind} {key}\t{value}", kv.mod_revision);
        self.connect.print_raw(json!({ "event": kind, "kv": kv_json(kv) }), text);
    }
}
