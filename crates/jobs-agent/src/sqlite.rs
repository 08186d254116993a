//! Finds the SQLite databases in the copy of a volume, and checks their integrity.

use rusqlite::{Connection, ErrorCode, OpenFlags};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use synod_jobs::exec::SqliteReport;

const HEADER: &[u8] = b"SQLite format 3\0";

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

fn is_named_like_database(path: &Path) -> bool {
    let mut wal = path.as_os_str().to_owned();
    wal.push("-wal");
    path.extension().is_some_and(|end| end == "sqlite" || end == "sqlite3")
        || Path::new(&wal).is_file()
}

fn keep_first(first: &mut Option<String>, path: &Path, reason: &str) {
    first.get_or_insert_with(|| format!("{}: {reason:.300}", path.display()));
}

/// Fails if the file may be a database, but cannot be checked.
fn check_file(path: &Path, report: &mut SqliteReport) -> io::Result<()> {
    let mut start = Vec::new();
    File::open(path)?.take(HEADER.len() as u64).read_to_end(&mut start)?;
    if start == HEADER {
        match integrity(path) {
            Ok(verdict) if verdict == "ok" => report.intact += 1,
            Ok(fault) => keep_first(&mut report.damaged, path, &fault),
            Err(e) if is_damage(&e) => keep_first(&mut report.damaged, path, &e.to_string()),
            Err(e) => return Err(io::Error::other(e.to_string())),
        }
    } else if !start.is_empty() && is_named_like_database(path) {
        return Err(io::Error::other("it lacks SQLite's header, and may be encrypted or damaged"));
    }
    Ok(())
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

/// Checks all databases below these directories, without following symbolic links.
pub(crate) fn check(mut pending: Vec<PathBuf>) -> SqliteReport {
    let mut report = SqliteReport::default();
    while let Some(dir) = pending.pop() {
        if let Err(e) = check_dir(&dir, &mut pending, &mut report) {
            keep_first(&mut report.unchecked, &dir, &e.to_string());
        }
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
            let report = check(vec![copy.path().into()]);
            (report.intact, report.damaged.is_some(), report.unchecked.is_some())
        };
        assert_eq!(check_copy(&["data", "data-wal"], 4_096), (1, false, false));
        assert_eq!(check_copy(&["data"], 4_096), (0, true, false));
        assert_eq!(check_copy(&["data", "data-wal"], 0), (0, false, true));
        assert!(check(vec![live.path().join("missing")]).unchecked.is_some());
    }
}
