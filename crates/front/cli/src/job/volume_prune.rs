//! `synod volume prune`: lists the orphans, and deletes those that were replaced.

use super::compose::environment::{
    EnvironmentFlag, application_or_environment, check_is_environment,
};
use super::follow::Application;
use super::volume_command::{await_unlisted, confirm_volumes, is_named};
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
use synod_jobs_records::{JobSnapshot, VolumeId, VolumeKey, volume_label};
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
    /// Delete only the orphans of this application's volumes
    #[arg(long, short, value_name = "NAME")]
    project_name: Option<String>,
    #[command(flatten)]
    environment: EnvironmentFlag,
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

    /// Returns the application to which the command is limited, if any.
    fn application(&self) -> CliResult<Option<String>> {
        let is_limited = self.project_name.is_some() || self.environment.selected().is_some();
        let find = || application_or_environment(self.project_name.as_deref(), &self.environment);
        is_limited.then(find).transpose()
    }

    fn select<'a>(&self, view: &'a JobSnapshot) -> CliResult<Vec<Orphan<'a>>> {
        let application = self.application()?;
        let is_selected = |key: &VolumeKey| {
            let owner = view.volumes.get(key).map(|stored| stored.record.application_name());
            application.is_none() || owner == application.as_deref()
        };

        for name in &self.volumes {
            let orphaned = orphaned_volumes(view).map(|(_, id)| id.key());
            let mut keys = view.volumes.keys().cloned().chain(orphaned);
            if !keys.any(|key| is_named(&key, name) && is_selected(&key)) {
                let place =
                    application.as_ref().map_or(String::new(), |name| format!(" in {name}"));
                return Err(format!("volume {name:?} not found{place}; see `synod volume list`"));
            }
        }

        let mut orphans = Vec::new();
        for (node, id) in orphaned_volumes(view).filter(|(_, id)| is_selected(&id.key())) {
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
        if let Some(name) = &self.application()? {
            let (given, selected) = (self.project_name.as_deref(), self.environment.selected());
            check_is_environment(Application { connect, jobs, name }, given, selected.as_deref())
                .await?;
        }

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
        let volumes = chosen.iter().map(|orphan| orphan.id.name.clone()).collect();
        confirm_volumes(connect, jobs, volumes).await?;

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
