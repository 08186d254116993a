//! Finds the programs that lock files, or that are connected to a server in their own container.
//! No packet on the container's interface shows either.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use synod_jobs::HoldKind;
use synod_jobs_containers::PeerNames;
use synod_process::sockets::{self, Activity, inodes_of};

/// Limits of what is examined of one task.
const PROCESSES_MAX: usize = 512;
const PROGRAMS_MAX: usize = 8;
const FILES_MAX: usize = 512;
const LOCKS_MAX: usize = 8;
const NAME_CHARS_MAX: usize = 64;

/// A lock or a connection in one sample.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Sighting {
    pub kind: HoldKind,
    pub program: String,
    pub file: String,
    /// The lock's process, or the socket's inode.
    pub id: u32,
}

/// Returns nothing for a process that has exited.
pub(super) fn read(path: impl AsRef<Path>) -> String {
    crate::process_stats::read(path).unwrap_or_default()
}

/// Masks the long words in a name, such as the ID in the name of a session's file.
fn plain(name: &str) -> String {
    let words = name.trim().split_inclusive(['.', '_']);
    let chars = words.map(|word| if word.len() > 20 { "?" } else { word }).flat_map(str::chars);
    let safe = |c: char| if c.is_alphanumeric() || "._-".contains(c) { c } else { '?' };
    chars.map(safe).take(NAME_CHARS_MAX).collect()
}

pub(super) fn program(pid: i32) -> String {
    plain(&read(format!("/proc/{pid}/comm")))
}

/// Returns the process and the `DEVICE:INODE` of the machine's locks that may block others.
pub(super) fn file_locks() -> BTreeSet<(i32, String)> {
    parse_locks(&read("/proc/locks"))
}

/// Servers lock whole files for as long as they run, so such a lock counts only if it has a waiter.
/// Databases such as SQLite lock a range for each transaction, and poll instead of waiting.
fn parse_locks(table: &str) -> BTreeSet<(i32, String)> {
    let mut lines = table.lines().peekable();
    let mut found = BTreeSet::new();
    while let Some(line) = lines.next() {
        let words = Vec::from_iter(line.split_whitespace());
        let [_, _, _, mode, pid, file, start, _] = words[..] else { continue };
        if mode == "WRITE" && start != "0" || lines.peek().is_some_and(|next| next.contains("->")) {
            found.extend(pid.parse::<i32>().ok().map(|pid| (pid, file.to_owned())));
        }
    }
    found
}

/// Returns the link in `/proc` through which a process has locked the file `DEVICE:INODE`.
pub(super) fn locked_descriptor(pid: i32, file: &str) -> Option<String> {
    let mut files = fs::read_dir(format!("/proc/{pid}/fdinfo")).ok()?.flatten().take(FILES_MAX);
    let locked = files.find(|one| read(one.path()).contains(&format!(" {file} ")))?;
    Some(format!("/proc/{pid}/fd/{}", locked.file_name().to_str()?))
}

/// Finds the files' names without `stat`, which a stalled file system would block.
pub(super) fn name_locks<'a>(locks: impl Iterator<Item = &'a (i32, String)>) -> Vec<Sighting> {
    let name = |(pid, file): &(i32, String)| {
        let path = fs::read_link(locked_descriptor(*pid, file)?).ok()?;
        let file = plain(&path.file_name()?.to_string_lossy());
        Some(Sighting {
            kind: HoldKind::File,
            program: program(*pid),
            file,
            id: pid.unsigned_abs(),
        })
    };
    locks.take(LOCKS_MAX).filter_map(name).collect()
}

/// Returns a program's Unix sockets that may lead to another's listener. The table has no peers, but
/// only the accepted end of a connection has a path.
fn unix_clients(table: &str, own: &BTreeSet<u32>) -> Vec<u32> {
    let mut unnamed = Vec::new();
    let mut accepted = 0;
    for line in table.lines() {
        let words = Vec::from_iter(line.split_whitespace());
        let [_, _, _, _, "0001", state, inode, ref path @ ..] = words[..] else { continue };
        let Ok(inode) = inode.parse::<u32>() else { continue };
        match (own.contains(&inode), path.is_empty(), state) {
            (true, false, _) => return Vec::new(),
            (true, true, "03") => unnamed.push(inode),
            (false, false, "03") => accepted += 1,
            _ => {}
        }
    }
    unnamed.sort_unstable();
    unnamed.truncate(accepted);
    unnamed
}

/// Returns the connections within a container, of the programs that are no servers themselves.
pub(super) fn clients(processes: &BTreeMap<i32, String>, bundle: &Path) -> Vec<Sighting> {
    let mut programs = BTreeMap::<&str, Vec<i32>>::new();
    for (pid, name) in processes.iter().take(PROCESSES_MAX) {
        programs.entry(name.as_str()).or_default().push(*pid);
    }
    if programs.len() < 2 {
        return Vec::new();
    }
    programs.retain(|_, pids| pids.iter().any(|pid| inodes_of(*pid, FILES_MAX).next().is_some()));
    if programs.len() < 2 {
        return Vec::new();
    }
    let tcp = sockets::list_in(&PeerNames::namespace(bundle)).unwrap_or_default();
    let mut found = Vec::new();
    for (name, pids) in programs.iter().take(PROGRAMS_MAX) {
        let own = BTreeSet::from_iter(pids.iter().flat_map(|pid| inodes_of(*pid, FILES_MAX)));
        let mut sockets = Vec::from_iter(tcp.iter().filter(|one| own.contains(&one.inode)));
        if sockets.iter().any(|one| one.activity == Activity::Listening) {
            continue;
        }
        sockets.retain(|one| one.remote.ip() == one.local.ip());
        let unix = unix_clients(&read(format!("/proc/{}/net/unix", pids[0])), &own);
        for id in sockets.iter().map(|one| one.inode).chain(unix) {
            let program = plain(name);
            let file = String::new();
            found.push(Sighting { kind: HoldKind::Client, program, file, id });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_on_a_whole_file_needs_a_waiter() {
        let table = "1: POSIX ADVISORY WRITE 1 08:01:5 0 EOF\n\
            2: POSIX ADVISORY WRITE 2 08:01:6 120 120\n\
            3: POSIX ADVISORY READ 3 08:01:6 128 128\n\
            4: FLOCK ADVISORY WRITE 4 08:01:7 0 EOF\n\
            4: -> FLOCK ADVISORY WRITE 5 08:01:7 0 EOF\n";
        assert_eq!(Vec::from_iter(parse_locks(table).iter().map(|lock| lock.0)), [2, 4]);
        assert_eq!(plain("sess_0123456789abcdef0123456789"), "sess_?");
    }

    #[test]
    fn unix_socket_is_a_client_only_if_another_program_has_accepted_one() {
        let idle = "0: 2 0 10000 0001 01 1 /db.sock\n0: 3 0 0 0001 03 2\n";
        let busy = format!("{idle}0: 3 0 0 0001 03 3 /db.sock\n");
        assert_eq!(unix_clients(&busy, &[2].into()), [2]);
        assert!(unix_clients(idle, &[2].into()).is_empty());
        assert!(unix_clients(&busy, &[1, 2].into()).is_empty());
    }
}
