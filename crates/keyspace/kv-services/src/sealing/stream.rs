//! Seals a whole file, which then opens with nothing but a master key.
//!
//! The file is [`MAGIC`], and then frames, each after its length (u32, little-endian). The first frame is
//! the keyring. Each other one is a sealed chunk, which is bound to its position. A missing end goes
//! unnoticed, so the contents need a checksum of their own.

use super::keyring::Keyring;
use super::{MasterKeys, Sealer};
use std::io::{self, BufRead, Read, Write};
use std::sync::Arc;

const MAGIC: &[u8] = b"synod-sealed-file 1\n";

fn chunk_name(position: u64) -> Vec<u8> {
    format!("chunk {position}").into_bytes()
}

fn failure(error: crate::Error) -> io::Error {
    io::Error::other(error.to_string())
}

fn write_frame(out: &mut impl Write, frame: &[u8]) -> io::Result<()> {
    let length = u32::try_from(frame.len()).map_err(io::Error::other)?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(frame)
}

/// Returns `None` at the end of the input.
fn read_frame(input: &mut impl BufRead) -> io::Result<Option<Vec<u8>>> {
    if input.fill_buf()?.is_empty() {
        return Ok(None);
    }

    let mut length = [0; 4];
    input.read_exact(&mut length)?;
    let mut frame = Vec::new();
    input.take(u32::from_le_bytes(length).into()).read_to_end(&mut frame)?;
    Ok(Some(frame))
}

/// Seals each write as one chunk.
pub struct SealedWriter<W> {
    keyring: Arc<Keyring>,
    out: W,
    position: u64,
}

impl<W: Write> SealedWriter<W> {
    fn new(keyring: Arc<Keyring>, mut out: W) -> io::Result<SealedWriter<W>> {
        keyring.check().map_err(failure)?;
        out.write_all(MAGIC)?;
        write_frame(&mut out, &keyring.encode().map_err(failure)?)?;
        Ok(SealedWriter { keyring, out, position: 0 })
    }
}

impl<W: Write> Write for SealedWriter<W> {
    fn write(&mut self, chunk: &[u8]) -> io::Result<usize> {
        let sealed = self.keyring.seal(&chunk_name(self.position), chunk).map_err(failure)?;
        write_frame(&mut self.out, &sealed)?;
        self.position += 1;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl Sealer {
    /// Starts a sealed file. Fails unless the cluster is sealed, and this node has the key.
    pub fn seal_file<W: Write>(&self, out: W) -> io::Result<SealedWriter<W>> {
        SealedWriter::new(self.keyring().map_err(failure)?, out)
    }
}

impl MasterKeys {
    /// Copies the contents of a sealed file to `out`.
    pub fn unseal_file(&self, mut input: impl BufRead, mut out: impl Write) -> io::Result<()> {
        let mut magic = [0; MAGIC.len()];
        if input.read_exact(&mut magic).is_err() || magic != MAGIC {
            return Err(io::Error::other("the file is not sealed"));
        }

        let keyring = read_frame(&mut input)?.unwrap_or_default();
        let keyring = Keyring::decode(&keyring, self).map_err(failure)?;
        if keyring.check().is_err() {
            return Err(io::Error::other(
                "the file was sealed with another cluster file or sealing key",
            ));
        }

        let mut position = 0;
        while let Some(frame) = read_frame(&mut input)? {
            if !super::is_sealed(&frame) {
                return Err(io::Error::other("the file is damaged"));
            }
            out.write_all(&keyring.open(&chunk_name(position), &frame.into()).map_err(failure)?)?;
            position += 1;
        }
        out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_opens_only_intact_and_with_its_master_key() {
        let mut masters = MasterKeys::default();
        masters.add(b"material");
        let keyring = Keyring::default().rotated(&masters).unwrap();

        let mut file = Vec::new();
        let mut writer = SealedWriter::new(Arc::new(keyring), &mut file).unwrap();
        writer.write_all(b"open ").and_then(|()| writer.write_all(b"sesame")).unwrap();
        assert!(!String::from_utf8_lossy(&file).contains("sesame"));

        let mut opened = Vec::new();
        masters.unseal_file(&file[..], &mut opened).unwrap();
        assert_eq!(opened, b"open sesame");

        assert!(MasterKeys::default().unseal_file(&file[..], io::sink()).is_err());
        assert!(masters.unseal_file(&file[..file.len() - 1], io::sink()).is_err());
    }
}
