//! `synod txn resolve`: resolves a database's prepared transactions according to the cluster's
//! two-phase commit decisions.
//!
//! The resolver acts only on what it can attribute. It rolls back a prepared transaction only if
//! the name ends with this prefix's marker, or if it saw the transaction undecided in this cluster.
//! It deletes a decision only when the participant database no longer lists the prepared
//! transaction: a standby lists none, and a different database lists others.

use super::ConnectArgs;
use crate::CliResult;
use bytes::Bytes;
use clap::Args;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::time::Duration;
use synod_client::{
    Change, Client, Entry, outside_key, outside_mark, outside_mark_of, outside_part,
};
use tokio::process::Command;

/// Arguments of `synod txn resolve`.
#[derive(Args)]
pub struct ResolveArgs {
    /// Connection string passed to psql, such as 'host=/run/postgresql dbname=stock'
    #[arg(long, value_name = "CONNINFO")]
    postgres: String,
    /// Name that identifies this database in transactions
    #[arg(long, value_name = "NAME")]
    name: String,
    /// Key prefix under which the transactions are recorded
    #[arg(long, default_value = "outside/", value_name = "PREFIX")]
    prefix: String,
    /// Repeat indefinitely at this interval
    #[arg(long, value_name = "SECONDS")]
    every: Option<u64>,
}

/// The cluster's decision on a prepared transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Decision {
    Commit,
    RollBack,
    /// Undecided; the coordinator may still decide.
    Undecided,
    /// May belong to another cluster or key prefix.
    Foreign,
}

/// A consistent snapshot of all transaction keys.
struct TxnSnapshot<'a> {
    args: &'a ResolveArgs,
    keys: BTreeMap<Bytes, Entry>,
}

impl TxnSnapshot<'_> {
    fn contains_key(&self, key: &str) -> bool {
        self.keys.contains_key(key.as_bytes())
    }

    /// Returns the decision for `id`. `was_undecided` means that the last poll saw it undecided in
    /// this cluster.
    fn decision(&self, id: &str, seen: bool) -> Decision {
        let prefix = &self.args.prefix;
        let mark = self.keys.get(outside_mark(prefix).as_bytes());
        let is_ours =
            mark.and_then(|mark| outside_mark_of(&mark.value)).is_some_and(|m| id.ends_with(m));
        if self.contains_key(&outside_key(prefix, id, Some(&self.args.name))) {
            Decision::Commit
        } else if self.contains_key(&outside_key(prefix, id, None)) {
            Decision::Undecided
        } else if is_ours || seen {
            Decision::RollBack
        } else {
            Decision::Foreign
        }
    }

    /// Returns the IDs of transactions to be committed in this database.
    fn decided_ids(&self) -> impl Iterator<Item = &str> {
        self.keys.keys().filter_map(|key| {
            let key = std::str::from_utf8(key).ok()?.strip_prefix(&self.args.prefix)?;
            let (id, database) = key.split_once('/')?;
            (database == self.args.name).then_some(id)
        })
    }
}

/// The state of a writable database.
struct Database {
    /// The database's unique identity.
    identity: String,
    /// The names of its prepared transactions.
    prepared: BTreeSet<String>,
}

/// Parses the output of the queries in [`ResolveArgs::database`].
fn parse_database(name: &str, output: &str) -> CliResult<Database> {
    let mut lines = output.lines();
    match lines.next() {
        Some("f") => {}
        // A standby lists no prepared transactions, even if the primary has some.
        Some("t") => {
            return Err(format!(
                "the server of database {name} is a standby or is in recovery, so it cannot list \
                 prepared transactions"
            ));
        }
        _ => {
            return Err(format!("the database {name} sent an unreadable response: {output:?}"));
        }
    }
    let identity = lines.next().unwrap_or_default().to_owned();
    Ok(Database { identity, prepared: lines.map(str::to_owned).collect() })
}

