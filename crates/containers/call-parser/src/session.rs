//! Follows what a database session holds between its statements.

use crate::call::UNKNOWN;
use crate::{Call, HoldKind, Text};

/// A hold's kind, its statement and its start.
pub(crate) type Held = (HoldKind, Text, u64);

/// The statements that lock no rows, unless they have one of the [`LOCKING_CLAUSES`].
const READS: [&str; 8] = ["SELECT", "BEGIN", "START", "SET", "SHOW", "SAVEPOINT", "RELEASE", "("];
const LOCKING_CLAUSES: [&str; 4] = [" UPDATE ", " SHARE ", "_LOCK(", "; LOCK "];

fn starts_with_any(shape: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|one| shape.get(..one.len()).is_some_and(|s| s.eq_ignore_ascii_case(one)))
}

fn takes_locks(shape: &str) -> bool {
    let upper = shape.to_ascii_uppercase() + " ";
    !starts_with_any(shape, &READS) || LOCKING_CLAUSES.iter().any(|clause| upper.contains(clause))
}

#[derive(Default)]
pub(crate) struct Session {
    pub held: Option<Held>,
}

impl Session {
    /// Takes the calls that have just ended, and the server's state after them.
    pub fn observe(&mut self, calls: &[Call], is_in_transaction: bool, now_us: u64) {
        for call in calls.iter().filter(|call| call.error.is_none()) {
            let shape = call.statement.clone().unwrap_or(UNKNOWN);
            let is = |prefixes: &[&str]| starts_with_any(&shape, prefixes);
            let kind = match self.held.as_ref().map(|held| held.0) {
                // MySQL's table locks outlast a commit.
                _ if call.protocol == "mysql" && is(&["LOCK ", "FLUSH TABLES WITH"]) => {
                    Some(HoldKind::Lock)
                }
                Some(HoldKind::Lock) if is(&["UNLOCK", "BEGIN", "START", "(reset", "(login"]) => {
                    None
                }
                Some(HoldKind::Lock) => continue,
                _ if !is_in_transaction || is(&["COMMIT"]) => None,
                Some(HoldKind::Transaction) => continue,
                _ if takes_locks(&shape) => Some(HoldKind::Transaction),
                Some(_) => continue,
                None => Some(HoldKind::Snapshot),
            };
            self.held = kind.map(|kind| (kind, shape, now_us));
        }
        self.held.take_if(|held| !is_in_transaction && held.0 != HoldKind::Lock);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Dialect, Outcome, Parser, Side, shape};

    #[test]
    fn table_lock_outlasts_a_commit_and_a_transaction_does_not() {
        let mut session = Session::default();
        for (sql, is_open, kind) in [
            ("begin", true, Some(HoldKind::Snapshot)),
            ("select updated from t", true, Some(HoldKind::Snapshot)),
            ("select a from t for update", true, Some(HoldKind::Transaction)),
            ("select 1", true, Some(HoldKind::Transaction)),
            ("rollback", false, None),
            ("lock tables t write", false, Some(HoldKind::Lock)),
            ("commit", false, Some(HoldKind::Lock)),
            ("unlock tables", false, None),
            ("flush tables with read lock", false, Some(HoldKind::Lock)),
        ] {
            let statement = Some(shape(sql.as_bytes(), Dialect::MySql, false));
            let call = Call { protocol: "mysql", statement, ..Call::plain(Outcome::Untimed) };
            session.observe(&[call], is_open, 0);
            assert_eq!(session.held.as_ref().map(|held| held.0), kind, "{sql}");
        }
    }

    #[test]
    fn statement_runs_and_then_holds_until_the_server_reports_the_end() {
        let mut parser = Parser::default();
        let mut feed = |side, bytes: &[u8]| {
            parser.feed(side, bytes, 0, &mut Vec::new());
            parser.held(5_000_000).map(|held| held.0)
        };
        feed(Side::Client, b"\0\0\0\x09\0\x03\0\0\0");
        assert_eq!(feed(Side::Server, b"Z\0\0\0\x05I"), None);
        assert_eq!(feed(Side::Client, b"Q\0\0\0\x0bLOCK t\0"), Some(HoldKind::Running));
        assert_eq!(feed(Side::Server, b"Z\0\0\0\x05T"), Some(HoldKind::Transaction));
        feed(Side::Client, b"Q\0\0\0\x08END\0");
        assert_eq!(feed(Side::Server, b"Z\0\0\0\x05I"), None);
    }
}
