//! `synod volume backups`: the copies of one volume, which its team may see without the backups' key.

use crate::cluster::Jobs;
use crate::operation::{check_owner, first_revision, owner_of};
use crate::{CliResult, LocationArgs, SelectionArgs, format_age, kind_of};
use clap::Args;
use serde::{Deserialize, Serialize};
use synod_cli::client::{ConnectArgs, table};
use synod_cli_base::printable;
use synod_jobs::model::volumes::operations::Kind;
use synod_jobs_placement::format_bytes;

#[derive(Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CopiesArgs {
    /// Volume whose copies to list
    #[arg(value_name = "NAME[/NUMBER]")]
    volume: String,
    #[command(flatten)]
    #[serde(skip)]
    pub location: LocationArgs,
}

impl CopiesArgs {
    pub fn submit(&self, connect: &ConnectArgs) -> CliResult {
        if self.location.is_default() {
            let jobs = Jobs::connect(connect)?;
            if jobs.submit((Kind::VolumeBackups, owner_of(&jobs.volumes()?, &self.volume)), self)? {
                return Ok(());
            }
        }
        self.run(connect, None)
    }

    /// Prints the copies, oldest first. The user may be confined to the application `team`.
    pub fn run(&self, connect: &ConnectArgs, team: Option<&str>) -> CliResult {
        let mut history = SelectionArgs::default().history(&self.location.open()?.for_volumes())?;
        if team.is_some() {
            let view = Jobs::connect(connect)?.view()?;
            check_owner(&view, &self.volume, team)?;
            self.location.check_own(&history)?;
            history = history.since(first_revision(&view, team));
        }
        let mut rows = Vec::new();
        for backup in history.backups() {
            let copies = backup.dumps();
            for (volumes, dump) in
                copies.filter(|(v, _)| v.has(&self.volume) || v.labels().contains(&self.volume))
            {
                let (kind, instance) = (kind_of(volumes), volumes.instance);
                if connect.is_json() {
                    let copy = serde_json::json!({
                        "backup": backup.id, "created": backup.created, "instance": instance, "kind": kind,
                        "dump_bytes": dump.content_bytes(),
                    });
                    println!("{copy}");
                }
                let (age, size) =
                    (format_age(history.age_ms(backup)), format_bytes(dump.content_bytes()));
                rows.push([backup.id.clone(), age, instance.to_string(), kind.into(), size]);
            }
        }
        if rows.is_empty() {
            return Err(printable(&format!("the backups have no copy of volume {}", self.volume)));
        }
        if !connect.is_json() {
            table::print(["BACKUP", "AGE", "INSTANCE", "KIND", "SIZE"], &rows);
        }
        Ok(())
    }
}
