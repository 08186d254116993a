//! `synod file`: reads, writes, lists and watches small files.

use super::leases::parse_id;
use super::{ConnectArgs, display_bytes, id_json};
use crate::CliResult;
use clap::{Args, Subcommand};
use std::io::Write;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::file_client::FileClient;
use synod_client::{Connection, Error, ErrorKind, FileEvent, FileEventKind, Sequencer};
use synod_kv_coordination::file::{CONTENTS_BYTES_MAX, SECRET_HEADER};
use tonic::metadata::MetadataValue;

/// Longest wait for cache invalidation that a server accepts, in milliseconds.
const WAIT_MS_MAX: u64 = 60_000;
/// Page size for listings.
const LIST_PAGE_SIZE: i64 = 1_000;

/// Arguments of `synod file`.
#[derive(Args)]
pub struct FileArgs {
    #[command(subcommand)]
    command: FileCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum FileCommand {
    /// Print a file
    Get {
        /// File path, as NAME/NAME/...
        #[arg(value_parser = path)]
        path: String,
        /// Print the file's metadata instead of its contents
        #[arg(long)]
        stat: bool,
    },
    /// Create or overwrite a file
    Set(SetArgs),
    /// Delete a file that has no children
    Del {
        /// File path
        #[arg(value_parser = path)]
        path: String,
        /// Delete only if the contents have this generation
        #[arg(long, default_value_t = 0)]
        generation: i64,
        /// Delete only while this sequencer's lock is held
        #[arg(long, value_name = "TOKEN:MODE:SESSION:NAME")]
        sequencer: Option<Sequencer>,
    },
    /// List a file's children, or the top-level files
    List {
        /// Path of the parent file
        #[arg(default_value = "", value_parser = path)]
        path: String,
    },
    /// Watch a file, its children and its lock for changes
    Watch {
        /// File path
        #[arg(value_parser = path)]
        path: String,
        /// Exit after this many events (0 for no limit)
        #[arg(long, default_value_t = 0)]
        events: u64,
    },
}

#[derive(Args)]
struct SetArgs {
    /// File path, as NAME/NAME/...
    #[arg(value_parser = path)]
    path: String,
    /// File contents; read from standard input if omitted
    contents: Option<String>,
    /// Store the file encrypted. It stays secret until it is deleted
    #[arg(long)]
    secret: bool,
    /// Write only if the file does not exist
    #[arg(long, conflicts_with = "generation")]
    new: bool,
    /// Write only if the contents have this generation
    #[arg(long, default_value_t = 0)]
    generation: i64,
    /// Create missing parent files
    #[arg(long)]
    parents: bool,
    /// Create an ephemeral file that is deleted when this session ends (hexadecimal ID, from
    /// SYNOD_SESSION under `lock` or from `session list`)
    #[arg(long, value_name = "SESSION")]
    session: Option<String>,
    /// Write only while this sequencer's lock is held
    #[arg(long, value_name = "TOKEN:MODE:SESSION:NAME")]
    sequencer: Option<Sequencer>,
}

/// Strips leading and trailing slashes, which paths in the cluster do not have.
fn path(input: &str) -> Result<String, std::convert::Infallible> {
    Ok(input.trim_matches('/').to_owned())
}

impl FileArgs {
    pub(crate) async fn run(self) -> CliResult {
        let files = async || {
            CliResult::Ok(
                FileClient::new(self.connect.open().await?).max_decoding_message_size(8 << 20),
            )
        };
        match &self.command {
            // For reads, the timeout also covers finding a member.
            FileCommand::Get { path, stat } => {
                self.connect
                    .await_quorum(async { self.get(files().await?, path, *stat).await })
                    .await?
            }
            FileCommand::List { path } => {
                self.connect.await_quorum(async { self.list(files().await?, path).await }).await?
            }
            FileCommand::Set(set) => self.set(files().await?, set).await,
            FileCommand::Del { path, generation, sequencer } => {
                let path = path.clone();
                let sequencer = sequencer_text(sequencer);
                let generation = *generation;
                let wait_ms = self.wait_ms();
                let delete = v1::FileDeleteRequest { path, generation, sequencer, wait_ms };
                let response =
                    self.with_longer_timeout().call(files().await?.delete(delete)).await?;
                let revision = response.header.map_or(0, |h| h.revision);
                self.connect.print(serde_json::json!({ "revision": revision }), "deleted");
                Ok(())
            }
            FileCommand::Watch { path, events } => self.watch(path, *events).await,
        }
    }

    /// Returns how long a write may wait for cache invalidation, bounded by `--timeout`.
    fn wait_ms(&self) -> u64 {
        self.connect.timeout.max(1).saturating_mul(1_000).min(WAIT_MS_MAX)
    }

    /// Extends the timeout, so that the server's own timeout error can still arrive.
    fn with_longer_timeout(&self) -> ConnectArgs {
        let mut connect = self.connect.clone();
        connect.timeout = connect.timeout.saturating_add(3);
        connect
    }