impl ResolveArgs {
    pub(super) async fn run(self, connect: &ConnectArgs) -> CliResult {
        let client = connect.client().await?;
        let mut undecided = BTreeSet::new();
        loop {
            let result = self.resolve_once(&client, connect, &mut undecided).await;
            let Some(seconds) = self.every else { return result };
            // The database or cluster may be down only temporarily, so keep polling.
            if let Err(reason) = result {
                synod_cli_base::note(&reason);
            }
            tokio::time::sleep(Duration::from_secs(seconds.max(1))).await;
        }
    }

    /// Runs one pass. `undecided` tracks the prepared transactions undecided at the last pass.
    async fn resolve_once(
        &self,
        client: &Client,
        connect: &ConnectArgs,
        undecided: &mut BTreeSet<String>,
    ) -> CliResult {
        // Read decisions first: a transaction that is absent afterwards has been resolved.
        let before = self.read_snapshot(client).await?;
        let database = self.database().await?;
        let snapshot = self.read_snapshot(client).await?;
        undecided.retain(|name| database.prepared.contains(name));
        let identity =
            before.keys.get(self.identity_key().as_bytes()).map(|entry| &entry.value[..]);
        let mut identity_matches = identity == Some(database.identity.as_bytes());
        for name in &database.prepared {
            let Some((id, participant)) = outside_part(name) else { continue };
            if participant != self.name {
                continue;
            }
            let decision = snapshot.decision(id, undecided.contains(name));
            if decision != Decision::Foreign && !identity_matches {
                // Bind the name to this database from now on.
                let identity =
                    Change::Put(self.identity_key(), database.identity.clone().into(), 0);
                self.write(client, identity).await?;
                identity_matches = true;
            }
            let output = match decision {
                Decision::Undecided => {
                    undecided.insert(name.clone());
                    "waits for its decision"
                }
                Decision::Commit => {
                    self.finish_prepared("COMMIT", name).await?;
                    self.delete_decision(client, id).await?;
                    "committed"
                }
                Decision::RollBack => {
                    self.finish_prepared("ROLLBACK", name).await?;
                    "rolled back"
                }
                // Scripts match this released value.
                Decision::Foreign if connect.is_json() => {
                    "left alone: it is not known here whose it is"
                }
                Decision::Foreign => "skipped: its owner is unknown to this cluster",
            };
            connect.print_raw(json!({"part": name, "state": output}), format!("{name}: {output}"));
        }
        let is_prepared = |id: &str| {
            database.prepared.iter().any(|name| outside_part(name) == Some((id, &self.name)))
        };
        let finished: Vec<&str> = before.decided_ids().filter(|id| !is_prepared(id)).collect();
        if identity_matches {
            for id in finished {
                self.delete_decision(client, id).await?;
            }
        } else if let (Some(id), Some(_)) = (finished.first(), identity) {
            return Err(format!(
                "connected to the wrong database: the transactions for {} were prepared in a different one. Check --postgres and --name. The commit decision for transaction {id} was kept",
                self.name
            ));
        }
        Ok(())
    }

    /// Commits or rolls back. Succeeds too if another process already applied the decision.
    async fn finish_prepared(&self, verb: &str, name: &str) -> CliResult {
        // The name contains only letters, digits, `_` and `-`.
        let result = self.psql(&[&format!("{verb} PREPARED '{name}'")]).await;
        match result {
            Err(reason) if self.database().await?.prepared.contains(name) => Err(reason),
            _ => Ok(()),
        }
    }

    /// Queries the database's identity and prepared transactions.
    async fn database(&self) -> CliResult<Database> {
        // Use one connection and this order, so that a standby promoted between the queries is not
        // mistaken for a primary.
        let output = self.psql(&[
            "SELECT pg_is_in_recovery()",
            "SELECT system_identifier || '-' || oid FROM pg_control_system(), pg_database \
             WHERE datname = current_database()",
            "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()",
        ]);
        parse_database(&self.name, &output.await?)
    }

