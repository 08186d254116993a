//! `synod snapshot`: saves, inspects and restores a cluster's state.
//!
//! A snapshot file is the stream of the Snapshot call: the export data, zero padding to eight bytes
//! short of a multiple of 512, the data's length (u64, little-endian), and the SHA-256 of
//! everything before it. A restore never rewinds what clients have seen: the revision is bumped and
//! the history is marked compacted. etcd snapshots can be read too.

use crate::CliResult;
use crate::bbolt::Bbolt;
use clap::{Args, Subcommand};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::hash::{BuildHasher, RandomState};
use std::io::{BufReader, BufWriter, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use synod_advice::shell_quote;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::cells_client::CellsClient;
use synod_cli::client::{CellFlag, ConnectArgs, OutputFormat};
use synod_cli_base::{note, words};
use synod_client::Connection;
use synod_consensus::Protocol;
use synod_kv_runtime::{RestoreTarget, StartError};
use synod_kv_services::Error as Refusal;
use synod_kv_state::{SnapshotHeader, SnapshotReader, Space};
use synod_server::settings::Settings;

/// Timeout for listing the other cells.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// Arguments of `synod snapshot`.
#[derive(Args)]
pub struct SnapshotArgs {
    #[command(subcommand)]
    command: SnapshotCommand,
}

#[derive(Subcommand)]
enum SnapshotCommand {
    /// Save a snapshot of a running cluster to a file
    Save {
        /// Snapshot file to create
        file: PathBuf,
        #[command(flatten)]
        cell: CellFlag,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Verify a snapshot file and summarise its contents
    Status {
        /// Snapshot file
        file: PathBuf,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = OutputFormat::Text)]
        output: OutputFormat,
    },
    /// Save the data tree of a running ZooKeeper to a file, for `synod keyspace snapshot restore`
    Zookeeper {
        /// Client address of a ZooKeeper server, such as 127.0.0.1:2181
        server: String,
        /// Snapshot file to create
        file: PathBuf,
        /// NAME:PASSWORD of a user that the ACLs allow to read and modify znodes; may be repeated
        #[arg(long)]
        auth: Vec<String>,
        /// Replace an ID in ACLs, as in `sasl:kafka@REALM sasl:kafka`; `sasl:*` matches all; may
        /// be repeated
        #[arg(long, num_args = 2, value_names = ["FROM", "TO"])]
        map_acl: Vec<String>,
    },
    /// Restore a snapshot into a data directory for a new cluster
    Restore(RestoreArgs),
    /// Decrypt the snapshot that an upgrade has saved, to FILE without its ending .sealed
    Unseal(UnsealArgs),
}

#[derive(Args)]
struct UnsealArgs {
    /// Sealed snapshot, such as before-upgrade/main.db.sealed
    file: PathBuf,
    /// The cluster file that the cluster had at the upgrade
    #[arg(long, value_name = "FILE", required_unless_present = "sealing_key_file")]
    cluster_file: Option<PathBuf>,
    /// The sealing-key-file that the cluster had at the upgrade
    #[arg(long, value_name = "FILE")]
    sealing_key_file: Option<PathBuf>,
}

#[derive(Args)]
struct RestoreArgs {
    /// Snapshot file
    file: PathBuf,
    #[command(flatten)]
    node: NewNodeArgs,
    /// Snapshot of another cell, from `snapshot save --cell NAME`; may be repeated. Cells without
    /// one start empty
    #[arg(long = "cell", value_name = "NAME=FILE", value_parser = cell_and_file)]
    cells: Vec<(String, PathBuf)>,
    /// Amount to increase the revision by, so that revisions that clients may have seen after the
    /// snapshot are not reused
    #[arg(long, default_value_t = synod_kv_state::REVISION_BUMP)]
    bump_revision: i64,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Text)]
    output: OutputFormat,
}

fn cell_and_file(text: &str) -> Result<(String, PathBuf), &'static str> {
    let (name, file) =
        text.split_once('=').ok_or("expected NAME=FILE, such as orders=orders.db")?;
    Ok((name.to_owned(), file.into()))
}

