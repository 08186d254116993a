//! Two-phase commit across external databases (`PREPARE TRANSACTION` in PostgreSQL). The cluster
//! stores the decision, so it cannot be lost.
//!
//! An undecided transaction has a key attached to the coordinator's session. Committing atomically
//! replaces it with one key per database, which remains until that database has committed its part.
//! A prepared part with neither key must be rolled back, but only if it belongs to this prefix and
//! cluster, since others may share the database. All transaction IDs of one prefix and cluster
//! therefore end in the same digits, the *mark*, which is stored under the prefix too.

use crate::{Change, Condition, Error, Session};
use bytes::Bytes;
use tonic::Status;

/// Name prefix of prepared transactions.
const PREPARED_PREFIX: &str = "synod-";
/// Maximum length of a database name, which appears in SQL statements and keys.
const NAME_MAX: usize = 64;
/// Hex digits in a mark, enough to avoid random collisions.
const MARK_DIGITS: usize = 16;
/// Retry limit. Each failure means that the mark was concurrently created or deleted.
const TRIES_MAX: usize = 10;

/// An undecided transaction. If dropped, it is rolled back after its session ends.
pub struct Outside<'s> {
    session: &'s Session,
    /// Key prefix.
    prefix: String,
    id: String,
    created: i64,
    databases: Vec<String>,
}

/// Returns the key of a transaction, or of its part in `database`.
pub fn outside_key(prefix: &str, id: &str, database: Option<&str>) -> String {
    match database {
        None => format!("{prefix}{id}"),
        Some(database) => format!("{prefix}{id}/{database}"),
    }
}

/// Returns the key that stores the mark, the ID suffix of all transactions under `prefix`. The
/// first transaction creates it.
pub fn outside_mark(prefix: &str) -> String {
    format!("{prefix}mark")
}

/// Parses a mark from its key's value.
pub fn outside_mark_of(value: &[u8]) -> Option<&str> {
    let is_mark = value.len() == MARK_DIGITS && value.iter().all(u8::is_ascii_hexdigit);
    std::str::from_utf8(value).ok().filter(|_| is_mark)
}

/// Parses a prepared part's name into transaction ID and database.
pub fn outside_part(name: &str) -> Option<(&str, &str)> {
    let (id, database) = name.strip_prefix(PREPARED_PREFIX)?.split_once('-')?;
    let is_id = !id.is_empty() && id.bytes().all(|b| b.is_ascii_hexdigit());
    (is_id && is_valid_name(database)).then_some((id, database))
}

fn is_valid_name(text: &str) -> bool {
    let is_name_byte = |b: u8| b.is_ascii_alphanumeric() || b == b'_' || b == b'-';
    (1..=NAME_MAX).contains(&text.len()) && text.bytes().all(is_name_byte)
}

impl Session {
    /// Begins a transaction across external databases. `synod keyspace txn resolve` finds its keys by
    /// `prefix`.
    pub async fn outside(&self, prefix: &str) -> Result<Outside<'_>, Error> {
        let mark_key = outside_mark(prefix);
        for _ in 0..TRIES_MAX {
            let (_, found) = self.client().read_all(&mark_key).await?;
            let (mark, marked) = match found.get(mark_key.as_bytes()) {
                Some(entry) => {
                    let mark = outside_mark_of(&entry.value).ok_or_else(|| {
                        let reason =
                            format!("{mark_key} must contain {MARK_DIGITS} hexadecimal digits");
                        Error::Refused(Status::failed_precondition(reason))
                    })?;
                    (mark.to_owned(), entry.modified)
                }
                None => {
                    let random = getrandom::u64();
                    let no_entropy = |e| Error::Unavailable(format!("no entropy: {e}"));
                    (format!("{:0MARK_DIGITS$x}", random.map_err(no_entropy)?), 0)
                }
            };
            let id = format!("{:x}{:016x}{mark}", self.id(), self.acquisitions().next());
            let key = outside_key(prefix, &id, None);
            let mut changes = vec![Change::Put(key.clone(), Bytes::new(), self.id())];
            if marked == 0 {
                changes.push(Change::Put(mark_key.clone(), mark.into(), 0));
            }
            let conditions =
                vec![Condition::Created(key, 0), Condition::Modified(mark_key.clone(), marked)];
            if let Some(created) = self.client().write_if(conditions, changes, None).await? {
                let prefix = prefix.to_owned();
                let databases = Vec::new();
                return Ok(Outside { session: self, prefix, id, created, databases });
            }
        }
        Err(Error::Unavailable(format!(
            "{mark_key} was modified concurrently in each of {TRIES_MAX} attempts"
        )))
    }
}

impl Outside<'_> {
    /// Adds a database and returns the name for its `PREPARE TRANSACTION 'NAME'`. `database` must
    /// match `synod keyspace txn resolve --name`: letters, digits, `_` and `-`.
    pub fn part(&mut self, database: &str) -> Result<String, Error> {
        if !is_valid_name(database) {
            let reason = format!(
                "invalid database name {database:?}: expected at most {NAME_MAX} letters, digits, _ and -"
            );
            return Err(Error::Refused(Status::invalid_argument(reason)));
        }
        self.databases.push(database.to_owned());
        Ok(format!("{PREPARED_PREFIX}{}-{database}", self.id))
    }

    /// Records the commit decision atomically with `changes`. Call it after every database has
    /// prepared its part. `false` means it was too late: roll back. After an error the outcome is
    /// unknown: leave the parts to `synod keyspace txn resolve`.
    pub async fn commit(&self, mut changes: Vec<Change>) -> Result<bool, Error> {
        let txn_key = outside_key(&self.prefix, &self.id, None);
        changes.push(Change::Delete(txn_key.clone()));
        changes.extend(self.databases.iter().map(|database| {
            Change::Put(outside_key(&self.prefix, &self.id, Some(database)), "commit".into(), 0)
        }));
        let conditions = vec![Condition::Created(txn_key, self.created)];
        Ok(self.session.client().write_if(conditions, changes, None).await?.is_some())
    }

    /// Deletes the decision record for a database that has committed its part.
    pub async fn is_done(&self, database: &str) -> Result<(), Error> {
        let key = outside_key(&self.prefix, &self.id, Some(database));
        self.session.client().write_if(Vec::new(), vec![Change::Delete(key)], None).await.map(drop)
    }

    /// Records the abort decision. Roll back the prepared parts afterwards.
    pub async fn roll_back(self) -> Result<(), Error> {
        let key = outside_key(&self.prefix, &self.id, None);
        self.session.client().write_if(Vec::new(), vec![Change::Delete(key)], None).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_participant_names_are_parsed_and_built() {
        assert_eq!(outside_part("synod-7f1-stock_1"), Some(("7f1", "stock_1")));
        assert_eq!(outside_part("synod-7f1-a-b"), Some(("7f1", "a-b")));
        for other in ["", "mine", "synod-7f1", "synod--a", "synod-7f1-", "synod-x-a", "synod-7-a'b"]
        {
            assert_eq!(outside_part(other), None, "{other}");
        }
        assert_eq!(outside_mark_of(b"00112233445566aa"), Some("00112233445566aa"));
        for other in [&b""[..], b"1", b"00112233445566aa0", b"00112233445566xx"] {
            assert_eq!(outside_mark_of(other), None);
        }
        assert_eq!(outside_key("o/", "7", None), "o/7");
        assert_eq!(outside_key("o/", "7", Some("stock")), "o/7/stock");
    }
}
