//! `synod series`: offline access to a node's time series blocks.

use crate::CliResult;
use clap::{Args, Subcommand};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use synod_tsdb::{BlockError, BlockId, unpack};

/// Arguments of `synod series`.
#[derive(Args)]
pub struct SeriesArgs {
    #[command(subcommand)]
    command: SeriesCommand,
}

#[derive(Subcommand)]
enum SeriesCommand {
    /// Export packed and unpacked blocks to another directory, in the format that Prometheus and
    /// its tools read. Safe while the node is running
    Unpack {
        /// A node's data directory, a directory of blocks, or a single block
        dir: PathBuf,
        /// Output directory, created if missing; blocks already in it are left unchanged
        #[arg(long, value_name = "OUT")]
        to: PathBuf,
    },
}

/// Runs `synod series`.
pub fn run(args: &SeriesArgs) -> CliResult {
    match &args.command {
        SeriesCommand::Unpack { dir, to } => unpack_all(dir, to),
    }
}

fn unpack_all(dir: &Path, to: &Path) -> CliResult {
    let blocks = block_dirs(dir)?;
    // Prometheus's tools expect a `wal` directory next to the blocks, even if it is empty.
    fs::create_dir_all(to.join("wal"))
        .map_err(|e| format!("cannot create {}: {e}", to.display()))?;
    let mut vanished = 0;
    for block in &blocks {
        match unpack(block, to) {
            Ok(summary) => println!("{}", summary.display()),
            Err(BlockError::Io(e)) if e.kind() == ErrorKind::AlreadyExists => {
                eprintln!("{}: already exists in {}", block.display(), to.display());
            }
            // The node compacted, packed or dropped the block.
            Err(_) if !block.exists() => vanished += 1,
            Err(e) => return Err(format!("cannot unpack {}: {e}", block.display())),
        }
    }
    match vanished {
        0 => Ok(()),
        _ => Err(format!(
            "{vanished} blocks were deleted or compacted by the running node while this command ran: run this command again"
        )),
    }
}

/// Returns the block directories that `dir` refers to, oldest first.
fn block_dirs(dir: &Path) -> CliResult<Vec<PathBuf>> {
    if dir.join("meta.json").exists() {
        // The directory's real name matters, even if it was given as `.`.
        let absolute_dir = dir.canonicalize().map_err(|e| format!("{}: {e}", dir.display()))?;
        return Ok(vec![absolute_dir]);
    }
    let nested_dir = dir.join("series/blocks");
    let blocks_dir = if nested_dir.exists() { &nested_dir } else { dir };
    let entries = fs::read_dir(blocks_dir).and_then(Iterator::collect::<std::io::Result<Vec<_>>>);
    let entries = entries.map_err(|e| {
        format!(
            "cannot read {}: {e}; is it a directory of time series blocks?",
            blocks_dir.display()
        )
    })?;
    let paths = entries.iter().map(fs::DirEntry::path);
    let mut blocks: Vec<PathBuf> = paths.filter(|p| BlockId::from_dir(p).is_some()).collect();
    blocks.sort();
    if blocks.is_empty() {
        return Err(format!(
            "{} has no time series blocks: a node writes its first block after three hours",
            blocks_dir.display()
        ));
    }
    Ok(blocks)
}
