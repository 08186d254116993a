//! Chooses the program for each machine: this one, or a release's binary for its architecture.

use super::release::{Release, digest};
use crate::error::{Error, Result};
use crate::system::{OWN_BINARY, io_error};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Seek};
use std::process::Command;
use std::rc::Rc;

/// Where this version's files are published. The release workflow sets it.
const RELEASE_URL: Option<&str> = option_env!("SYNOD_RELEASE_URL");
/// What `synod version` must print on a machine, which exchanges unversioned messages with this program.
pub const VERSION: &str = concat!("synod ", env!("CARGO_PKG_VERSION"));
pub const PASS_BINARIES: &str = "pass --binaries with the directory or URL of this version's static binaries (docs/reference/machines.md#binaries-for-your-machines)";

#[derive(Args)]
pub struct BinariesArg {
    /// Install the binaries of the Synod version in this directory or at this URL, which has SHA256SUMS
    /// [default: this program if it fits the machine, or else the download of its version]
    #[arg(long, value_name = "DIR|URL", value_parser = NonEmptyStringValueParser::new())]
    pub(super) binaries: Option<String>,
}

/// The programs that have been chosen, so that each is fetched and compressed once.
pub struct Programs<'a> {
    given: Option<&'a str>,
    release: Option<Rc<Release>>,
    by_system: BTreeMap<String, Program>,
}

pub struct Program {
    /// Its file in the release, or "this program".
    pub name: &'static str,
    pub digest: String,
    /// `None` for this program.
    release: Option<Rc<Release>>,
    /// The results of [`Program::open`], for machines with `gzip` and without.
    payloads: BTreeMap<bool, (File, &'static str)>,
}

impl<'a> Programs<'a> {
    pub fn new(arg: &'a BinariesArg) -> Programs<'a> {
        Programs { given: arg.binaries.as_deref(), release: None, by_system: BTreeMap::new() }
    }

    /// Returns the program for a machine on which `uname -sm` prints `system`.
    pub fn get(&mut self, system: &str) -> Result<&mut Program> {
        let program = self.by_system.remove(system).map_or_else(|| self.choose(system), Ok)?;
        Ok(self.by_system.entry(system.into()).or_insert(program))
    }

    fn choose(&mut self, system: &str) -> Result<Program> {
        let own = format!("Linux {}", std::env::consts::ARCH);
        let payloads = BTreeMap::new();
        if cfg!(feature = "server") && system == own && self.given.is_none() {
            let digest =
                File::open(OWN_BINARY).and_then(digest).map_err(io_error("read", OWN_BINARY))?;
            return Ok(Program { name: "this program", digest, release: None, payloads });
        }
        let unfit = |reason: &str| Error::Unfit(format!("it runs {system}, and {reason}"));
        let name = match system {
            "Linux x86_64" => "synod-linux-amd64",
            "Linux aarch64" => "synod-linux-arm64",
            _ => {
                return Err(unfit(
                    "the downloads have servers only for Linux on x86_64 and aarch64",
                ));
            }
        };
        let release = match (&self.release, self.given.or(RELEASE_URL)) {
            (Some(release), _) => release.clone(),
            (None, Some(place)) => self.release.insert(Rc::new(Release::open(place)?)).clone(),
            (None, None) if cfg!(feature = "server") => {
                return Err(unfit(&format!("this program is built for {own}: {PASS_BINARIES}")));
            }
            (None, None) => {
                return Err(unfit(&format!("this program is only the client: {PASS_BINARIES}")));
            }
        };
        let digest = release.digest(name).map_err(|e| unfit(&e.to_string()))?.to_owned();
        Ok(Program { name, digest, release: Some(release), payloads })
    }
}

fn rewound(mut file: &File) -> io::Result<File> {
    file.rewind().and_then(|()| file.try_clone())
}

/// Returns `None` if this computer lacks `gzip`, or the space for its output.
fn compress(file: &File) -> Option<File> {
    let input = rewound(file).ok()?;
    let output = tempfile::tempfile().ok()?;
    let gzip =
        Command::new("gzip").arg("-1").stdin(input).stdout(output.try_clone().ok()?).status();
    gzip.ok()?.success().then_some(output)
}

impl Program {
    fn prepare(&self, has_gzip: bool) -> Result<(File, &'static str)> {
        const GUNZIP: &str = "gzip -dc";
        let compressed = format!("{}.gz", self.name);
        let plain = match &self.release {
            Some(release) if has_gzip && release.has(&compressed)? => {
                return Ok((release.fetch(&compressed)?, GUNZIP));
            }
            Some(release) => release.fetch(self.name)?,
            None => File::open(OWN_BINARY).map_err(io_error("read", OWN_BINARY))?,
        };
        Ok(has_gzip
            .then(|| compress(&plain))
            .flatten()
            .map_or((plain, "cat"), |file| (file, GUNZIP)))
    }

    /// Returns the bytes to send, and the command that turns them into the program.
    pub fn open(&mut self, has_gzip: bool) -> Result<(File, &'static str)> {
        let payload = self.payloads.remove(&has_gzip).map_or_else(|| self.prepare(has_gzip), Ok)?;
        let (file, unpack) = self.payloads.entry(has_gzip).or_insert(payload);
        Ok((rewound(file).map_err(io_error("read", self.name))?, unpack))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AMD: &str = "Linux x86_64";
    const ARM: &str = "Linux aarch64";

    /// Returns a release in which each file contains its name.
    fn release(names: &[&str]) -> (tempfile::TempDir, BinariesArg) {
        let dir = tempfile::tempdir().unwrap();
        let mut list = String::new();
        for name in names {
            std::fs::write(dir.path().join(name), name).unwrap();
            list += &format!("{}  {name}\n", digest(name.as_bytes()).unwrap());
        }
        std::fs::write(dir.path().join("SHA256SUMS"), list).unwrap();
        let binaries = Some(dir.path().display().to_string());
        (dir, BinariesArg { binaries })
    }

    fn sent(programs: &mut Programs, system: &str, has_gzip: bool) -> Result<String> {
        Ok(io::read_to_string(programs.get(system)?.open(has_gzip)?.0).unwrap())
    }

    #[test]
    fn each_machine_of_a_mixed_fleet_gets_its_own_binary_which_is_fetched_once() {
        let (dir, arg) =
            release(&["synod-linux-amd64", "synod-linux-arm64", "synod-linux-arm64.gz"]);
        let mut programs = Programs::new(&arg);
        let mut check = || {
            assert_eq!(sent(&mut programs, AMD, false).unwrap(), "synod-linux-amd64");
            assert_eq!(sent(&mut programs, ARM, false).unwrap(), "synod-linux-arm64");
            assert_eq!(sent(&mut programs, ARM, true).unwrap(), "synod-linux-arm64.gz");
        };
        check();
        dir.close().unwrap();
        check();
    }

    #[test]
    fn damaged_or_missing_files_are_refused() {
        let (dir, arg) = release(&["synod-linux-amd64"]);
        let error = |system| sent(&mut Programs::new(&arg), system, true).unwrap_err().to_string();
        assert!(error(ARM).contains("does not list synod-linux-arm64"));
        assert!(error("Darwin arm64").contains("only for Linux"));
        std::fs::write(dir.path().join("synod-linux-amd64"), "cut").unwrap();
        assert!(error(AMD).contains("is damaged"));
        std::fs::write(dir.path().join("SHA256SUMS"), "<html> Sign in").unwrap();
        assert!(error(AMD).contains("not the output of `sha256sum`"));
    }
}