/// A member of a new cluster.
#[derive(Args)]
pub struct NewNodeArgs {
    /// Path to the node's data directory; must not already contain node data [default: NAME.synod]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Node name
    #[arg(long, default_value = "default")]
    name: String,
    /// Members of the new cluster, as comma-separated NAME=URL pairs; repeat the command for each
    /// member [default: this node only, at http://127.0.0.1:2380]
    #[arg(long)]
    initial_cluster: Option<String>,
    /// Token that distinguishes clusters with the same addresses
    #[arg(long, default_value = "synod-cluster")]
    initial_cluster_token: String,
    /// Consensus protocol of the new cell: raft, paxos or zab; may differ from the original
    #[arg(long, env = "SYNOD_PROTOCOL", default_value_t)]
    protocol: Protocol,
}

/// Summary of a snapshot file.
struct SnapshotSummary {
    header: SnapshotHeader,
    keys: u64,
    bytes: u64,
    /// The checksum at the end of the file, in hex.
    sha256: String,
}

impl SnapshotSummary {
    fn json(&self) -> serde_json::Value {
        serde_json::json!({
            "revision": self.header.revision,
            "compacted": self.header.compacted,
            "applied_index": self.header.applied,
            "term": self.header.term,
            "keys": self.keys,
            "bytes": self.bytes,
            "sha256": self.sha256,
        })
    }
}

/// Runs `synod snapshot`.
pub fn run(args: SnapshotArgs) -> CliResult {
    match args.command {
        SnapshotCommand::Save { file, cell, connect } => {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(|e| format!("cannot start a runtime: {e}"))?;
            runtime.block_on(save(&file, &cell, &connect))
        }
        SnapshotCommand::Status { file, output } => {
            status(&read(&file, |_| Ok(())).map_err(|reason| with_path(&file, &reason))?, output);
            Ok(())
        }
        SnapshotCommand::Zookeeper { server, file, auth, map_acl } => {
            from_zookeeper(&server, &file, &auth, &map_acl)
        }
        SnapshotCommand::Restore(args) => restore(&args),
        SnapshotCommand::Unseal(args) => unseal(args),
    }
}

fn unseal(UnsealArgs { file, cluster_file, sealing_key_file }: UnsealArgs) -> CliResult {
    if file.extension().is_none_or(|ending| ending != "sealed") {
        return Err(with_path(&file, "expected a file whose name ends with .sealed"));
    }
    let keys = synod_server::security::sealing::master_keys(&Settings {
        cluster_file: cluster_file.unwrap_or_default(),
        sealing_key_file: sealing_key_file.unwrap_or_default(),
        ..Settings::default()
    })?;

    let target = file.with_extension("");
    let temp = TempFile::next_to(&target)?;
    let copy = || {
        std::fs::set_permissions(&temp.0, Permissions::from_mode(0o600))?;
        let out = File::options().write(true).open(&temp.0)?;
        keys.unseal_file(BufReader::new(File::open(&file)?), &out)?;
        out.sync_all()
    };
    copy().map_err(|e| with_path(&file, &e.to_string()))?;

    read(&temp.0, |_| Ok(())).map_err(|reason| with_path(&file, &reason))?;
    std::fs::rename(&temp.0, &target).map_err(|e| with_path(&target, &e.to_string()))?;
    println!("saved {}, which has the jobs' variables in clear text", target.display());
    Ok(())
}

fn from_zookeeper(server: &str, path: &Path, auth: &[String], map_acl: &[String]) -> CliResult {
    let tree = crate::zookeeper::read(server, auth, map_acl)?;
    let temp = TempFile::next_to(path)?;
    let io_error = |e: std::io::Error| format!("{}: {e}", path.display());
    let mut file = BufWriter::new(File::options().write(true).open(&temp.0).map_err(io_error)?);
    let mut written = Ok(());
    let result = synod_kv_services::snapshot::write(tree.state, |piece, _| {
        written = file.write_all(&piece);
        written.as_ref().map(drop).map_err(|e| Refusal::Unavailable(e.to_string()))
    });
    written.map_err(io_error)?;
    result.map_err(|reason| reason.to_string())?;
    file.into_inner().map_err(|e| io_error(e.into_error()))?.sync_all().map_err(io_error)?;
    let summary = read(&temp.0, |_| Ok(())).map_err(|reason| with_path(path, &reason))?;
    std::fs::rename(&temp.0, path).map_err(io_error)?;
    println!(
        "saved {} znodes to {}, as of transaction {:#x}",
        tree.nodes,
        path.display(),
        summary.header.revision
    );
    if tree.skipped > 0 {
        note(&format!(
            "{} ephemeral nodes were skipped, because they belong to sessions",
            tree.skipped
        ));
    }
    Ok(())
}

