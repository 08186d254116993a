//! The files of a release of Synod, in a directory or below a URL.

use crate::error::{Error, Result};
use crate::system::{block_on, exists, io_error};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek};
use synod_cli_base::note;
use synod_http_client::outbound::download;

const CHECKSUMS: &str = "SHA256SUMS";
const CHECKSUMS_BYTES_MAX: usize = 1 << 20;
const FILE_BYTES_MAX: usize = 2 << 30;

pub struct Release {
    place: String,
    /// The digests of its files, by name.
    checksums: BTreeMap<String, String>,
}

/// Returns a file's SHA-256, as `sha256sum` prints it.
pub fn digest(mut file: impl Read) -> io::Result<String> {
    let mut hash = ring::digest::Context::new(&ring::digest::SHA256);
    let mut buffer = vec![0; 1 << 20];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(synod_base::hex(hash.finish().as_ref())),
            count => hash.update(&buffer[..count]),
        }
    }
}

fn is_url(place: &str) -> bool {
    place.contains("://")
}

fn open(place: &str, max_bytes: usize) -> Result<File> {
    if !is_url(place) {
        return File::open(place).map_err(io_error("read", place));
    }
    note(&format!("download {place}"));
    let mut file = tempfile::tempfile().map_err(io_error("create", "a temporary file"))?;
    let downloaded = block_on(download(place, &mut file, max_bytes))?;
    downloaded.map_err(|reason| Error::System(format!("cannot download {place}: {reason}")))?;
    file.rewind().map_err(io_error("read", place))?;
    Ok(file)
}

fn parse_checksum(line: &str) -> Option<(String, String)> {
    let (digest, name) = line.split_once(' ')?;
    let name = name.trim_start_matches([' ', '*']).trim_start_matches("./");
    let is_digest = digest.len() == 64 && digest.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_digest.then(|| (name.to_owned(), digest.to_ascii_lowercase()))
}

impl Release {
    /// Reads the list of its files.
    pub fn open(place: &str) -> Result<Release> {
        let place = place.trim_end_matches('/').to_owned();
        let list = format!("{place}/{CHECKSUMS}");
        let text = io::read_to_string(open(&list, CHECKSUMS_BYTES_MAX)?);
        let text = text.map_err(io_error("read", &list))?;
        match text.lines().filter(|line| !line.is_empty()).map(parse_checksum).collect() {
            Some(checksums) => Ok(Release { place, checksums }),
            None => Err(Error::BadArgument(format!("{list} is not the output of `sha256sum`"))),
        }
    }

    fn locate(&self, name: &str) -> String {
        format!("{}/{name}", self.place)
    }

    pub fn digest(&self, name: &str) -> Result<&str> {
        let missing =
            || Error::BadArgument(format!("{} does not list {name}", self.locate(CHECKSUMS)));
        self.checksums.get(name).map(String::as_str).ok_or_else(missing)
    }

    /// A directory need not hold all the files that its list names.
    pub fn has(&self, name: &str) -> Result<bool> {
        Ok(self.checksums.contains_key(name)
            && (is_url(&self.place) || exists(&self.locate(name))?))
    }

    /// Returns a file whose checksum is right, at any offset.
    pub fn fetch(&self, name: &str) -> Result<File> {
        let place = self.locate(name);
        let expected = self.digest(name)?;
        let file = open(&place, FILE_BYTES_MAX)?;
        match digest(&file).map_err(io_error("read", &place))? {
            found if found == expected => Ok(file),
            found => Err(Error::System(format!(
                "{place} has the checksum {found}, but {CHECKSUMS} says {expected}: the file is damaged, \
                 or belongs to another version"
            ))),
        }
    }
}
