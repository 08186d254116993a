//! `synod backup recover`, `synod volume restore` and `synod volume recover`.

use crate::submit::{read_volumes, submit, submit_for_record};
use crate::{CliResult, KindArg, LocationArgs, SelectionArgs};
use clap::{ArgGroup, Args};
use synod_cli::client::ConnectArgs;
use synod_cli::host;
use synod_cli::job::operations::outcome;
use synod_cli_base::input::Confirmation;
use synod_formats::parse_time;
use synod_jobs_records::volumes::operations::{
    Approval, BackupRecover, Command, Operation, VolumeRecover, VolumeRestore,
};
use synod_jobs_records::volumes::status::newest_replica_ms;
use synod_operations::ownership::owner_of;
use synod_operations::recover::volume::{NodeRecovery, Restore};
use synod_operations::transfer::parse_key;
use synod_operations::{Question, recover};

#[derive(Args)]
#[command(group(
    ArgGroup::new("part")
        .required(true)
        .args(["prefix", "cell", "bucket", "application", "service", "volumes"])
))]
pub(super) struct RecoverArgs {
    #[command(flatten)]
    location: LocationArgs,
    #[command(flatten)]
    selection: SelectionArgs,
    /// Recover the keys that begin with this prefix, in all cells
    #[arg(long)]
    prefix: Option<String>,
    /// Recover the keys of this cell
    #[arg(long, value_name = "NAME")]
    cell: Option<String>,
    /// Recover the current objects of this bucket
    #[arg(long, value_name = "NAME")]
    bucket: Option<String>,
    /// Write the objects into this bucket instead
    #[arg(long, value_name = "BUCKET", conflicts_with_all = ["prefix", "cell", "application", "service", "volumes"])]
    into: Option<String>,
    /// Recover the services of this application, with their routes and volumes
    #[arg(long, value_name = "NAME")]
    application: Option<String>,
    /// Recover this service, with its routes and volumes
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// Restore the data of all lost volumes, as is needed after `synod backup restore`
    #[arg(long)]
    volumes: bool,
    /// Overwrite existing keys and objects, and replace the data of volumes, which is kept as orphans
    #[arg(long)]
    replace: bool,
    /// Show what would be written and overwritten, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Do not ask before overwriting or abandoning data. Without a terminal, nothing is asked
    #[arg(long, short)]
    yes: bool,
}

#[derive(Args)]
pub(super) struct RestoreArgs {
    /// Volume to restore. A replicated database is always restored as a whole
    #[arg(value_name = "NAME[/NUMBER]")]
    volume: String,
    #[command(flatten)]
    location: LocationArgs,
    #[command(flatten)]
    selection: SelectionArgs,
    #[command(flatten)]
    kind: KindArg,
    /// Restore the volume even if it has data, or its node is down. That data is kept as an orphan
    #[arg(long)]
    replace: bool,
    /// For a replicated database: take this replica's copy, although it may lack commits [default: the
    /// primary's]
    #[arg(long, value_name = "NUMBER")]
    replica: Option<u32>,
    /// For the PostgreSQL of deploy/postgres.yaml: restore this moment, such as 2026-03-01T14:05:30Z, from
    /// its WAL archive. Without --replace, it starts as a new service beside the original
    #[arg(long, value_parser = parse_time, conflicts_with_all = ["backup", "kind", "replica"])]
    time: Option<u64>,
    /// Show what would be restored, without changing anything
    #[arg(long)]
    dry_run: bool,
}

#[derive(Args)]
pub(super) struct RecoverNodeArgs {
    /// Node that is down
    node: String,
    #[command(flatten)]
    location: LocationArgs,
    #[command(flatten)]
    selection: SelectionArgs,
    /// Accept the loss of what was written since this time, such as 2026-03-01T03:00:00Z. Nothing is
    /// changed if a volume's last copy is older
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    accept_loss_since: Option<u64>,
    /// Accept that these volumes start empty: replicas, and volumes that are in no backup
    #[arg(long, value_name = "NAME/NUMBER", value_delimiter = ',')]
    start_empty: Vec<String>,
    /// Recover these volumes, and leave the node's others as they are [default: all]
    #[arg(long, value_name = "NAME/NUMBER", value_delimiter = ',')]
    only: Vec<String>,
    /// Take the backups' copies even of volumes that have a standby, as --backup does too
    #[arg(long)]
    no_standby: bool,
    /// Show what would be restored and lost, without changing anything
    #[arg(long)]
    dry_run: bool,
}

/// Returns the backup whose plan the user must approve, if that is why a recovery has ended.
fn unapproved_backup(operation: &Operation) -> Option<&str> {
    let status = &operation.status;
    status.error.as_ref().and(status.steps.unapproved.as_deref())
}

impl RecoverArgs {
    /// Lets the cluster recover from its own target, and recovers from any other here.
    pub fn submit(self, connect: &ConnectArgs) -> CliResult {
        let context = &host::context(connect);
        let asks = Confirmation::of(self.yes) == Confirmation::Ask;
        let mut request = BackupRecover {
            selection: self.selection.into_request(),
            prefix: self.prefix,
            cell: self.cell,
            bucket: self.bucket,
            into: self.into,
            application: self.application,
            service: self.service,
            volumes: self.volumes,
            replace: self.replace,
            dry_run: self.dry_run,
            yes: self.yes,
            approval: if asks { Approval::Remote(None) } else { Approval::Given },
        };

        while self.location.is_default() {
            let command = Command::BackupRecover(request.clone());
            let ended = submit_for_record(connect, request.application.as_deref(), command)?;
            let Some(operation) = ended else { break };
            let Some(backup) = unapproved_backup(&operation) else { return outcome(&operation) };

            context.host.ask(Question::LoseNewerData)?;
            request.approval = Approval::Remote(Some(backup.to_owned()));
        }

        request.approval = if asks { Approval::Ask } else { Approval::Given };
        host::name_orphans_on_interrupt()?;
        recover::run(context, &self.location, &request, None)
    }
}

impl RestoreArgs {
    /// Lets the cluster restore from its own target, and restores from any other here.
    pub fn submit(self, connect: &ConnectArgs) -> CliResult {
        let mut request = VolumeRestore {
            volume: self.volume,
            selection: self.selection.into_request(),
            kind: self.kind.get(),
            replace: self.replace,
            replica: self.replica,
            seen_ms: None,
            time: self.time,
            dry_run: self.dry_run,
        };

        if self.location.is_default() {
            let view = read_volumes(connect)?;
            let key = parse_key(&view, &request.volume)?;
            request.seen_ms = newest_replica_ms(&view.jobs, &view.volumes, &key);
            if submit(connect, owner_of(&view, &key.0), Command::VolumeRestore(request.clone()))? {
                return Ok(());
            }
        }

        host::name_orphans_on_interrupt()?;
        Restore::new(request, &self.location).run(&host::context(connect))
    }
}

impl RecoverNodeArgs {
    /// Lets the cluster recover from its own target, and recovers from any other here.
    pub fn submit(self, connect: &ConnectArgs) -> CliResult {
        let request = VolumeRecover {
            node: self.node,
            selection: self.selection.into_request(),
            accept_loss_since: self.accept_loss_since,
            start_empty: self.start_empty,
            only: self.only,
            no_standby: self.no_standby,
            dry_run: self.dry_run,
        };

        if self.location.is_default()
            && submit(connect, None, Command::VolumeRecover(request.clone()))?
        {
            return Ok(());
        }

        host::name_orphans_on_interrupt()?;
        NodeRecovery { request, backups: &self.location }.run(&host::context(connect))
    }
}
