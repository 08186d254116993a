//! The errors of backups and restores.

use std::{fmt, io};

/// Why a backup or a restore failed.
#[derive(Debug)]
pub enum BackupError {
    /// The key file is unusable.
    KeyFile(String),
    /// The target belongs to another key.
    WrongKey,
    /// The target cannot be read or written.
    Target(io::Error),
    /// A file in the target is missing or damaged.
    Damaged {
        /// The file's path in the target.
        name: String,
        /// A description of the damage.
        reason: String,
    },
    /// This release cannot read or write the data.
    Unsupported(String),
    /// The backup does not exist.
    NotFound(String),
    /// The target holds backups of several clusters. Lists each cluster's ID and latest backup.
    SeveralClusters(Vec<(String, String)>),
    /// The cluster did not deliver its state.
    Cluster(String),
    /// Another command considered this one dead and broke its lock in the target.
    LockLost,
    /// A restored cluster differs from its backup.
    Differs(String),
    /// A temporary file, the data directory or the source of entropy failed.
    Local(String),
}

impl BackupError {
    pub(crate) fn damaged(name: &str, reason: impl fmt::Display) -> BackupError {
        BackupError::Damaged { name: name.to_owned(), reason: reason.to_string() }
    }

    pub(crate) fn no_backup(cluster: Option<&str>) -> BackupError {
        BackupError::NotFound(match cluster {
            Some(id) => format!("no backup found for cluster {id:?}: see `synod backup list`"),
            None => "the target holds no complete backup".into(),
        })
    }

    pub(crate) fn local(reason: impl fmt::Display) -> BackupError {
        BackupError::Local(reason.to_string())
    }
}

impl fmt::Display for BackupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BackupError::WrongKey => {
                f.write_str("wrong key: the backups in this target were made with another key file")
            }
            BackupError::Target(e) if e.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                write!(f, "{e}; under systemd, add the target to the unit's ReadWritePaths")
            }
            BackupError::Target(e) => write!(f, "{e}"),
            BackupError::Damaged { name, reason } => {
                write!(f, "the backup is damaged: {name}: {reason}")
            }
            BackupError::SeveralClusters(clusters) => {
                f.write_str(
                    "the target holds backups of several clusters: choose with --cluster ID or \
                     --backup ID",
                )?;
                clusters.iter().try_for_each(|(cluster, backup)| {
                    write!(f, "\n  cluster {cluster}: latest backup {backup}")
                })
            }
            BackupError::LockLost => f.write_str(
                "this command's lock on the backup target has expired or was \
                 deleted: check this machine's clock, and run the command again",
            ),
            BackupError::Differs(reason) => {
                write!(f, "the restored cluster differs from the backup: {reason}")
            }
            BackupError::Cluster(reason) => write!(f, "no backup was made: {reason}"),
            BackupError::KeyFile(reason)
            | BackupError::Unsupported(reason)
            | BackupError::NotFound(reason)
            | BackupError::Local(reason) => f.write_str(reason),
        }
    }
}

impl std::error::Error for BackupError {}

/// Turns damage into the default value, such as `false` or `None`.
pub(crate) fn unless_damaged<T: Default>(result: crate::Result<T>) -> crate::Result<T> {
    match result {
        Err(BackupError::Damaged { .. }) => Ok(T::default()),
        other => other,
    }
}