    async fn read_snapshot(&self, client: &Client) -> CliResult<TxnSnapshot<'_>> {
        let (_, keys) = client.read_all(&self.prefix).await.map_err(|e| e.to_string())?;
        Ok(TxnSnapshot { args: self, keys })
    }

    /// Returns the key that binds this name to a database identity. Database names contain no `/`.
    fn identity_key(&self) -> String {
        format!("{}/{}/at", outside_mark(&self.prefix), self.name)
    }

    /// Deletes the commit decision of a resolved transaction.
    async fn delete_decision(&self, client: &Client, id: &str) -> CliResult {
        let key = outside_key(&self.prefix, id, Some(&self.name));
        self.write(client, Change::Delete(key)).await
    }

    async fn write(&self, client: &Client, change: Change) -> CliResult {
        client.write_if(Vec::new(), vec![change], None).await.map(drop).map_err(|e| e.to_string())
    }

    /// Runs the statements in order on one connection.
    async fn psql(&self, statements: &[&str]) -> CliResult<String> {
        let mut psql = Command::new("psql");
        // No startup file, plain output, and stop on the first error.
        psql.args(["-X", "-A", "-t", "-q", "-v", "ON_ERROR_STOP=1", "-d", &self.postgres]);
        psql.args(statements.iter().flat_map(|statement| ["-c", statement]));
        psql.stdin(Stdio::null()).kill_on_drop(true);
        let output = psql
            .output()
            .await
            .map_err(|e| format!("cannot run psql: {e}; install the package postgresql-client"))?;
        if !output.status.success() {
            let reason = String::from_utf8_lossy(&output.stderr);
            return Err(format!("database {} returned an error: {}", self.name, reason.trim()));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MARK: &str = "00112233445566aa";

    fn args(prefix: &str) -> ResolveArgs {
        let postgres = String::new();
        let name = "left".into();
        ResolveArgs { postgres, name, prefix: prefix.into(), every: None }
    }

    fn make_snapshot<'a>(args: &'a ResolveArgs, keys: &[&str]) -> TxnSnapshot<'a> {
        let entry = |value: &'static str| {
            let value = Bytes::from_static(value.as_bytes());
            Entry { value, created: 1, modified: 1, session: 0 }
        };
        let entries = keys.iter().map(|key| (Bytes::copy_from_slice(key.as_bytes()), entry("")));
        let mark = (Bytes::from(outside_mark(&args.prefix)), entry(MARK));
        TxnSnapshot { args, keys: entries.chain([mark]).collect() }
    }

    #[test]
    fn only_transactions_of_this_prefix_are_rolled_back() {
        let args = args("pay/");
        let marked = |number: u32| format!("{number:x}{MARK}");
        let keys = [format!("pay/{}", marked(1)), format!("pay/{}/left", marked(2))];
        let snapshot =
            make_snapshot(&args, &[&keys[0], &keys[1], "pay/3", "pay/4/left", "pay/5/right"]);
        let decision = |id: &str| snapshot.decision(id, false);
        assert_eq!(decision(&marked(1)), Decision::Undecided);
        assert_eq!(decision(&marked(2)), Decision::Commit);
        assert_eq!(decision(&marked(9)), Decision::RollBack);
        // IDs without a marker, as released versions write them.
        assert_eq!(decision("3"), Decision::Undecided);
        assert_eq!(decision("4"), Decision::Commit);
        assert_eq!(decision("9"), Decision::Foreign);
        assert_eq!(snapshot.decision("9", true), Decision::RollBack);
        // An ID from another prefix or cluster.
        assert_eq!(decision("900112233445566ab"), Decision::Foreign);
        assert_eq!(snapshot.decided_ids().collect::<Vec<_>>(), [&marked(2), "4"]);
    }

    #[test]
    fn transactions_are_foreign_without_a_marker_key() {
        let args = args("outside/");
        let snapshot = TxnSnapshot { args: &args, keys: BTreeMap::new() };
        assert_eq!(snapshot.decision(MARK, false), Decision::Foreign);
    }

    #[test]
    fn postgres_standby_is_rejected() {
        let output = parse_database("left", "f\n77-5\nsynod-7-left\nmine\n").unwrap();
        assert_eq!(output.identity, "77-5");
        assert_eq!(output.prepared.len(), 2);
        let refused = parse_database("left", "t\n77-5\n").err().unwrap();
        assert!(refused.contains("standby"), "{refused}");
        assert!(parse_database("left", "").is_err());
    }
}
