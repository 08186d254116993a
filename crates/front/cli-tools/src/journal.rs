//! `synod journal`: inspects a node's journal read-only.

use crate::CliResult;
use clap::{Args, Subcommand};
use std::path::{Path, PathBuf};
use synod_consensus::RecordView;
use synod_wal::{JournalError, MARK_FILE, SegmentMark, SegmentTail, scan_segment};

/// Arguments of `synod journal`.
#[derive(Args)]
pub struct JournalArgs {
    #[command(subcommand)]
    command: JournalCommand,
}

#[derive(Subcommand)]
enum JournalCommand {
    /// Print every record
    Dump {
        /// Path to the node's data directory
        data_dir: PathBuf,
    },
    /// Verify all checksums and report any damage and its location
    Verify {
        /// Path to the node's data directory
        data_dir: PathBuf,
    },
}

/// Runs `synod journal`.
pub fn run(args: &JournalArgs) -> CliResult {
    match &args.command {
        JournalCommand::Dump { data_dir } => scan_journal(data_dir, true),
        JournalCommand::Verify { data_dir } => scan_journal(data_dir, false),
    }
}

fn scan_journal(data_dir: &Path, dump: bool) -> CliResult {
    let dir = data_dir.join("journal");
    let entries = std::fs::read_dir(&dir).map_err(|e| {
        format!("cannot read {}: {e}; is it a node's data directory?", dir.display())
    })?;
    let mut files: Vec<PathBuf> = entries
        .filter_map(|e| Some(e.ok()?.path()))
        .filter(|p| p.extension().is_some_and(|e| e == "seg"))
        .collect();
    files.sort();
    let mut batches = 0;
    let mut records = 0;
    let mut bad = Vec::new();
    let segment_number = |file: &PathBuf| u64::from_str_radix(file.file_stem()?.to_str()?, 16).ok();
    let mark = read_mark(&dir).unwrap_or_else(|reason| {
        bad.push(reason);
        None
    });
    let segments: Vec<u64> = files.iter().filter_map(segment_number).collect();
    bad.extend(mark.and_then(|mark| mark.check(&segments).err()).map(|e| without_remedy(&e)));
    for (i, file) in files.iter().enumerate() {
        let bytes = std::fs::read(file).map_err(|e| format!("{}: {e}", file.display()))?;
        let scan =
            scan_segment(&bytes).map_err(|unknown| format!("{} is {unknown}", file.display()))?;
        let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let is_last = i + 1 == files.len();
        let acknowledged =
            mark.zip(segment_number(file)).is_some_and(|(mark, n)| mark.has_reached(n));
        if scan.owner.is_none() && (!is_last || acknowledged) {
            bad.push(format!("{name}: the header cannot be read"));
        }
        if let Some((version, writer)) = scan.format().filter(|_| dump) {
            let writer = if writer.is_empty() { "?" } else { &writer };
            println!("{name} format version {version}, created by synod {writer}");
        }
        for batch in &scan.batches {
            batches += 1;
            records += batch.records.len();
            if dump {
                println!("{name} byte {} batch {}", batch.offset, batch.number);
                batch.records.iter().for_each(print);
            }
        }
        match scan.tail {
            SegmentTail::Clean => {}
            SegmentTail::Torn { offset } if is_last => println!(
                "{name}: a torn write at byte {offset}; it was never acknowledged and will be \
                 truncated at the next start"
            ),
            SegmentTail::Torn { offset } => {
                bad.push(format!("{name}: a batch of journal records is missing at byte {offset}"))
            }
            SegmentTail::Corrupt { offset, reason } => {
                bad.push(format!("{name}: byte {offset}: {reason}"))
            }
        }
    }
    if !dump {
        println!("{} segments, {batches} batches, {records} records", files.len());
    }
    if bad.is_empty() {
        return Ok(());
    }
    Err(format!(
        "the journal is damaged:\n  {}\nIf the cluster has a quorum without this node, start the \
         node with --rebuild to fetch everything from its peers; otherwise restore from a snapshot",
        bad.join("\n  ")
    ))
}

/// Reads the mark file that describes the segments. A journal may have none.
fn read_mark(dir: &Path) -> Result<Option<SegmentMark>, String> {
    match std::fs::read(dir.join(MARK_FILE)) {
        Ok(bytes) => SegmentMark::decode(&bytes, 0).map(Some).map_err(|e| without_remedy(&e)),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(format!("{MARK_FILE}: {e}")),
    }
}

/// Formats an error without its remedy, which is printed once at the end.
fn without_remedy(error: &JournalError) -> String {
    match error {
        JournalError::Corrupt { file, reason, .. } => format!("{file}: {reason}"),
        other => other.to_string(),
    }
}

fn print(record: &synod_wal::Record) {
    match RecordView::decode(record.bytes.clone()) {
        Ok(view) => println!("  cell {} {view}", record.cell.0),
        Err(e) => println!("  cell {} {} bytes: {e}", record.cell.0, record.bytes.len()),
    }
}
