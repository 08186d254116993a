//! This program's file, as other machines get it.

use crate::error::Result;
use crate::system::{OWN_BINARY, io_error};
use std::cell::OnceCell;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::process::Command;

pub struct Program {
    /// Its SHA-256, as `sha256sum` prints it.
    pub digest: String,
    compressed: OnceCell<Option<File>>,
}

fn digest(mut file: impl Read) -> io::Result<String> {
    let (mut hash, mut buffer) =
        (ring::digest::Context::new(&ring::digest::SHA256), vec![0; 1 << 20]);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hash.finish().as_ref().iter().map(|b| format!("{b:02x}")).collect()),
            count => hash.update(&buffer[..count]),
        }
    }
}

/// Returns `None` if this computer lacks `gzip`, or the space for its output.
fn compress() -> Option<File> {
    let (input, output) = (File::open(OWN_BINARY).ok()?, tempfile::tempfile().ok()?);
    let gzip =
        Command::new("gzip").arg("-1").stdin(input).stdout(output.try_clone().ok()?).status();
    gzip.ok()?.success().then_some(output)
}

impl Program {
    pub fn read() -> Result<Program> {
        let digest =
            File::open(OWN_BINARY).and_then(digest).map_err(io_error("read", OWN_BINARY))?;
        Ok(Program { digest, compressed: OnceCell::new() })
    }

    /// Returns the bytes to send, and the command that turns them into the program.
    pub fn open(&self, has_gzip: bool) -> Result<(File, &'static str)> {
        let compressed = has_gzip.then(|| self.compressed.get_or_init(compress).as_ref()).flatten();
        let opened = match compressed {
            Some(mut file) => file.rewind().and_then(|()| Ok((file.try_clone()?, "gzip -dc"))),
            None => File::open(OWN_BINARY).map(|file| (file, "cat")),
        };
        opened.map_err(io_error("read", OWN_BINARY))
    }
}