fn status(summary: &SnapshotSummary, output: OutputFormat) {
    let SnapshotSummary { header: head, keys, bytes, sha256 } = summary;
    match output {
        OutputFormat::Json => println!("{}", summary.json()),
        OutputFormat::Text => println!(
            "revision {}, compacted {}, keys {keys}, bytes {bytes}, applied index {} of term {}, \
             SHA-256 {sha256}",
            head.revision, head.compacted, head.applied, head.term
        ),
    }
}

/// A uniquely named temporary file, deleted on drop unless it has been renamed.
pub(crate) struct TempFile(PathBuf);

impl TempFile {
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn next_to(path: &Path) -> CliResult<TempFile> {
        let name = path.file_name().ok_or_else(|| format!("{}: no file", path.display()))?;
        // Use a random suffix, because PIDs are not unique across containers.
        let nonce = RandomState::new().hash_one(name);
        let temp = format!(".{}.{nonce:016x}.part", name.to_string_lossy());
        let temp = path.with_file_name(temp);
        File::create_new(&temp).map_err(|e| format!("{}: {e}", path.display()))?;
        Ok(TempFile(temp))
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Downloads a snapshot to `temp`, the temporary file for `path`, and returns its size.
pub(crate) async fn download(
    server: &Connection,
    request: tonic::Request<pb::SnapshotRequest>,
    temp: &TempFile,
    path: &Path,
) -> CliResult<u64> {
    let mut client = MaintenanceClient::new(server.clone()).max_decoding_message_size(usize::MAX);
    let io_error = |e: std::io::Error| format!("{}: {e}", path.display());
    let mut file = File::options().write(true).open(&temp.0).map_err(io_error)?;
    let response = client.snapshot(request).await.map_err(|e| match e.code() {
        tonic::Code::PermissionDenied => {
            format!(
                "{}: a snapshot contains all keys and users, so it requires the root role",
                words(&e)
            )
        }
        _ => words(&e),
    })?;
    let mut pieces = response.into_inner();
    let mut bytes_written = 0u64;
    let bar = synod_cli_base::progress::Progress::new("saving");
    while let Some(piece) = pieces.message().await.map_err(|e| words(&e))? {
        file.write_all(&piece.blob).map_err(io_error)?;
        bytes_written += piece.blob.len() as u64;
        bar.show_bytes(bytes_written, bytes_written + piece.remaining_bytes);
    }
    bar.finish();
    Ok(bytes_written)
}

async fn save(path: &Path, cell: &CellFlag, connect: &ConnectArgs) -> CliResult {
    let temp = TempFile::next_to(path)?;
    let channel = connect.open().await?;
    let request = cell.wrap_request(connect, &channel, pb::SnapshotRequest {}).await?;
    let size = download(&channel, request, &temp, path).await?;
    let io_error = |e: std::io::Error| format!("{}: {e}", path.display());
    File::open(&temp.0).and_then(|file| file.sync_all()).map_err(io_error)?;
    let summary = read(&temp.0, |_| Ok(())).map_err(|reason| with_path(path, &reason))?;
    std::fs::rename(&temp.0, path).map_err(io_error)?;
    let mut cells = CellsClient::new(channel);
    // Listing cells needs a quorum, so it may time out.
    let listed = tokio::time::timeout(LIST_TIMEOUT, cells.list(v1::CellListRequest {}));
    if !cell.is_named() {
        match listed.await {
            Ok(Ok(response)) => {
                for cell in response.get_ref().cells.iter().filter(|cell| cell.number > 1) {
                    note(&format!(
                        "cell {} is not in the snapshot: save it with --cell {0}",
                        cell.name
                    ));
                }
            }
            // etcd has no cells.
            Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => {}
            _ => note("cannot list the cells: if there are others, save each with --cell"),
        }
    }
    if connect.is_json() {
        let mut json = summary.json();
        json["file"] = path.display().to_string().into();
        println!("{json}");
    } else {
        println!("saved {} ({size} bytes)", path.display());
    }
    Ok(())
}

type Pairs = Vec<(synod_kv_state::Space, bytes::Bytes, bytes::Bytes)>;

fn with_path(path: &Path, reason: &str) -> String {
    format!("{}: {reason}", path.display())
}

fn invalid_snapshot(reason: &str) -> String {
    format!("incomplete snapshot: {reason}")
}

/// Verifies the file and passes its records to `on_batch`. Errors omit the path, which may be that
/// of a temporary file.
fn read(path: &Path, mut on_batch: impl FnMut(Pairs) -> CliResult) -> CliResult<SnapshotSummary> {
    let io_error = |e: std::io::Error| e.to_string();
    let bytes = std::fs::metadata(path).map_err(io_error)?.len();
    if is_etcd_snapshot(path).map_err(io_error)? {
        // A raw copy of the database has no trailing checksum.
        let sha256 =
            if bytes % 512 == 32 { verify_checksum(path, bytes)?.1 } else { String::new() };
        let (head, keys) = crate::etcd_snapshot::read(&Bbolt::open(path)?, on_batch)?;
        return Ok(SnapshotSummary { header: head, keys, bytes, sha256 });
    }
    if bytes < 512 + 32 || bytes % 512 != 32 {
        return Err(invalid_snapshot("invalid file size for a Synod snapshot"));
    }
    let (mut left, sha256) = verify_checksum(path, bytes)?;
    let mut file = File::open(path).map_err(io_error)?;
    let mut reader = SnapshotReader::new();
    let mut keys = 0;
    let mut buffer = vec![0; 1 << 20];
    while left > 0 {
        let n = file.read(&mut buffer[..(1usize << 20).min(left as usize)]).map_err(io_error)?;
        if n == 0 {
            return Err(invalid_snapshot("the file is shorter than the length recorded in it"));
        }
        let pairs = reader.feed(&buffer[..n]).map_err(|e| invalid_snapshot(&e.to_string()))?;
        keys += pairs.iter().filter(|(space, _, _)| *space == Space::Latest).count() as u64;
        on_batch(pairs)?;
        left -= n as u64;
    }
    let head = reader.finish().map_err(|e| invalid_snapshot(&e.to_string()))?;
    Ok(SnapshotSummary { header: head, keys, bytes, sha256 })
}

/// Opens a snapshot downloaded from etcd, after verifying its checksum.
pub(crate) fn open_etcd_snapshot(path: &Path) -> CliResult<Bbolt> {
    let bytes = std::fs::metadata(path).map_err(|e| e.to_string())?.len();
    if bytes % 512 != 32 {
        return Err(invalid_snapshot("the file is truncated"));
    }
    verify_checksum(path, bytes)?;
    Bbolt::open(path)
}

/// Returns whether the file is a bbolt (etcd) database, by checking the magic number after the
/// first page's 16-byte header.
fn is_etcd_snapshot(path: &Path) -> std::io::Result<bool> {
    let mut header = Vec::new();
    File::open(path)?.take(20).read_to_end(&mut header)?;
    Ok(header.get(16..) == Some(&crate::bbolt::MAGIC.to_le_bytes()[..]))
}

/// Verifies the trailing checksum. Returns the data length stored before it, and the checksum.
fn verify_checksum(path: &Path, bytes: u64) -> CliResult<(u64, String)> {
    let io_error = |e: std::io::Error| e.to_string();
    let mut file = File::open(path).map_err(io_error)?;
    let mut hash = Sha256::new();
    let mut left = bytes - 32;
    let mut buffer = vec![0; 1 << 20];
    let mut tail = [0u8; 8];
    while left > 0 {
        let n = file.read(&mut buffer[..(1usize << 20).min(left as usize)]).map_err(io_error)?;
        if n == 0 {
            return Err(invalid_snapshot("the file is truncated"));
        }
        hash.update(&buffer[..n]);
        left -= n as u64;
        let keep = n.min(8);
        tail.rotate_left(keep);
        tail[8 - keep..].copy_from_slice(&buffer[n - keep..n]);
    }
    let mut stored = [0u8; 32];
    file.read_exact(&mut stored).map_err(io_error)?;
    if hash.finalize()[..] != stored {
        return Err(invalid_snapshot("SHA-256 checksum mismatch"));
    }
    Ok((u64::from_le_bytes(tail), synod_base::hex(&stored)))
}

fn restore(args: &RestoreArgs) -> CliResult {
    let file_error = |reason: String| with_path(&args.file, &reason);
    // Validate before creating anything. Other errors surface before the directory is finalized.
    if !is_etcd_snapshot(&args.file).map_err(|e| file_error(e.to_string()))? {
        read(&args.file, |_| Ok(())).map_err(file_error)?;
    }
    let mut files = BTreeMap::new();
    for (name, file) in &args.cells {
        read(file, |_| Ok(())).map_err(|reason| with_path(file, &reason))?;
        if files.insert(name.as_str(), file).is_some() {
            return Err(format!("--cell {name} is given twice"));
        }
    }
    let mut target = args.node.create_target()?;
    let summary = read(&args.file, |pairs| target.put(pairs).map_err(|e| e.to_string()));
    let keys = summary.map_err(file_error)?.keys;
    let fill = |name: &str, cell: &mut RestoreTarget| {
        let summary = read(files[name], |pairs| cell.put(pairs).map_err(|e| e.to_string()));
        let summary = summary.map_err(|reason| StartError(with_path(files[name], &reason)))?;
        // Members restored from different files must not form one cell.
        let salt = summary.sha256.get(..16).and_then(|digits| u64::from_str_radix(digits, 16).ok());
        cell.salt_token(salt.unwrap_or(summary.bytes));
        Ok(())
    };
    let saved: Vec<&str> = files.keys().copied().collect();
    let result = target.finish_with_edit(args.bump_revision, &saved, fill, synod_backup::detach);
    args.node.report(result.map_err(|e| e.to_string())?, keys, args.output);
    Ok(())
}

impl NewNodeArgs {
    /// Returns the node's settings, with the same defaults as `synod server`.
    pub fn settings(&self) -> Settings {
        let mut settings = Settings { name: self.name.clone(), ..Settings::default() };
        settings.data_dir = self.data_dir.clone().unwrap_or_default();
        settings.initial_cluster = self.initial_cluster.clone().unwrap_or_default();
        settings.fill_derived();
        settings
    }

    /// Starts creating the data directory.
    pub fn create_target(&self) -> CliResult<RestoreTarget> {
        let Settings { name, data_dir, initial_cluster, .. } = &self.settings();
        let members = synod_server::settings::parse_initial_cluster(initial_cluster)?;
        RestoreTarget::create(data_dir, name, &members, &self.initial_cluster_token, self.protocol)
            .map_err(|e| e.to_string())
    }

    /// Finalizes the data directory and prints how to start the node.
    pub(crate) fn finish(
        &self,
        target: RestoreTarget,
        bump: i64,
        keys: u64,
        output: OutputFormat,
    ) -> CliResult {
        self.report(target.finish(bump).map_err(|e| e.to_string())?, keys, output);
        Ok(())
    }

    /// Prints the new revision, the cells that start empty, and how to start the node.
    pub fn report(
        &self,
        outcome: (i64, Vec<(String, bytes::Bytes)>),
        keys: u64,
        output: OutputFormat,
    ) {
        let Settings { name, data_dir, initial_cluster: cluster, .. } = &self.settings();
        let (revision, empty) = outcome;
        for (cell, prefix) in &empty {
            let prefix = synod_cli::client::display_inline(prefix);
            note(&format!(
                "cell {cell} (prefix {prefix}) starts empty: to restore its keys, pass --cell \
                 {cell}=FILE"
            ));
        }
        let dir = data_dir.display();
        match output {
            OutputFormat::Json => println!(
                "{}",
                serde_json::json!({
                    "data_dir": dir.to_string(),
                    "name": name,
                    "initial_cluster": cluster,
                    "revision": revision,
                    "keys": keys,
                    "empty_cells": empty.iter().map(|(cell, _)| cell).collect::<Vec<_>>(),
                })
            ),
            OutputFormat::Text => println!(
                "restored into {dir} at revision {revision}; start the \
             node with --data-dir {} --name {} --initial-cluster {}",
                shell_quote(&dir.to_string()),
                shell_quote(name),
                shell_quote(cluster)
            ),
        }
    }
}
