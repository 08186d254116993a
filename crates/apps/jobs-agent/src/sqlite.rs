//! Finds the SQLite databases in the copy of a volume, and checks their integrity.

use rusqlite::{Connection, ErrorCode, OpenFlags};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use synod_jobs::exec::SqliteReport;

const HEADER: &[u8] = b"SQLite format 3\0";
/// The first byte of a leaf of an index, and of a table.
const LEAF_KINDS: [u8; 2] = [10, 13];
/// The sizes of pages, as powers of two.
const PAGE_BITS: std::ops::Range<u32> = 9..17;
/// How much of a file is searched for pages.
const SAMPLE_BYTES: u64 = 256 << 10;
/// The total length of the paths that are remembered. They must fit into one command.
const KNOWN_BYTES_MAX: usize = 2 << 10;
const MISSING: &str = "it is missing, but was a database in an earlier trial. If that is intended, \
    make one backup and trial with SYNOD_BACKUP_CHECK_SQLITE=off";

/// Returns `ok`, or the first fault. A connection that may write first applies the WAL or the journal.
fn integrity(path: &Path) -> rusqlite::Result<String> {
    let database = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    // A constraint may call the application's own functions.
    database.execute_batch("PRAGMA cell_size_check = ON; PRAGMA ignore_check_constraints = ON")?;
    database.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0))
}

fn is_damage(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_error_code(), Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase))
}

fn has_wal(path: &Path) -> bool {
    let mut wal = path.as_os_str().to_owned();
    wal.push("-wal");
    Path::new(&wal).is_file()
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension().and_then(|end| end.to_str()).is_some_and(|end| extensions.contains(&end))
}

/// Returns whether a page has the layout of a leaf in SQLite's B-trees.
fn is_leaf(page: &[u8]) -> bool {
    let number = |at: usize| usize::from(u16::from_be_bytes([page[at], page[at + 1]]));
    let cells = number(3);
    let content = number(5);
    if !LEAF_KINDS.contains(&page[0]) || !(8 + 2 * cells..=page.len()).contains(&content) {
        return false;
    }
    let offsets = (0..cells).map(|cell| number(8 + 2 * cell));
    match offsets.clone().min().zip(offsets.max()) {
        Some((first, last)) => first == content && last < page.len(),
        None => content == page.len() && page[7..].iter().all(|byte| *byte == 0),
    }
}

/// Returns whether a file without the header has SQLite's pages, which an encrypted one does not show.
fn has_pages(path: &Path, length: u64) -> io::Result<bool> {
    let sizes = PAGE_BITS.map(|bits| 1_usize << bits);
    let sizes = Vec::from_iter(sizes.filter(|size| length.is_multiple_of(*size as u64)));
    let mut start = Vec::new();
    if !sizes.is_empty() {
        File::open(path)?.take(SAMPLE_BYTES).read_to_end(&mut start)?;
    }
    let has_leaf = sizes.iter().any(|size| start.chunks_exact(*size).skip(1).any(is_leaf));
    // An archive may contain a database.
    Ok(has_leaf && !start.windows(HEADER.len()).any(|bytes| bytes == HEADER))
}

fn begins_with_zeros(path: &Path) -> io::Result<bool> {
    let mut start = Vec::new();
    File::open(path)?.take(SAMPLE_BYTES).read_to_end(&mut start)?;
    Ok(start.iter().all(|byte| *byte == 0))
}

fn is_known(path: &Path, report: &SqliteReport) -> bool {
    report.databases.iter().any(|known| Path::new(known) == path)
}

fn remember(path: &Path, report: &mut SqliteReport) {
    let used: usize = report.databases.iter().map(String::len).sum();
    if let Some(text) = path.to_str()
        && used + text.len() <= KNOWN_BYTES_MAX
        && !text.contains(char::is_control)
        && !is_known(path, report)
    {
        report.databases.push(text.to_owned());
    }
}

fn keep_first(first: &mut Option<String>, path: &Path, reason: &str) {
    first.get_or_insert_with(|| format!("{}: {reason:.300}", path.display()));
}

fn check_database(path: &Path, report: &mut SqliteReport) -> io::Result<()> {
    remember(path, report);
    match integrity(path) {
        Ok(verdict) if verdict == "ok" => report.intact += 1,
        Ok(fault) => keep_first(&mut report.damaged, path, &fault),
        Err(e) if is_damage(&e) => keep_first(&mut report.damaged, path, &e.to_string()),
        Err(e) => return Err(io::Error::other(e.to_string())),
    }
    Ok(())
}

/// Fails if the file may be a database, but cannot be checked.
fn check_file(path: &Path, report: &mut SqliteReport) -> io::Result<()> {
    let file = File::open(path)?;
    let mut start = Vec::new();
    let length = file.metadata()?.len();
    let was_database = is_known(path, report);
    file.take(HEADER.len() as u64).read_to_end(&mut start)?;
    if start == HEADER {
        return check_database(path, report);
    }
    // SQLite takes such a file for a new database.
    if length <= 1 {
        let emptied = "it is empty, but was a database in an earlier trial";
        return if was_database { Err(io::Error::other(emptied)) } else { Ok(()) };
    }
    let is_named = has_extension(path, &["sqlite", "sqlite3"]) || has_wal(path);
    let is_paged = has_pages(path, length)?;
    // Many other formats use `.db` too, so that name alone says nothing.
    let is_db = has_extension(path, &["db", "db3"]);
    if was_database || is_paged && (is_named || is_db) {
        // SQLite decides, because the WAL or the journal may have the first page.
        check_database(path, report)
    } else if is_named || is_paged {
        Err(io::Error::other("it lacks SQLite's header, and may be encrypted or damaged"))
    } else if is_db && begins_with_zeros(path)? {
        Err(io::Error::other(
            "it is named like a database, but has zeros in place of its first pages",
        ))
    } else {
        Ok(())
    }
}

