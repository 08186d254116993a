//! Finds the owner of a local cluster, and explains a data directory that another user has used, typically root through `sudo`.

use super::{NODES_MAX, OFFSET_FILE, UpArgs, node_dir, print_line, proxy_log};
use crate::CliResult;
use rustix::fs::{Access, access};
use rustix::process::geteuid;
use std::collections::VecDeque;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// Maximum files to examine, so that a large object store does not delay the start.
const FILES_MAX: usize = 10_000;

/// Fails if the cluster would need a file that belongs to another user. Warns root before it leaves
/// such files among a user's.
pub(super) fn check(args: &UpArgs, is_demo: bool) -> CliResult {
    let dir = args.data_dir.display();
    if geteuid().is_root() {
        if node_dir(0, &args.data_dir).metadata().is_ok_and(|node| node.uid() != 0) {
            print_line(&format!(
                "warning: {dir} holds another user's cluster; after this run, it may start only as root"
            ));
        }
        return Ok(());
    }

    let Some((path, owner)) = find_foreign_file(args) else { return Ok(()) };
    let (owner, how) = match owner {
        0 => ("root".to_owned(), "with sudo"),
        id => (format!("user {id}"), "as that user"),
    };
    let elsewhere = if is_demo { "in another directory" } else { "with another --data-dir" };
    Err(format!(
        "the cluster in {dir} has run as {owner}, who owns {}. Run this command {how}, or start a \
         cluster of your own {elsewhere}",
        path.display()
    ))
}

/// Returns a file of the cluster that this user neither owns nor may write, and its owner.
fn find_foreign_file(args: &UpArgs) -> Option<(PathBuf, u32)> {
    // A data directory that `synod up` has created hides its files from other users.
    if let Ok(metadata) = args.data_dir.metadata()
        && metadata.uid() != geteuid().as_raw()
        && access(args.data_dir.as_path(), Access::EXEC_OK).is_err()
    {
        return Some((args.data_dir.clone(), metadata.uid()));
    }

    let mut queue: VecDeque<_> = (0..NODES_MAX).map(|i| node_dir(i, &args.data_dir)).collect();
    queue.extend([args.data_dir.join(OFFSET_FILE), proxy_log(args)]);

    for _ in 0..FILES_MAX {
        let path = queue.pop_front()?;
        // Whatever opens the file later reports any other error.
        let Ok(metadata) = path.symlink_metadata() else { continue };
        if metadata.is_symlink() || path.ends_with("lost+found") {
            continue;
        }

        // To delete a node's file, `--fresh` needs only the right to its directory.
        let is_deleted =
            args.fresh && !metadata.is_dir() && path.parent() != Some(args.data_dir.as_path());
        let is_foreign = metadata.uid() != geteuid().as_raw();
        if is_foreign && !is_deleted && access(path.as_path(), Access::WRITE_OK).is_err() {
            return Some((path, metadata.uid()));
        }

        // The files of tasks and volumes may have any owner.
        let is_of_jobs = path.parent().is_some_and(|parent| parent.ends_with("jobs"));
        if !is_of_jobs && let Ok(entries) = path.read_dir() {
            let room = FILES_MAX.saturating_sub(queue.len());
            queue.extend(entries.flatten().map(|entry| entry.path()).take(room));
        }
    }
    None
}
