//! `synod object quarantine`: lists, recovers and discards orphaned blob files.

use crate::CliResult;
use crate::client::OutputFormat;
use crate::client::table::print;
use crate::object::{Store, combine_failures};
use clap::{Args, Subcommand};
use serde_json::json;
use std::collections::BTreeMap;
use synod_cli_base::{note, printable, progress::Progress};
use synod_formats::format_bytes;
use synod_s3_client::BlobId;
use synod_s3_client::admin::{
    MAX_DISCARD_BLOBS, QuarantinePage, QuarantineRequest, QuarantinedBlob, RecoveredObject,
};
use synod_s3_client::cluster::IMAGES;

/// S3's smallest size for a part of a multipart upload, except for the last one.
const PART_MIN: u64 = 5 << 20;

/// The subcommands of `synod object quarantine`.
#[derive(Subcommand)]
pub enum QuarantineCommand {
    /// List the quarantined blobs, with the bucket and key in their headers
    List {
        /// List only blobs whose BUCKET/KEY has this prefix
        prefix: Option<String>,
    },
    /// Recreate objects from the newest quarantined blob of each key. Content types, metadata,
    /// tags, ACLs and locks are not recovered
    Recover {
        #[command(flatten)]
        selection: Selection,
        /// Recover into this existing bucket instead of the original one
        #[arg(long, value_name = "BUCKET")]
        into: Option<String>,
        /// Overwrite existing objects
        #[arg(long)]
        replace: bool,
    },
    /// Permanently delete quarantined blobs on all nodes
    Discard {
        #[command(flatten)]
        selection: Selection,
    },
}

/// The blobs that a command applies to.
#[derive(Args)]
#[group(required = true, multiple = false)]
pub struct Selection {
    /// Select blobs whose BUCKET/KEY has this prefix
    prefix: Option<String>,
    /// Select this blob; may be repeated. `recover` joins the blobs into one object, in the given
    /// order
    #[arg(long = "blob", value_name = "ID")]
    blobs: Vec<BlobId>,
    /// Select all quarantined blobs
    #[arg(long)]
    all: bool,
}

const OPERATION: (&str, &str) = ("synod-quarantine", "");

/// Lists blobs by key and age. The second value is an error if the list may be incomplete.
async fn list(
    store: &Store<'_>,
    prefix: Option<&str>,
) -> CliResult<(Vec<QuarantinedBlob>, CliResult)> {
    let prefix = prefix.unwrap_or_default();
    let prefix = prefix.strip_prefix("s3://").unwrap_or(prefix);
    let mut blobs = Vec::new();
    let mut silent = BTreeMap::new();
    let mut next = Some(0);
    while let Some(from) = next {
        let page: QuarantinePage = store.post(OPERATION, &QuarantineRequest::List { from }).await?;
        blobs.extend(page.blobs.into_iter().filter(|blob| object_name(blob).starts_with(prefix)));
        silent.extend(page.unreachable);
        next = page.next;
    }
    blobs.sort_by_cached_key(|blob| (object_name(blob), blob.blob));
    let reason = |(node, reason)| printable(&format!("cannot list the files on {node}: {reason}"));
    Ok((blobs, combine_failures(silent.into_iter().map(reason))))
}

fn object_name(blob: &QuarantinedBlob) -> String {
    format!("{}/{}", blob.bucket, blob.key)
}

impl QuarantineCommand {
    /// Runs the command.
    pub(crate) async fn run(self, store: &Store<'_>) -> CliResult {
        match self {
            QuarantineCommand::List { prefix } => {
                let (blobs, complete) = list(store, prefix.as_deref()).await?;
                show(&blobs, store.connect.output);
                complete
            }
            QuarantineCommand::Recover { selection, into, replace } => {
                let request =
                    |blobs| QuarantineRequest::Recover { blobs, bucket: into.clone(), replace };
                recover(store, selection, request).await
            }
            QuarantineCommand::Discard { selection } => discard(store, &selection).await,
        }
    }
}

fn show(blobs: &[QuarantinedBlob], output: OutputFormat) {
    let row = |blob: &QuarantinedBlob| {
        let size = blob.size.map_or("incomplete".into(), format_bytes);
        let part = blob.upload.as_ref().map_or("-".into(), |(_, number)| number.to_string());
        let object = if blob.bucket.is_empty() { "unknown".into() } else { object_name(blob) };
        [blob.blob.to_string(), blob.written.clone(), size, part, blob.nodes.join(","), object]
    };
    match output {
        OutputFormat::Json => println!("{}", json!(blobs)),
        OutputFormat::Text if blobs.is_empty() => note("no quarantined files were found"),
        OutputFormat::Text => {
            print(["BLOB", "WRITTEN", "SIZE", "PART", "NODES", "OBJECT"], blobs.iter().map(row))
        }
    }
}

async fn discard(store: &Store<'_>, selection: &Selection) -> CliResult {
    let (listed, complete) = list(store, selection.prefix.as_deref()).await?;
    complete?;
    let mut blobs: Vec<BlobId> = listed.iter().map(|blob| blob.blob).collect();
    if let Some(unknown) = selection.blobs.iter().find(|blob| !blobs.contains(blob)) {
        return Err(format!("the blob {unknown} is not quarantined"));
    }
    blobs.retain(|blob| selection.blobs.is_empty() || selection.blobs.contains(blob));
    let mut files = 0;
    for batch in blobs.chunks(MAX_DISCARD_BLOBS) {
        let request = QuarantineRequest::Discard { blobs: batch.to_vec() };
        files += store.post::<u64>(OPERATION, &request).await?;
    }
    let text = format!("discarded {} blobs in {files} files", blobs.len());
    store.connect.print(json!({ "blobs": blobs.len(), "files": files }), text);
    Ok(())
}