fn check_dir(dir: &Path, pending: &mut Vec<PathBuf>, report: &mut SqliteReport) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        let checked = entry.file_type().and_then(|kind| {
            pending.extend(kind.is_dir().then(|| path.clone()));
            if kind.is_file() { check_file(&path, report) } else { Ok(()) }
        });
        // The check of a database removes its WAL or journal.
        if let Err(e) = checked
            && e.kind() != io::ErrorKind::NotFound
        {
            keep_first(&mut report.unchecked, &path, &e.to_string());
        }
    }
    Ok(())
}

/// Checks all databases below these directories, without following symbolic links. The files in `known`
/// were databases in an earlier copy.
pub(crate) fn check(mut pending: Vec<PathBuf>, mut known: Vec<String>) -> SqliteReport {
    // A path outside the directories says nothing, because the volume may now be mounted elsewhere.
    let is_inside = |path: &Path| pending.iter().any(|dir| path.starts_with(dir));
    known.retain(|path| is_inside(Path::new(path)) || Path::new(path).is_file());
    let missing = known.iter().map(PathBuf::from).find(|path| !path.is_file());
    let mut report = SqliteReport { databases: known, ..SqliteReport::default() };
    while let Some(dir) = pending.pop() {
        // A volume may be mounted as a single file.
        let checked = match dir.is_file() {
            true => check_file(&dir, &mut report),
            false => check_dir(&dir, &mut pending, &mut report),
        };
        if let Err(e) = checked {
            keep_first(&mut report.unchecked, &dir, &e.to_string());
        }
    }
    if let Some(path) = missing {
        keep_first(&mut report.unchecked, &path, MISSING);
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn torn_page_is_damage_unless_the_wal_replaces_it() {
        let live = tempfile::tempdir().unwrap();
        let database = Connection::open(live.path().join("data")).unwrap();
        database.execute_batch("PRAGMA synchronous = OFF; CREATE TABLE t (a)").unwrap();
        database.query_row("PRAGMA journal_mode = WAL", [], |_| Ok(())).unwrap();
        database.execute_batch("INSERT INTO t VALUES (1)").unwrap();
        let check_copy = |names: &[&str], torn_at: u64| {
            let copy = tempfile::tempdir().unwrap();
            let dir = copy.path().join("below");
            fs::create_dir(&dir).unwrap();
            for name in names {
                fs::copy(live.path().join(name), dir.join(name)).unwrap();
            }
            let file = File::options().write(true).open(dir.join("data")).unwrap();
            file.write_all_at(&[7; 64], torn_at).unwrap();
            let report = check(vec![copy.path().into()], Vec::new());
            (report.intact, report.damaged.is_some(), report.unchecked.is_some())
        };
        assert_eq!(check_copy(&["data", "data-wal"], 4_096), (1, false, false));
        assert_eq!(check_copy(&["data"], 4_096), (0, true, false));
        assert_eq!(check_copy(&["data", "data-wal"], 0), (0, true, false));
        assert_eq!(check_copy(&["data"], 0), (0, false, true));
        assert!(check(vec![live.path().join("missing")], Vec::new()).unchecked.is_some());
    }

    #[test]
    fn database_without_its_header_is_known_by_its_pages_or_its_past() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("gitea.db");
        let create = "PRAGMA synchronous = OFF; CREATE TABLE t AS SELECT 1 AS a";
        Connection::open(&path).unwrap().execute_batch(create).unwrap();
        let run = |known: &[String]| check(vec![dir.path().into()], known.to_vec());
        let whole = fs::read(&path).unwrap();
        let known = run(&[]).databases;
        let judge = |bytes: &[u8], known: &[String]| {
            fs::write(&path, bytes).unwrap();
            let report = run(known);
            (report.damaged.is_some(), report.unchecked.is_some(), report.databases.len())
        };
        let zeros = [0_u8; 4_096];
        assert_eq!(judge(&[&zeros[..], &whole[4_096..]].concat(), &[]), (true, false, 1));
        assert_eq!(judge(&[&zeros[..], &whole[..]].concat(), &[]), (false, false, 0));
        assert_eq!(judge(&[13; 8_192], &[]), (false, false, 0));
        assert_eq!(judge(&[13; 8_192], &known), (true, false, 1));
        assert_eq!(judge(&zeros, &[]), (false, true, 0));
        assert_eq!(judge(&[], &known), (false, true, 1));
        assert_eq!(judge(&whole, &known), (false, false, 1));
        fs::remove_file(&path).unwrap();
        let gone = run(&known);
        assert!(gone.unchecked.is_some() && gone.databases == known, "a repetition must not pass");
        let elsewhere = tempfile::tempdir().unwrap();
        let moved = check(vec![elsewhere.path().into()], known);
        assert!(moved.unchecked.is_none() && moved.databases.is_empty());
    }
}
