//! The options of a restore whose bucket was attacked or lost.

use crate::BackupSettings;
use crate::error::{Error, Result};
use crate::protection::{KEY_ID, SECRET_KEY};
use clap::Args;
use synod_formats::parse_time;
use synod_s3_client::time::iso;

#[derive(Args)]
pub struct BucketArgs {
    /// Read a bucket with versioning as it was at this time, and put its lost files back [default: now, if
    /// files were deleted or overwritten]
    #[arg(long, value_name = "TIME", requires = "from_backup", value_parser = parse_time)]
    pub as_of: Option<u64>,
    /// Restore from the bucket of --second-backup-to, and back up only there
    #[arg(long, requires = "from_backup")]
    second_target: bool,
    /// Use your AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY instead of those in the recovery file
    #[arg(long, requires = "from_backup")]
    new_access_key: bool,
}

impl BucketArgs {
    /// Changes the settings of a recovery file, for the restore and for the new cluster.
    pub fn apply(&self, settings: &mut BackupSettings) -> Result {
        if self.second_target {
            settings.switch_to_second()?;
        }

        for name in [KEY_ID, SECRET_KEY].into_iter().filter(|_| self.new_access_key) {
            let value = std::env::var(name).ok().filter(|value| !value.is_empty());
            let missing = || Error::BadArgument(format!("--new-access-key needs {name}"));
            settings.variables.insert(name.to_owned(), value.ok_or_else(missing)?);
        }
        Ok(())
    }
}

/// Returns the option that passes the time on to `synod backup`.
pub fn as_of_option(time_ms: Option<u64>) -> Option<String> {
    time_ms.map(|ms| format!("--as-of={}", iso(ms)))
}
