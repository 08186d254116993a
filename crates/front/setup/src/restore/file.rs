//! The recovery file, which holds all that a restore needs besides the bucket.

mod authority;
mod checked_copy;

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
    pub(crate) fn fetch(host: &Host) -> Result<Option<RecoveryFile>> {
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

    fn from_json(json: &[u8]) -> std::result::Result<RecoveryFile, String> {
        // The parser's message could quote a secret.
        let file: RecoveryFile = serde_json::from_slice(json).map_err(|e| match e.is_eof() {
            true => "it is cut off, or too long for a recovery file".to_owned(),
            false => format!("it is no recovery file, or is damaged at line {}", e.line()),
        })?;
        (file.synod_recovery == FORMAT)
            .then_some(file)
            .ok_or("it needs a newer version of Synod".into())
    }

    /// Returns the fields, which people read, and their checked copy.
    fn to_text(&self) -> String {
        let mut json = serde_json::json!(self);
        let copy = checked_copy::encode(json.to_string().as_bytes());
        json["checked_copy"] = copy.into();
        format!("{json:#}\n")
    }

    /// Returns the file, and whether it has a checksum.
    fn parse(bytes: &[u8]) -> std::result::Result<(RecoveryFile, bool), String> {
        let text = synod_formats::decode_text(bytes)
            .unwrap_or_else(|_| String::from_utf8_lossy(bytes).into_owned());
        let straightened = text.replace(['\u{201c}', '\u{201d}'], "\"").replace('\u{a0}', " ");
        let fields = RecoveryFile::from_json(straightened.as_bytes());

        let Some(copy) = checked_copy::decode(&text)? else {
            let file = fields?;
            if !authority::is_intact(&file.cluster_file) {
                return Err("its `cluster_file` is damaged".into());
            }
            return Ok((file, false));
        };

        // Somebody may have entered new credentials, which must not be ignored.
        let file = RecoveryFile::from_json(&copy)?;
        if fields.is_ok_and(|fields| fields.letters() != file.letters()) {
            return Err(
                "its fields do not match its checksum. If you have edited them, delete the \
                        field `checked_copy`. Otherwise keep only that field, which is intact"
                    .into(),
            );
        }
        Ok((file, true))
    }

    /// Returns the part of the fields that pasting leaves alone.
    fn letters(&self) -> String {
        let mut text = serde_json::json!(self).to_string();
        text.retain(|c| c.is_ascii_alphanumeric());
        text
    }

    /// Reads a file, and returns whether it has a checksum too.
    pub fn inspect(path: &Path) -> Result<(RecoveryFile, bool)> {
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(BYTES_MAX).read_to_end(&mut bytes));
        read.map_err(io_error("read", path))?;
        RecoveryFile::parse(&bytes)
            .map_err(|e| Error::BadArgument(format!("{}: {e}", path.display())))
    }

    pub(crate) fn read(path: &Path) -> Result<RecoveryFile> {
        RecoveryFile::inspect(path).map(|(file, _)| file)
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
            file.write_all(self.to_text().as_bytes())?;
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

    fn example() -> RecoveryFile {
        let backups = serde_json::json!({ "target": "s3://b", "key": "hush", "variables": {} });
        RecoveryFile {
            synod_recovery: FORMAT,
            cluster_file: synod_tls::ClusterCa::generate().unwrap(),
            backups: serde_json::from_value(backups).unwrap(),
            s3_port: None,
        }
    }

    fn error(text: &str) -> String {
        RecoveryFile::parse(text.as_bytes()).err().unwrap_or_default()
    }

    fn with_typo(text: &str, position: usize) -> String {
        let typo = if text.as_bytes()[position] == b'0' { '1' } else { '0' };
        format!("{}{typo}{}", &text[..position], &text[position + 1..])
    }

    #[test]
    fn file_survives_pasting() {
        let file = example();
        let text = file.to_text();
        let wrapped = Vec::from_iter(text.as_bytes().chunks(60).map(String::from_utf8_lossy));
        let forms = [
            format!("\u{feff}{text}"),
            format!("My notes\n```\n{text}```"),
            text.replace('"', "\u{201d}"),
            text.replace(' ', "\u{a0}"),
            text.replace("--", "\u{2014}"),
            text.replace("\\n", "\n"),
            text.replace('\\', ""),
            text.replace([' ', '\n'], ""),
            text.replace('"', "\"\""),
            wrapped.join("\r\n> "),
            serde_json::json!(wrapped.join("\n")).to_string(),
            text.lines().find(|line| line.contains("checked_copy")).unwrap().to_owned(),
        ];

        for (number, form) in forms.iter().enumerate() {
            assert!(RecoveryFile::parse(form.as_bytes()) == Ok((file.clone(), true)), "{number}");
        }
    }

    #[test]
    fn damage_and_edits_are_refused() {
        let text = example().to_text();
        let in_copy = text.find("BEGINSYNOD").unwrap() + 200;
        let in_certificate = text.find("BEGIN CERTIFICATE").unwrap() + 50;

        assert!(error(&with_typo(&text, in_copy)).contains("checksum is wrong"));
        assert!(error(&with_typo(&text, in_certificate)).contains("do not match"));
        assert!(error(&text.replace("s3://b", "s3://c")).contains("do not match"));
        assert!(error(&text[..in_copy]).contains("cut off"));
        assert!(error(&text.repeat(2)).contains("several"));
    }

    #[test]
    fn file_without_a_checksum_is_read_unless_it_is_damaged() {
        let file = example();
        let text = serde_json::json!(file).to_string();
        assert!(RecoveryFile::parse(text.as_bytes()) == Ok((file.clone(), false)));
        assert!(error(&text.replace(":1", ":2")).contains("newer"));
        assert!(!error(&text.replace("{}", "\"hush\"")).contains("hush"));

        let pem = &file.cluster_file;
        assert!(authority::is_intact(&format!("{pem}{}", example().cluster_file)));
        for position in [40, 200, 300, pem.len() - 130] {
            assert!(!authority::is_intact(&with_typo(pem, position)), "{position}");
        }
    }

    #[test]
    fn file_is_private_and_replaces_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let file = example();
        let path = dir.path().join("new/recovery.json");
        assert_eq!([file.write(&path), file.write(&path)], [Ok(()), Ok(())]);
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert!(
            RecoveryFile { cluster_file: "other".into(), ..file.clone() }.write(&path).is_err()
        );
        assert!(RecoveryFile::read(&path).unwrap() == file);
    }
}
