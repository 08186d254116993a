//! `synod backup recover`: writes part of a backup into a running cluster.
//!
//! It deletes nothing, and overwrites only with `--replace`. Each kind reads and authenticates its data
//! before it writes.

mod bucket;
mod keys;
mod services;

use super::{KeyFileArg, SelectionArgs, describe, new_runtime, open};
use crate::CliResult;
use crate::client::ConnectArgs;
use clap::{ArgGroup, Args};
use std::time::Duration;
use synod_backup::{Manifest, Repository};
use synod_supervisor::note;
use tokio::runtime::Runtime;

#[derive(Args)]
#[command(group(
    ArgGroup::new("part")
        .required(true)
        .args(["prefix", "cell", "bucket", "application", "service", "volumes"])
))]
pub(super) struct RecoverArgs {
    /// Backup location: a directory, or s3://BUCKET/PREFIX (uses the AWS_* variables)
    #[arg(long, value_name = "TARGET")]
    from: String,
    #[command(flatten)]
    key: KeyFileArg,
    #[command(flatten)]
    selection: SelectionArgs,
    /// Recover the keys that begin with this prefix, in all cells
    #[arg(long)]
    prefix: Option<String>,
    /// Recover the keys of this cell
    #[arg(long, value_name = "NAME")]
    cell: Option<String>,
    /// Recover the current objects of this bucket
    #[arg(long, value_name = "NAME")]
    bucket: Option<String>,
    /// Write the objects into this bucket instead
    #[arg(long, value_name = "BUCKET", conflicts_with_all = ["prefix", "cell", "application", "service", "volumes"])]
    into: Option<String>,
    /// Recover the services of this application, with their routes and volumes
    #[arg(long, value_name = "NAME")]
    application: Option<String>,
    /// Recover this service, with its routes and volumes
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// Load the dumps of all volumes, as is needed after `synod backup restore`
    #[arg(long)]
    volumes: bool,
    /// Overwrite existing keys, objects and volume data
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// The outcome of recovering a set of keys, objects, services, routes or dumps.
#[derive(Default)]
struct Counts {
    recovered: u64,
    /// Items that already exist and were left unchanged.
    existing: u64,
    /// Keys that belong to a lease or to Synod itself.
    skipped: u64,
}

/// The state shared by all kinds of recovery.
struct Recovery<'a> {
    repository: Repository,
    manifest: Manifest,
    runtime: Runtime,
    connect: &'a ConnectArgs,
    replace: bool,
}

impl Recovery<'_> {
    /// Runs one request to the cluster.
    fn call<T, E: ToString>(&self, request: impl Future<Output = Result<T, E>>) -> CliResult<T> {
        let timeout = Duration::from_secs(self.connect.timeout);
        let request = async { request.await.map_err(|e| e.to_string()) };
        super::cluster::block_on(&self.runtime, timeout, request)
    }
}

pub(super) fn run(args: &RecoverArgs) -> CliResult {
    let repository = open(&args.from, &args.key.key_file)?;
    let manifest = repository.select(args.selection.get()).map_err(|e| e.to_string())?;
    note(&format!("recovering from {}", describe(&manifest)));
    let (runtime, connect, replace) = (new_runtime()?, &args.connect, args.replace);
    let recovery = Recovery { repository, manifest, runtime, connect, replace };
    let counts = if let Some(bucket) = &args.bucket {
        let into = args.into.as_ref().unwrap_or(bucket);
        vec![("objects", bucket::recover(&recovery, bucket, into)?)]
    } else if args.prefix.is_some() || args.cell.is_some() {
        let prefix = args.prefix.as_deref().unwrap_or_default();
        vec![("keys", keys::recover(&recovery, args.cell.as_deref(), prefix)?)]
    } else if args.volumes {
        vec![("dumps", services::recover_volumes(&recovery)?)]
    } else {
        services::recover(&recovery, args.application.as_deref(), args.service.as_deref())?
    };
    for (kind, Counts { recovered, existing, skipped }) in &counts {
        if connect.is_json() {
            let line = serde_json::json!({
                "kind": kind, "recovered": recovered, "existing": existing, "skipped": skipped,
            });
            println!("{line}");
            continue;
        }
        println!("{kind}: {recovered} recovered, {existing} already exist and were not changed");
        if *skipped > 0 {
            note(&format!("skipped {skipped} {kind} that belong to a lease or to Synod itself"));
        }
    }
    Ok(())
}
