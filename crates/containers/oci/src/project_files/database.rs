//! The files that SQLite keeps beside a database. The latest commits may be only in them, and mixing two
//! versions of them corrupts the database.

use crate::Mount;

/// The endings of the files that hold commits, or the means to undo an unfinished one.
pub const LOG_SUFFIXES: [&str; 2] = ["-wal", "-journal"];
/// The start of each database that is not encrypted.
pub const HEADER: &[u8] = b"SQLite format 3\0";

const SUFFIXES: [&str; 4] = ["", "-wal", "-shm", "-journal"];
const DATABASE_EXTENSIONS: [&str; 5] = ["db", "db3", "s3db", "sqlite", "sqlite3"];
const TEXT_EXTENSIONS: [&str; 16] = [
    "cfg", "conf", "csv", "env", "html", "ini", "js", "json", "log", "php", "sh", "toml", "txt",
    "xml", "yaml", "yml",
];

/// Returns the paths that would belong to the same database, including `path`.
pub(super) fn files(path: &str) -> [String; 4] {
    let main = SUFFIXES[1..].iter().find_map(|suffix| path.strip_suffix(suffix));
    let main = main.filter(|main| !main.is_empty() && !main.ends_with('/')).unwrap_or(path);
    SUFFIXES.map(|suffix| format!("{main}{suffix}"))
}

/// Returns whether the file that is mounted at `target` is a database, or may become one. `start` has its
/// first bytes, as many as [`HEADER`] has.
pub fn is_possible(target: &str, start: &[u8]) -> bool {
    let extension = target.rsplit_once('.').map_or("", |(_, extension)| extension);
    let is_text = TEXT_EXTENSIONS.contains(&extension) || Mount::is_configuration_path(target);

    start == HEADER || DATABASE_EXTENSIONS.contains(&extension) || start.is_empty() && !is_text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_is_known_by_its_header_its_name_or_its_emptiness() {
        assert!(is_possible("/etc/app/state.json", HEADER));
        assert!(is_possible("/app/encrypted.sqlite", b"0123456789abcdef"));
        assert!(is_possible("/app/store", b""));

        assert!(!is_possible("/app/store", b"text"));
        assert!(!is_possible("/acme.json", b"") && !is_possible("/etc/aliases", b""));
    }
}