async fn recover(
    store: &Store<'_>,
    selection: Selection,
    request: impl Fn(Vec<BlobId>) -> QuarantineRequest,
) -> CliResult {
    let (listed, complete) = list(store, selection.prefix.as_deref()).await?;
    // A node that does not answer may have a newer version, or the last parts of an upload.
    let plans = match selection.blobs.first() {
        Some(first) => vec![(first.to_string(), Ok(selection.blobs))],
        None => complete.map(|()| plan(&listed))?,
    };
    let mut recovered = Vec::<RecoveredObject>::new();
    let mut failed = Vec::new();
    let progress = Progress::new("objects");
    let count = plans.len() as u64;
    for (done, (object, blobs)) in (0..).zip(plans) {
        progress.show_count(done, count);
        match async { store.post(OPERATION, &request(blobs?)).await }.await {
            Ok(object) => recovered.push(object),
            Err(reason) => failed.push((object, reason)),
        }
    }
    progress.finish();
    let errors = failed.iter().map(|(object, reason)| json!({ "object": object, "error": reason }));
    let lines = recovered.iter().map(|RecoveredObject { bucket, key, size, parts }| {
        let parts = if *parts > 1 { format!(" in {parts} parts") } else { String::new() };
        format!("recovered {bucket}/{key} ({}{parts})", format_bytes(*size))
    });
    store
        .connect
        .print_lines(json!({ "recovered": recovered, "failed": Vec::from_iter(errors) }), lines);
    combine_failures(
        failed.iter().map(|(object, reason)| printable(&format!("{object}: {reason}"))),
    )
}

/// An object's name, and its blobs in order or the reason why they are unknown.
type Plan = (String, CliResult<Vec<BlobId>>);

/// Selects the blobs of each object's newest version. `listed` is sorted by key and age.
fn plan(listed: &[QuarantinedBlob]) -> Vec<Plan> {
    let mut objects: BTreeMap<_, Vec<&QuarantinedBlob>> = BTreeMap::new();
    for blob in listed {
        // All layers of an image are uploaded under one key.
        let is_layer = blob.bucket == IMAGES && blob.key.starts_with("uploads/");
        let upload = blob.upload.as_ref().map_or(blob.blob.to_string(), |(id, _)| id.clone());
        objects.entry((object_name(blob), is_layer.then_some(upload))).or_default().push(blob);
    }
    objects.into_iter().map(|((name, _), blobs)| (name, newest_version(&blobs))).collect()
}

fn newest_version(blobs: &[&QuarantinedBlob]) -> CliResult<Vec<BlobId>> {
    let Some((newest, older)) = blobs.split_last() else { return Ok(Vec::new()) };
    let Some((upload, _)) = &newest.upload else {
        // Not every part has its number in the header: UploadPartCopy, for one, leaves it out.
        let is_large = |blob: &&QuarantinedBlob| blob.size.is_none_or(|size| size >= PART_MIN);
        if !older.is_empty() && blobs.iter().any(is_large) {
            return Err(
                "several blobs match, which may be different versions or parts of one upload: \
                 choose with --blob"
                    .into(),
            );
        }
        return Ok(vec![newest.blob]);
    };
    // A re-uploaded part replaces the earlier one.
    let parts: BTreeMap<u32, BlobId> = (blobs.iter())
        .filter_map(|blob| blob.upload.as_ref().map(|(id, number)| (id, *number, blob.blob)))
        .filter_map(|(id, number, blob)| (id == upload).then_some((number, blob)))
        .collect();
    match (1..).zip(parts.keys()).find(|(wanted, number)| wanted != *number) {
        Some((missing, _)) => Err(format!(
            "part {missing} of the upload is missing: select the blobs explicitly with --blob"
        )),
        None => Ok(parts.into_values().collect()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A blob's size, with its upload and part number if it is a part.
    type Found<'a> = (u64, Option<(&'a str, u32)>);

    /// Plans blobs of one key, oldest first; returns their positions in each object.
    fn plan_positions(name: (&str, &str), blobs: &[Found]) -> Vec<Option<Vec<u8>>> {
        let blob = |(id, (size, upload)): (u8, &Found)| QuarantinedBlob {
            blob: BlobId([id; 16]),
            bucket: name.0.into(),
            key: name.1.into(),
            written: String::new(),
            size: Some(*size),
            upload: upload.map(|(id, number)| (id.to_owned(), number)),
            nodes: Vec::new(),
        };
        let listed: Vec<QuarantinedBlob> = (0..).zip(blobs).map(blob).collect();
        let ids = |blobs: Vec<BlobId>| blobs.iter().map(|blob| blob.0[0]).collect();
        plan(&listed).into_iter().map(|(_, blobs)| blobs.ok().map(ids)).collect()
    }

    #[test]
    fn recovery_picks_the_newest_version_and_never_guesses() {
        let key = ("b", "k");
        let part = |id, number| (PART_MIN, Some((id, number)));
        assert_eq!(plan_positions(key, &[(1, None), (2, None)]), [Some(vec![1])]);
        assert_eq!(plan_positions(key, &[(PART_MIN, None)]), [Some(vec![0])]);
        assert_eq!(plan_positions(key, &[(PART_MIN, None), (2, None)]), [None]);
        let resent = [part("old", 3), part("u", 2), part("u", 1), part("u", 2)];
        assert_eq!(plan_positions(key, &resent), [Some(vec![2, 3])]);
        assert_eq!(plan_positions(key, &[part("u", 1), part("u", 3)]), [None]);
        let layers = plan_positions((IMAGES, "uploads/shop"), &[part("u", 1), part("v", 1)]);
        assert_eq!(layers, [Some(vec![0]), Some(vec![1])]);
    }
}
