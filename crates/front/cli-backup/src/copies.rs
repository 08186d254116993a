//! `synod volume backups`.

use crate::submit::{read_volumes, submit};
use crate::{CliResult, LocationArgs};
use clap::Args;
use synod_cli::client::{ConnectArgs, table};
use synod_cli::host;
use synod_formats::{format_age, format_bytes};
use synod_jobs_records::volumes::operations::{Command, VolumeBackups};
use synod_operations::copies::{self, ListedCopy};
use synod_operations::ownership::owner_of;

#[derive(Args)]
pub(super) struct CopiesArgs {
    /// Volume whose copies to list
    #[arg(value_name = "NAME[/NUMBER]")]
    volume: String,
    #[command(flatten)]
    location: LocationArgs,
}

impl CopiesArgs {
    pub fn submit(self, connect: &ConnectArgs) -> CliResult {
        let request = VolumeBackups { volume: self.volume };
        if self.location.is_default() {
            let view = read_volumes(connect)?;
            let owner = owner_of(&view, &request.volume);
            if submit(connect, owner, Command::VolumeBackups(request.clone()))? {
                return Ok(());
            }
        }

        print(connect, &copies::list(&host::context(connect), &self.location, &request, None)?);
        Ok(())
    }
}

pub(super) fn print(connect: &ConnectArgs, copies: &[ListedCopy]) {
    if connect.is_json() {
        return copies.iter().for_each(|copy| println!("{}", serde_json::json!(copy)));
    }

    let row = |copy: &ListedCopy| {
        [
            copy.backup.clone(),
            format_age(copy.age_ms),
            copy.instance.to_string(),
            copy.kind.to_owned(),
            format_bytes(copy.dump_bytes),
            if copy.namesake { "another volume of this name" } else { "this volume" }.to_owned(),
        ]
    };
    table::print(["BACKUP", "AGE", "INSTANCE", "KIND", "SIZE", "COPY OF"], copies.iter().map(row));
}
