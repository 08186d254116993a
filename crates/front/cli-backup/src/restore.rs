//! `synod backup restore`: builds the data directory of one member of a new cluster.

use crate::{SelectionArgs, SourceArgs};
use clap::Args;
use synod_backup::{Manifest, NewMember, Repository};
use synod_cli_base::{CliResult, note};
use synod_cli_tools::snapshot::NewNodeArgs;
use synod_kv_state::REVISION_BUMP;
use synod_operations::summary::{describe, report_left_out, warn_of_unreadable};
use synod_operations::{Backups, Context};

#[derive(Args)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    selection: SelectionArgs,
    #[command(flatten)]
    node: NewNodeArgs,
    /// Amount to increase the revisions by, so that none that clients have seen is reused; give
    /// the same on all members
    #[arg(long, default_value_t = REVISION_BUMP, value_parser = clap::value_parser!(i64).range(1..=1 << 60))]
    bump_revision: i64,
    /// Do not print what is missing and the next steps, because `synod init` does
    #[arg(long, hide = true)]
    no_advice: bool,
    /// Mark the cluster as a rehearsal, for `synod init`
    #[arg(long, hide = true)]
    rehearse: bool,
    /// Let the cluster supersede its original, for `synod init`
    #[arg(long, hide = true, conflicts_with = "rehearse")]
    take_over: bool,
}

/// Warns if a cluster has reached the revision at which this one would start, as one that was
/// restored earlier does.
fn warn_of_lower_revision(
    context: &Context,
    repository: &Repository,
    restored: &Manifest,
    bump: i64,
) {
    let (backups, unreadable) = match repository.manifests() {
        Ok(read) => read,
        Err(e) => {
            return note(&format!("warning: cannot check the revisions of the other backups: {e}"));
        }
    };
    warn_of_unreadable(context, &unreadable);
    let highest = backups.into_iter().max_by_key(Manifest::revision);
    let Some(other) = highest.filter(|other| other.revision() - restored.revision() >= bump) else {
        return;
    };
    let needed = ((other.revision() - restored.revision()) / REVISION_BUMP + 2) * REVISION_BUMP;
    note(&format!(
        "warning: cluster {} has reached revision {}. If its clients will use the new cluster, \
         restore every member with --bump-revision {needed}",
        other.cluster,
        other.revision()
    ));
}

pub(super) fn run(
    RestoreArgs { source, selection, node, bump_revision, no_advice, rehearse, take_over }: &RestoreArgs,
) -> CliResult {
    let selection = selection.get();
    let revision_bump = *bump_revision;
    let settings = node.settings();
    let members = synod_server::settings::parse_initial_cluster(&settings.initial_cluster)?;
    let member = NewMember {
        data_dir: settings.data_dir.clone(),
        name: settings.name.clone(),
        members: members.into_iter().map(|(name, _)| name).collect(),
        revision_bump,
        is_temporary: false,
        is_rehearsal: *rehearse,
        takes_over: *take_over,
    };
    // Checking the backup may take hours, so the usual mistakes are caught first.
    if !member.members.contains(&member.name) {
        return Err(format!("--initial-cluster has no member {:?}", member.name));
    }
    if member.data_dir.join("member.json").exists() {
        let dir = member.data_dir.display();
        return Err(format!("{dir} already holds a node's data: choose another directory"));
    }
    let repository = source.location.open()?;
    let manifest = repository.select(selection).map_err(|e| e.to_string())?;
    note(&format!("restoring {}", describe(&manifest)));
    let context = &synod_cli::host::without_cluster(source.output);
    warn_of_lower_revision(context, &repository, &manifest, revision_bump);
    let progress = context.progress();
    let result =
        synod_backup::restore(&repository, &manifest, &member, || node.create_target(), &progress);
    let revision = result.map_err(|e| e.to_string())?;
    if *no_advice {
        return Ok(());
    }
    report_left_out(context, &manifest);
    if manifest.sealed {
        note(
            "the secrets in this backup are sealed: start the node with the original cluster's cluster-file or sealing-key-file",
        );
    }
    if manifest.catalog.count > 0 {
        note(
            "the backup contains S3 objects: to serve them, start every member with --listen-s3-urls",
        );
    }
    if !manifest.volumes.is_empty() {
        note(&format!(
            "the backup has volumes: once the cluster and its workers are running, \
             load the volumes with `synod backup recover`, with the same --from and `--volumes --backup {}`",
            manifest.id
        ));
    }
    node.report((revision, Vec::new()), manifest.keys(), source.output);
    Ok(())
}
