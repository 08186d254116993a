//! The files of the contexts, in the user's configuration directory.

use super::Inventory;
use crate::error::{Error, Result};
use crate::system::{io_error, optional};
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::fd::IntoRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use synod_client::Access;
use synod_jobs_placement::validate_name;
use synod_join::credential::Credential;

/// The name that stands for no context.
pub const LOCAL: &str = "local";
/// The file with the name of the current context.
const CURRENT_FILE: &str = "current";

/// A login to one cluster.
#[derive(Serialize, Deserialize)]
pub struct Context {
    #[serde(flatten)]
    pub credential: Credential,
    #[serde(flatten)]
    pub inventory: Inventory,
    /// The SSH destination of the voter through which the user has logged in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login_host: Option<String>,
    /// The SSH destination through which the cluster last answered, unless it answered directly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
}

/// The directory of the contexts.
pub struct Store(PathBuf);

/// Returns the path of a file that only this process can reach, until it ends. Linux keeps it in memory.
fn private_file(text: &str) -> Result<PathBuf> {
    let create = || -> io::Result<PathBuf> {
        #[cfg(target_os = "linux")]
        let (mut file, dir) = (
            File::from(rustix::fs::memfd_create("synod", rustix::fs::MemfdFlags::CLOEXEC)?),
            "/proc/self/fd",
        );
        #[cfg(not(target_os = "linux"))]
        let (mut file, dir): (File, _) = (tempfile::tempfile()?, "/dev/fd");
        file.write_all(text.as_bytes())?;
        Ok(format!("{dir}/{}", file.into_raw_fd()).into())
    };
    create().map_err(io_error("load", "the credential"))
}

/// Returns the settings with which a credential connects, and the files of its CAs and its identity.
pub fn open(credential: &Credential) -> Result<(Access, [PathBuf; 2])> {
    let ca = private_file(&credential.ca)?;
    let identity = private_file(&credential.identity)?;
    let access = Access::default().with_tls(&ca, Some((&identity, &identity)));
    let access =
        access.map_err(|e| Error::BadArgument(format!("the credential is damaged: {e}")))?;
    Ok((access, [ca, identity]))
}

/// Checks a name, which becomes a part of a path.
pub fn check_name(name: &str) -> Result {
    if name == LOCAL {
        return Err(Error::BadArgument(format!(
            "{LOCAL:?} stands for no context: choose another name"
        )));
    }
    validate_name("context", name).map_err(Error::BadArgument)
}

/// Returns the directory of this user's files. Fails if the user has no home directory.
pub fn config_dir() -> Result<PathBuf> {
    let dir = |name| std::env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
    let config = dir("XDG_CONFIG_HOME").or_else(|| Some(dir("HOME")?.join(".config")));
    let reason = "cannot find the contexts: set HOME or XDG_CONFIG_HOME";
    Ok(config.ok_or_else(|| Error::System(reason.into()))?.join("synod"))
}

impl Store {
    pub fn locate() -> Result<Store> {
        Ok(Store(config_dir()?.join("contexts")))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.join(format!("{name}.json"))
    }

    pub fn names(&self) -> Result<Vec<String>> {
        let files = fs::read_dir(&self.0).and_then(|files| files.collect::<io::Result<Vec<_>>>());
        let files = optional(files, &self.0.to_string_lossy())?.into_iter().flatten();
        let names =
            files.filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(".json")?.into()));
        let mut names: Vec<String> = names.collect();
        names.sort();
        Ok(names)
    }

    pub fn load(&self, name: &str) -> Result<Context> {
        check_name(name)?;
        let path = self.path(name);
        let text = fs::read(&path).map_err(|e| match e.kind() {
            ErrorKind::NotFound => Error::BadArgument(format!(
                "there is no context {name:?}: `synod context` lists them, and `synod login` adds one"
            )),
            _ => io_error("read", &path)(e),
        })?;
        // The parser's message could quote the key.
        serde_json::from_slice(&text).map_err(|_| {
            Error::System(format!(
                "{} is damaged: run {}",
                path.display(),
                synod_advice::logout_forget(name)
            ))
        })
    }

    pub fn save(&self, name: &str, context: &Context) -> Result {
        self.write(&self.path(name), &format!("{:#}\n", serde_json::json!(context)))
    }

    /// Deletes a context. If it is the current one, no other takes its place.
    pub fn delete(&self, name: &str) -> Result {
        check_name(name)?;
        if self.current()?.as_deref() == Some(name) {
            self.set_current(LOCAL)?;
        }
        fs::remove_file(self.path(name)).map_err(io_error("delete", self.path(name)))
    }

    pub fn current(&self) -> Result<Option<String>> {
        let path = self.0.join(CURRENT_FILE);
        match fs::read_to_string(&path) {
            Ok(text) => Ok(Some(text.trim().to_owned()).filter(|name| name != LOCAL)),
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                Ok(None)
            }
            // A process that has changed its user often keeps the other user's HOME.
            Err(e) if e.kind() == ErrorKind::PermissionDenied && !self.0.exists() => Ok(None),
            Err(e) => Err(io_error("read", &path)(e)),
        }
    }

    pub fn set_current(&self, name: &str) -> Result {
        self.write(&self.0.join(CURRENT_FILE), &format!("{name}\n"))
    }

    /// Replaces a file at once. A temporary file has the mode 0600.
    fn write(&self, path: &Path, text: &str) -> Result {
        let write = || -> io::Result<()> {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
            let mut file = tempfile::NamedTempFile::new_in(&self.0)?;
            file.write_all(text.as_bytes())?;
            file.as_file().sync_all()?;
            file.persist(path)?;
            Ok(())
        };
        write().map_err(io_error("write", path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_store_is_not_an_empty_one() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store(dir.path().into());
        let file = dir.path().join(CURRENT_FILE);
        assert!(matches!(store.current(), Ok(None)));
        assert!(Store(file.clone()).names().is_ok_and(|names| names.is_empty()));
        fs::write(&file, b"\xff").unwrap();
        assert!(store.current().is_err());
        assert!(Store(file).names().is_err());
    }
}
