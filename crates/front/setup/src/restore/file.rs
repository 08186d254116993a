//! The recovery file, which holds all that a restore needs besides the bucket.

use crate::error::{Error, Result};
use crate::layout::{CLUSTER_FILE, EARLIER_S3_PORT, Service, s3_port_in};
use crate::ssh::Host;
use crate::system::io_error;
use crate::{BackupSettings, context};
use serde::{Deserialize, Serialize};
use std::fs::{DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

const FORMAT: u32 = 1;
/// The file travels to a machine as one line of input.
const BYTES_MAX: u64 = 32 << 10;
const PEM_START: &str = "-----BEGIN";

#[derive(Serialize, Deserialize, Clone, PartialEq)]
pub struct RecoveryFile {
    synod_recovery: u32,
    pub cluster_file: String,
    pub backups: BackupSettings,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    s3_port: Option<u16>,
}

impl RecoveryFile {
    /// Returns the original's port of the object store, which its applications leave free.
    pub fn s3_port(&self) -> u16 {
        self.s3_port.unwrap_or(EARLIER_S3_PORT)
    }

    /// Returns `None` if the machine has no settings of backups.
    pub fn fetch(host: &Host) -> Result<Option<RecoveryFile>> {
        let backups: Option<BackupSettings> = host.synod("init --print-backups", "")?;
        let Some(mut backups) = backups else { return Ok(None) };
        // The file also restores the clusters that are restored with it.
        backups.cluster = None;
        let text = host.as_root(&format!("cat {CLUSTER_FILE}"), "read the cluster file", "")?;
        // A login script may print lines before it.
        let start =
            text.find(PEM_START).ok_or_else(|| host.error(format!("{CLUSTER_FILE} is damaged")))?;
        let print_settings = format!("cat {}", Service::Node.settings_file());
        let settings = host.as_root(&print_settings, "read the node's settings", "")?;
        Ok(Some(RecoveryFile {
            synod_recovery: FORMAT,
            cluster_file: text[start..].into(),
            backups,
            s3_port: s3_port_in(&settings).filter(|port| *port != EARLIER_S3_PORT),
        }))
    }

    fn parse(bytes: &[u8]) -> std::result::Result<RecoveryFile, String> {
        if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") {
            return Err("it is in UTF-16: save it as UTF-8".into());
        }
        let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
        // The parser's message could quote a secret.
        let file: RecoveryFile = serde_json::from_slice(bytes).map_err(|e| match e.is_eof() {
            true => "it is cut off, or too long for a recovery file".to_owned(),
            false => format!("it is no recovery file, or is damaged at line {}", e.line()),
        })?;
        (file.synod_recovery == FORMAT).then_some(file).ok_or("it needs a newer release".into())
    }

    pub fn read(path: &Path) -> Result<RecoveryFile> {
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(BYTES_MAX).read_to_end(&mut bytes));
        read.map_err(io_error("read", path))?;
        RecoveryFile::parse(&bytes)
            .map_err(|e| Error::BadArgument(format!("{}: {e}", path.display())))
    }

    /// Never replaces a file, which may be the only key to other backups.
    fn write(&self, path: &Path) -> Result {
        if RecoveryFile::read(path).is_ok_and(|stored| stored == *self) {
            return Ok(());
        }
        let write = || -> io::Result<()> {
            let path = std::path::absolute(path)?;
            let dir = path.parent().unwrap_or(&path);
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            let mut file = tempfile::NamedTempFile::new_in(dir)?;
            writeln!(file, "{:#}", serde_json::json!(self))?;
            file.as_file().sync_all()?;
            file.persist_noclobber(&path)?;
            File::open(dir)?.sync_all()
        };
        write().map_err(io_error("create", path))
    }

    /// Stores the file beside the user's contexts, under a name that differs for other contents.
    pub fn keep(&self, cluster: &str) -> Result<PathBuf> {
        let digest = ring::digest::digest(
            &ring::digest::SHA256,
            serde_json::json!(self).to_string().as_bytes(),
        );
        let tag = synod_s3_client::signing::hex(&digest.as_ref()[..4]);
        context::check_name(&format!("{cluster:.40}-{tag}"))?;
        let path = context::config_dir()?.join(format!("recovery/{cluster}-{tag}.json"));
        self.write(&path).map(|()| path)
    }
}

/// Writes the recovery file of the cluster that this process uses by default.
pub fn write_recovery_file(path: &Path) -> std::result::Result<(), Error> {
    let mut failure = Error::BadArgument(
        "a recovery file needs the bucket of `synod init --backup-to`, and either `synod login USER@HOST` or root on a voter".into(),
    );
    for destination in context::default_hosts()? {
        let host = if destination.is_empty() {
            Ok(Host::local())
        } else {
            Host::connect_quickly(&destination)
        };
        match host.and_then(|host| RecoveryFile::fetch(&host)) {
            Ok(Some(file)) => return file.write(path),
            Ok(None) => {}
            Err(e) => failure = e,
        }
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    const TEXT: &str = "{\"synod_recovery\": 1,\r\n\"cluster_file\": \"pem\",\r\n\"backups\": {\"target\": \"s3://b\", \"key\": \"hush\", \"variables\": {}}}\r\n";

    #[test]
    fn file_survives_an_editor_and_its_errors_quote_nothing() {
        let error = |text: &str| RecoveryFile::parse(text.as_bytes()).err();
        assert_eq!(error(&format!("\u{feff}{TEXT}")), None);
        assert!(error(&TEXT[..60]).unwrap().contains("cut off"));
        assert!(error(&TEXT.replace('1', "2")).unwrap().contains("newer"));
        assert!(!error(&TEXT.replace("{}", "\"hush\"")).unwrap().contains("hush"));
    }

    #[test]
    fn file_is_private_and_replaces_no_other() {
        let (dir, file) =
            (tempfile::tempdir().unwrap(), RecoveryFile::parse(TEXT.as_bytes()).unwrap());
        let path = dir.path().join("new/recovery.json");
        assert_eq!([file.write(&path), file.write(&path)], [Ok(()), Ok(())]);
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert!(
            RecoveryFile { cluster_file: "other".into(), ..file.clone() }.write(&path).is_err()
        );
        assert!(RecoveryFile::read(&path).unwrap() == file);
    }
}
