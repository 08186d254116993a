//! The leader's job that takes the steps of `plan.rs`.

use crate::list::{MIGRATIONS, Migration};
use crate::plan::{self, Step};
use crate::{nodes, snapshot};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use synod_api_records::upgrade::SNAPSHOT_DIR;
use synod_base::Version;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::{Error, Keyspace, LeaderJob, Result};
use synod_kv_state::{Command, FIRST_CELL, Outcome, VersionChange};

/// The interval at which the leader asks whether all nodes are upgraded.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The limits of the exponential backoff after a failure. An attempt may write a whole snapshot.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

pub struct Migrator {
    keyspace: Keyspace,
}

impl LeaderJob for Migrator {
    const NAME: &'static str = "migrations";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, cell: MemberHandle) {
        let mut retry_delay = RETRY_DELAY_MIN;
        loop {
            let taken = match plan::next_step(cell.cluster_version(), MIGRATIONS) {
                Step::Raise(to) => self.try_raise(to).await,
                Step::Migrate(migration) => self.migrate(migration).await,
                // A job that returns is started again.
                Step::Done => std::future::pending().await,
            };

            if let Err(error) = taken {
                tracing::warn!(%error, "cannot finish the upgrade yet");
                tokio::time::sleep(retry_delay).await;
                retry_delay = (retry_delay * 2).min(RETRY_DELAY_MAX);
            }
        }
    }
}

impl Migrator {
    pub fn new(keyspace: Keyspace) -> Migrator {
        Migrator { keyspace }
    }

    /// Saves a snapshot and raises the version, or else waits a moment.
    async fn try_raise(&self, to: Version) -> Result<()> {
        let handle = self.keyspace.handle();
        if !self.may_raise().await? {
            tokio::time::sleep(POLL_INTERVAL).await;
            return Ok(());
        }

        // The snapshot that another leader has recorded must not be replaced.
        let cells = self.read_cells().await?;
        if handle.cluster_version().version >= to {
            return Ok(());
        }

        let data_dir = handle.data_dir().to_owned();
        let path = data_dir.join(SNAPSHOT_DIR);
        let saved = self.keyspace.run_blocking(move || snapshot::save(&data_dir, cells)).await?;
        saved.map_err(|e| Error::Unavailable(format!("cannot save {}: {e}", path.display())))?;

        // A node may have returned to its previous program meanwhile.
        if self.may_raise().await? {
            self.change(VersionChange::Raise { to, snapshot_member: handle.id() }).await?;
            let version = to.0;
            tracing::info!(version, file = %path.display(), "saved a snapshot, and raised the cluster's version");
        }
        Ok(())
    }

    async fn may_raise(&self) -> Result<bool> {
        // The founder of a new cluster stores the version before its addresses.
        let handle = self.keyspace.handle();
        let members = handle.published().members().clone();
        if members.get(&handle.id()).is_none_or(|member| member.client_urls.is_empty()) {
            return Ok(false);
        }

        Ok(nodes::holdouts(handle).await?.is_empty())
    }

    /// Returns the state of every cell, with all writes that were acknowledged before.
    async fn read_cells(&self) -> Result<snapshot::Cells> {
        self.keyspace.barrier().await?;
        let first = self.keyspace.handle().published();
        let directory = first.cells().clone();

        let mut cells = vec![(directory.name(FIRST_CELL).to_owned(), first)];
        for info in directory.iter() {
            let cell = self.keyspace.for_cell(info.number)?;
            cell.barrier().await?;
            cells.push((info.name.clone(), cell.handle().published()));
        }
        Ok(cells)
    }

    async fn migrate(&self, migration: &'static Migration) -> Result<()> {
        self.keyspace.barrier().await?;

        let mut from = Bytes::from(migration.prefix);
        loop {
            let state = self.keyspace.handle().published();
            let start = from.clone();
            let planned =
                self.keyspace.run_blocking(move || plan::next_batch(&state, migration, &start));
            let Some(batch) = planned.await?? else { break };

            // If a record has changed meanwhile, the same batch is planned again.
            if batch.txn.success.is_empty() || self.commit(Command::Txn(batch.txn)).await? {
                from = batch.next;
            }
        }

        self.change(VersionChange::Migrated(migration.number)).await?;
        let version = migration.number.0;
        tracing::info!(version, reason = migration.summary, "finished a migration");
        Ok(())
    }

    async fn change(&self, change: VersionChange) -> Result<()> {
        self.commit(Command::Version(change)).await.map(drop)
    }

    /// Commits a command as the member itself. Returns false if a transaction's conditions have failed.
    async fn commit(&self, command: Command) -> Result<bool> {
        let (outcome, _) = self.keyspace.commit_if_permitted(&command, |_| Ok(())).await?;
        Ok(!matches!(outcome, Outcome::Txn(result) if !result.succeeded))
    }
}
