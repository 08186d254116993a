//! The leader's job that takes the steps of `plan.rs`.

use crate::list::{MIGRATIONS, Migration};
use crate::plan::{self, Batch, Step};
use crate::{nodes, sealing, snapshot};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use synod_api_records::upgrade::SNAPSHOT_DIR;
use synod_base::Version;
use synod_jobs_records::spec::private;
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{JOBS, KEYRING, Principal, prefix_range};
use synod_kv_runtime::{HostView, MemberHandle};
use synod_kv_services::access::run_as;
use synod_kv_services::sealing::SealState;
use synod_kv_services::{Error, Keyspace, LeaderJob, Result};
use synod_kv_state::{Command, FIRST_CELL, KeyValue, Outcome, PublishedState, VersionChange};

/// The interval at which the leader asks whether all nodes are upgraded.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval at which it looks for specs in clear text, while the keyring does not change.
const RECHECK_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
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
        let mut owes_compaction = false;
        loop {
            let taken = match plan::next_step(cell.cluster_version(), MIGRATIONS) {
                Step::Raise(to) => self.try_raise(to).await,
                Step::Migrate(migration) => self.migrate(migration).await,
                Step::Done => self.seal_late(&mut owes_compaction).await,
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
        let sealer = self.keyspace.sealer().clone();
        let saved =
            self.keyspace.run_blocking(move || snapshot::save(&data_dir, cells, &sealer)).await?;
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

        for &prefix in migration.prefixes {
            let handle = self.keyspace.handle().clone();
            let plan = move |state: &PublishedState<HostView>, from: &Bytes| {
                plan::plan_batch(state, prefix, from, |pair| {
                    // The history would take a sealed value for a changed one. The commit seals again.
                    let mut pair = pair.clone();
                    handle.open(&mut pair);
                    Ok::<_, Error>((migration.edit)(&pair))
                })
            };
            self.rewrite(prefix, plan).await?;
        }

        if migration.number == Version::SEALED_SPECS && self.keyspace.seals_fields() {
            self.seal_specs().await?;

            // Jobs that were deleted are in the history too. A cluster without jobs keeps its history.
            let jobs = prefix_range(JOBS.as_bytes());
            if !self.keyspace.handle().published().page(&jobs, 1, usize::MAX)?.is_empty() {
                self.compact().await?;
            }
        }

        self.change(VersionChange::Migrated(migration.number)).await?;
        let version = migration.number.0;
        tracing::info!(version, reason = migration.summary, "finished a migration");
        Ok(())
    }

    /// Commits the batches that `plan` returns for a prefix. Returns whether it has written any.
    async fn rewrite(
        &self,
        prefix: &'static str,
        plan: impl Fn(&PublishedState<HostView>, &Bytes) -> Result<Option<Batch>>
        + Clone
        + Send
        + 'static,
    ) -> Result<bool> {
        let mut has_written = false;
        let mut from = Bytes::from(prefix);
        loop {
            let state = self.keyspace.handle().published();
            let start = from.clone();
            let plan = plan.clone();
            let planned = self.keyspace.run_blocking(move || plan(&state, &start));
            let Some(batch) = planned.await?? else { return Ok(has_written) };

            // If a record has changed meanwhile, the same batch is planned again.
            has_written |= !batch.txn.success.is_empty();
            if batch.txn.success.is_empty() || self.commit(Command::Txn(batch.txn)).await? {
                from = batch.next;
            }
        }
    }

    /// Returns whether any spec was in clear text.
    async fn seal_specs(&self) -> Result<bool> {
        let mut has_written = false;
        for &prefix in private::PREFIXES {
            let sealer = self.keyspace.sealer().clone();
            let plan = move |state: &PublishedState<HostView>, from: &Bytes| {
                let seal = |pair: &KeyValue| sealer.seal(&pair.key, &pair.value);
                plan::plan_batch(state, prefix, from, |pair| sealing::edit(pair, seal))
            };
            has_written |= self.rewrite(prefix, plan).await?;
        }
        Ok(has_written)
    }

    /// Seals the specs of a cluster that gets its keyring after the upgrade. Returns when the keyring
    /// may have changed.
    async fn seal_late(&self, owes_compaction: &mut bool) -> Result<()> {
        let next = self.keyspace.handle().published().revision() + 1;
        if self.keyspace.sealer().state() == SealState::Sealed {
            // An attempt that fails may have sealed the last of them.
            let sealed = self.seal_specs().await;
            *owes_compaction |= !matches!(sealed, Ok(false));
            sealed?;

            if *owes_compaction {
                self.compact().await?;
                *owes_compaction = false;
            }
        }

        self.keyspace
            .wait_for_change_within(single_key(KEYRING), next, false, RECHECK_INTERVAL)
            .await;
        Ok(())
    }

    /// Discards the earlier values of all keys.
    async fn compact(&self) -> Result<()> {
        let state = self.keyspace.handle().published();
        if state.compacted() < state.revision() {
            self.commit(Command::Compact { revision: state.revision() }).await?;
        }
        Ok(())
    }

    async fn change(&self, change: VersionChange) -> Result<()> {
        self.commit(Command::Version(change)).await.map(drop)
    }

    /// Commits a command as the member itself. Returns false if a transaction's conditions have failed.
    async fn commit(&self, command: Command) -> Result<bool> {
        let commit = self.keyspace.commit_if_permitted(&command, |_| Ok(()));
        let (outcome, _) = run_as(Principal::Member, commit).await?;
        Ok(!matches!(outcome, Outcome::Txn(result) if !result.succeeded))
    }
}