    async fn get(&self, mut files: FileClient<Connection>, path: &str, stat: bool) -> CliResult {
        let get = v1::FileGetRequest { path: path.into(), cache_for: 0, lock: true };
        let node = self.connect.call(files.get(get)).await?.node;
        let Some(n) = node else { return Err(format!("file {path:?} not found")) };
        let expiry =
            if n.session == 0 { "never".into() } else { format!("with session {:x}", n.session) };
        if self.connect.is_json() {
            let mut metadata = serde_json::json!({
                "path": path, "bytes": n.contents.len(), "instance": n.instance,
                "generation": n.generation, "lock_generation": n.lock_generation,
                "acl_generation": n.acl_generation, "writes": n.writes,
                "checksum": format!("{:08x}", n.checksum), "session": id_json(n.session),
            });
            if !stat {
                metadata["contents"] = display_bytes(&n.contents).into();
            }
            println!("{metadata}");
        } else if stat {
            println!("bytes            {}", n.contents.len());
            let times = if n.writes == 1 { "once".into() } else { format!("{} times", n.writes) };
            println!("generation       {} (written {times})", n.generation);
            println!("instance         {}", n.instance);
            println!("lock generation  {}", n.lock_generation);
            println!("ACL generation   {} (there are no access lists yet)", n.acl_generation);
            println!("checksum         {:08x}", n.checksum);
            println!("ends             {expiry}");
        } else {
            let mut out = std::io::stdout().lock();
            let done = out.write_all(&n.contents).and_then(|()| {
                // Add a trailing newline if the file has none.
                if n.contents.ends_with(b"\n") { Ok(()) } else { out.write_all(b"\n") }
            });
            done.map_err(|e| format!("cannot write to standard output: {e}"))?;
        }
        Ok(())
    }

    async fn set(&self, mut files: FileClient<Connection>, args: &SetArgs) -> CliResult {
        let contents = match &args.contents {
            Some(text) => text.clone().into_bytes(),
            None => synod_cli_base::input::read(std::io::stdin(), CONTENTS_BYTES_MAX)
                .map_err(|e| format!("cannot read standard input: {e}"))?,
        };
        let set = v1::FileSetRequest {
            path: args.path.clone(),
            contents: contents.into(),
            absent: args.new,
            generation: args.generation,
            session: args.session.as_deref().map_or(Ok(0), parse_id)?,
            sequencer: sequencer_text(&args.sequencer),
            parents: args.parents,
            wait_ms: self.wait_ms(),
        };
        let mut set = tonic::Request::new(set);
        if args.secret {
            super::secrets::require_sealed(&self.connect).await?;
            set.metadata_mut().insert(SECRET_HEADER, MetadataValue::from_static("1"));
        }

        let path = set.get_ref().path.clone();
        let response = match self.with_longer_timeout().await_quorum(files.set(set)).await? {
            Err(status) if synod_client::status_kind(&status) == ErrorKind::NoParent => {
                return Err(format!(
                    "there is no node above {path:?}: create it first, or add --parents"
                ));
            }
            response => self.connect.call(async { response }).await?,
        };

        let generation = response.generation;
        let created = response.created;
        let json = serde_json::json!({ "generation": generation, "created": created });
        self.connect.print(json, format!("generation {generation}"));
        Ok(())
    }

    async fn list(&self, mut files: FileClient<Connection>, path: &str) -> CliResult {
        let mut after = String::new();
        loop {
            let limit = LIST_PAGE_SIZE;
            let list = v1::FileListRequest { path: path.into(), cache_for: 0, limit, after };
            let found = self.connect.call(files.list(list)).await?;
            after = found.children.last().map(|c| c.name.clone()).unwrap_or_default();
            for child in found.children {
                let json = serde_json::json!({
                    "name": child.name, "instance": child.instance, "session": id_json(child.session),
                });
                self.connect.print_raw(json, child.name);
            }
            if !found.more {
                return Ok(());
            }
        }
    }

    /// Watches a path, surviving member failures.
    async fn watch(&self, path: &str, limit: u64) -> CliResult {
        let client = self.connect.client().await?;
        let mut events = client.file_events(path);
        let mut seen = 0;
        loop {
            match events.next().await {
                Ok(event) => self.print_event(&event),
                // The cluster was reachable before, so retry.
                Err(Error::Unavailable(_)) if seen > 0 => continue,
                Err(e) => return Err(e.to_string()),
            }
            seen += 1;
            if limit > 0 && seen >= limit {
                return Ok(());
            }
        }
    }

    fn print_event(&self, e: &FileEvent) {
        let revision = e.header.map_or(0, |h| h.revision);
        let kind = event_name(e.kind());
        let details = match e.kind() {
            FileEventKind::LockAcquired => {
                format!("{} {}", display_bytes(e.owner.as_bytes()), e.sequencer)
            }
            FileEventKind::LockConflict => display_bytes(e.owner.as_bytes()),
            FileEventKind::FailedOver => String::new(),
            _ if e.generation == 0 => e.name.clone(),
            _ => format!("{} generation {}", e.name, e.generation),
        };
        let json = serde_json::json!({
            "revision": revision, "event": kind, "name": e.name, "generation": e.generation,
            "sequencer": e.sequencer, "owner": e.owner,
        });
        self.connect.print_raw(json, format!("{revision} {kind} {}", details.trim()).trim());
    }
}

fn sequencer_text(sequencer: &Option<Sequencer>) -> String {
    sequencer.as_ref().map_or(String::new(), |s| s.to_string())
}

fn event_name(kind: FileEventKind) -> String {
    match kind {
        FileEventKind::Unspecified => "unknown".into(),
        kind => kind.as_str_name().to_lowercase().replace('_', "-"),
    }
}
