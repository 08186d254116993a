//! `synod volume prune`: lists the orphans, and deletes those that were replaced.

use super::volume_command::{await_unlisted, is_named};
use super::with_timeout;
use crate::CliResult;
use crate::client::{ConnectArgs, format_timestamp, table};
use crate::object::combine_failures;
use clap::Args;
use serde_json::json;
use synod_cli_base::input::Confirmation;
use synod_cli_base::{line, note};
use synod_jobs_client::JobClient;
use synod_jobs_records::volumes::orphans::orphaned_volumes;
use synod_jobs_records::{JobSnapshot, VolumeId, volume_label};
use synod_jobs_rules::volumes::orphans::check_orphan_removal;
use synod_operations::model::pruning::{Standing, standing};
use synod_operations::volume_move::delete_replaced;

/// Arguments of `synod volume prune`.
#[derive(Args)]
pub struct PruneArgs {
    /// Volumes whose orphans to delete [default: all]
    #[arg(value_name = "NAME[/NUMBER]")]
    volumes: Vec<String>,
    /// Also delete those that may be the only copy of something, such as the way back from a database's upgrade
    #[arg(long)]
    all: bool,
    /// Only list what would be deleted, and what stays
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

struct Orphan<'a> {
    node: &'a str,
    id: &'a VolumeId,
    /// Why it stays.
    reason: Option<String>,
}

impl Orphan<'_> {
    fn row(&self) -> [String; 4] {
        [
            volume_label(&self.id.key()),
            self.node.to_owned(),
            format_timestamp(self.id.created_ms),
            self.reason.as_ref().map_or("delete".to_owned(), |reason| format!("keep: {reason}")),
        ]
    }

    fn print_json(&self, is_deleted: bool) {
        let VolumeId { name, instance, created_ms } = self.id;
        let object = json!({
            "volume": name, "instance": instance, "node": self.node, "created_ms": created_ms,
            "deleted": is_deleted, "kept_because": self.reason,
        });
        println!("{object}");
    }
}

impl PruneArgs {
    fn reason_to_keep(&self, view: &JobSnapshot, node: &str, id: &VolumeId) -> Option<String> {
        match standing(view, node, id) {
            Standing::Replaced => None,
            Standing::Unique(reason) => (!self.all).then(|| format!("{reason}; --all deletes it")),
            Standing::Needed(reason) => Some(reason),
        }
    }

    fn select<'a>(&self, view: &'a JobSnapshot) -> CliResult<Vec<Orphan<'a>>> {
        for name in &self.volumes {
            let orphaned = orphaned_volumes(view).map(|(_, id)| id.key());
            if !view.volumes.keys().cloned().chain(orphaned).any(|key| is_named(&key, name)) {
                return Err(format!("volume {name:?} not found; see `synod volume list`"));
            }
        }

        let mut orphans = Vec::new();
        for (node, id) in orphaned_volumes(view) {
            if self.volumes.is_empty() || self.volumes.iter().any(|name| is_named(&id.key(), name))
            {
                orphans.push(Orphan { node, id, reason: self.reason_to_keep(view, node, id) });
            }
        }
        orphans.sort_by_key(|orphan| orphan.id);
        Ok(orphans)
    }

    /// Judges the orphan again, because the question may have been open for long.
    async fn delete(
        &self,
        connect: &ConnectArgs,
        jobs: &JobClient,
        orphan: &Orphan<'_>,
    ) -> CliResult {
        let view = with_timeout(connect, jobs.view()).await?;
        if let Some(reason) = self.reason_to_keep(&view, orphan.node, orphan.id) {
            return Err(reason);
        }

        let by_ms = check_orphan_removal(&view, orphan.node, orphan.id)?;
        let context = &crate::host::context(connect);
        delete_replaced(context, &view, orphan.node, vec![orphan.id.clone()], by_ms).await
    }

    pub(super) async fn run(
        &self,
        connect: &ConnectArgs,
        jobs: &JobClient,
        view: &JobSnapshot,
    ) -> CliResult {
        let orphans = self.select(view)?;
        if connect.is_json() {
            let staying = orphans.iter().filter(|orphan| self.dry_run || orphan.reason.is_some());
            staying.for_each(|orphan| orphan.print_json(false));
        } else if !orphans.is_empty() {
            table::print(["VOLUME", "NODE", "CREATED", "PLAN"], orphans.iter().map(Orphan::row));
        }

        let chosen = Vec::from_iter(orphans.iter().filter(|orphan| orphan.reason.is_none()));
        if chosen.is_empty() {
            note("there is nothing to delete on the nodes that are up");
        }
        if chosen.is_empty() || self.dry_run {
            return Ok(());
        }

        let question = format!(
            "Delete {}? They may have writes that no backup has.",
            crate::count(chosen.len() as u64, "orphan")
        );
        Confirmation::of(self.yes).require(&question, "nothing was deleted")?;

        let mut deleted = Vec::new();
        let mut failures = Vec::new();
        for orphan in chosen {
            if let Err(reason) = self.delete(connect, jobs, orphan).await {
                let [label, node, created, _] = orphan.row();
                failures.push(format!("the orphan of {label} on {node} from {created}: {reason}"));
                continue;
            }

            deleted.push((orphan.node, orphan.id));
            if connect.is_json() {
                orphan.print_json(true);
            }
        }

        if !connect.is_json() {
            line!("deleted {}", crate::count(deleted.len() as u64, "orphan"));
        }
        await_unlisted(connect, jobs, &deleted).await?;
        combine_failures(failures.into_iter())
    }
}
