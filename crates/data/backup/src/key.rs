//! The key file, and the encryption of the files in a target.

use crate::manifest::{ChunkId, hex, parse_hex};
use crate::{BackupError, FORMAT_VERSION, Result, codec};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

pub(crate) const MAGIC: &[u8; 7] = b"SYNODBK";
/// The maximum length of a file's content before compression.
pub(crate) const CONTENT_BYTES_MAX: usize = 60 << 20;
const KEY_FILE_BYTES_MAX: u64 = 1_024;
/// The length of a file's unencrypted header: the magic, the format and the nonce.
const HEADER_BYTES: usize = MAGIC.len() + 1 + NONCE_LEN;

/// The encrypted part of a file.
pub(crate) struct Decrypted<'a> {
    codec: u8,
    /// The content's length before compression.
    length: usize,
    payload: &'a [u8],
}

/// Returns cryptographically secure random bytes.
pub(crate) fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| BackupError::local("the system random number generator failed"))?;
    Ok(bytes)
}

/// The keys that are derived from a key file.
#[derive(Clone)]
pub struct BackupKey {
    cipher: LessSafeKey,
    chunk_id_key: hmac::Key,
    fingerprint: String,
}

/// Binds a file to its format and its name, so that files cannot be swapped.
fn associated_data(name: &str) -> Aad<Vec<u8>> {
    Aad::from([&MAGIC[..], &[FORMAT_VERSION], name.as_bytes()].concat())
}

impl BackupKey {
    /// Writes a new key to a file that must not exist yet.
    pub fn generate(path: &Path) -> Result<()> {
        let line = hex(&random::<32>()?) + "\n";
        let write = || -> io::Result<()> {
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
            file.write_all(line.as_bytes())?;
            file.sync_all()?;
            let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
            File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
        };
        write().map_err(|e| BackupError::KeyFile(format!("cannot create {}: {e}", path.display())))
    }

    /// Reads a key file.
    pub fn read(path: &Path) -> Result<BackupKey> {
        let display_path = path.display();
        let failed =
            |e: io::Error| BackupError::KeyFile(format!("cannot read {display_path}: {e}"));
        let file = File::open(path).map_err(failed)?;
        if file.metadata().map_err(failed)?.permissions().mode() & 0o007 != 0 {
            let reason =
                format!("{display_path} is world-readable: run `chmod 600 {display_path}`");
            return Err(BackupError::KeyFile(reason));
        }
        let mut text = Vec::new();
        file.take(KEY_FILE_BYTES_MAX).read_to_end(&mut text).map_err(failed)?;
        BackupKey::parse(&synod_formats::decode_text(&text).unwrap_or_default(), display_path)
    }

    /// Parses the text of a key file. An error calls the file `name`.
    pub fn parse(text: &str, name: impl Display) -> Result<BackupKey> {
        let Some(secret) = parse_hex(text.trim()) else {
            return Err(BackupError::KeyFile(format!(
                "{name} is not a backup key: expected 64 hexadecimal \
                 digits; create a key with `synod backup key FILE`"
            )));
        };
        BackupKey::derive(&secret)
    }

    pub(crate) fn derive(secret: &[u8; 32]) -> Result<BackupKey> {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let derive = |purpose: &str| hmac::sign(&secret, purpose.as_bytes());
        let cipher = UnboundKey::new(&CHACHA20_POLY1305, derive("synod backup cipher").as_ref());
        Ok(BackupKey {
            cipher: LessSafeKey::new(cipher.map_err(BackupError::local)?),
            chunk_id_key: hmac::Key::new(
                hmac::HMAC_SHA256,
                derive("synod backup chunk id").as_ref(),
            ),
            fingerprint: hex(derive("synod backup fingerprint").as_ref()),
        })
    }

    /// Returns a value that identifies the key without revealing it.
    pub(crate) fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    /// Returns a chunk's ID. It is keyed, so that names do not confirm guesses about contents.
    pub(crate) fn chunk_id(&self, content: &[u8]) -> ChunkId {
        let mut id = [0; 32];
        id.copy_from_slice(hmac::sign(&self.chunk_id_key, content).as_ref());
        ChunkId(id)
    }

    /// Compresses and encrypts the content of the file `name`.
    pub(crate) fn seal(&self, name: &str, content: &[u8]) -> Result<Vec<u8>> {
        if content.len() > CONTENT_BYTES_MAX {
            let reason = format!("{name} would exceed the limit of {CONTENT_BYTES_MAX} bytes");
            return Err(BackupError::Unsupported(reason));
        }
        let nonce = random::<NONCE_LEN>()?;
        let length = (content.len() as u32).to_le_bytes();
        // The codec is filled in once it is known.
        let parts: [&[u8]; 5] = [&MAGIC[..], &[FORMAT_VERSION], &nonce, &[0], &length];
        let mut file = parts.concat();
        file.reserve_exact(codec::compress_bound(content.len()) + MAX_TAG_LEN);
        let codec = codec::compress(content, &mut file).map_err(BackupError::local)?;
        file[HEADER_BYTES] = codec;
        let body = &mut file[HEADER_BYTES..];
        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag = self.cipher.seal_in_place_separate_tag(nonce, associated_data(name), body);
        file.extend_from_slice(tag.map_err(BackupError::local)?.as_ref());
        Ok(file)
    }

    /// Authenticates the file `name`, and returns its content.
    pub(crate) fn open(&self, name: &str, mut file: Vec<u8>) -> Result<Vec<u8>> {
        let Decrypted { codec, length, payload } = self.decrypt(name, &mut file)?;
        let content = codec::decompress(codec, payload, length);
        content.ok_or_else(|| BackupError::damaged(name, "the file is malformed"))
    }

    /// Authenticates and decrypts the file `name` in place, without decompressing it.
    pub(crate) fn decrypt<'a>(&self, name: &str, file: &'a mut [u8]) -> Result<Decrypted<'a>> {
        let damaged = |reason: &str| BackupError::damaged(name, reason);
        if file.len() < HEADER_BYTES || !file.starts_with(MAGIC) {
            return Err(damaged("not a backup file"));
        }
        let (header, body) = file.split_at_mut(HEADER_BYTES);
        if header[MAGIC.len()] != FORMAT_VERSION {
            return Err(damaged(
                "unknown file format; it may have been written by a newer version",
            ));
        }
        let nonce = Nonce::try_assume_unique_for_key(&header[MAGIC.len() + 1..]);
        let nonce = nonce.map_err(|_| damaged("the file is too short"))?;
        let plaintext = self.cipher.open_in_place(nonce, associated_data(name), body);
        let plaintext: &[u8] =
            plaintext.map_err(|_| damaged("the file was altered, or written with another key"))?;
        let Some((&[codec, a, b, c, d], payload)) = plaintext.split_first_chunk::<5>() else {
            return Err(damaged("the file is too short"));
        };
        let length = u32::from_le_bytes([a, b, c, d]) as usize;
        if length > CONTENT_BYTES_MAX {
            return Err(damaged("the file is malformed"));
        }
        if !codec::is_known(codec) {
            return Err(BackupError::Unsupported(format!("{name} needs a newer version")));
        }
        Ok(Decrypted { codec, length, payload })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_change_to_a_file_its_name_or_the_key_is_detected() {
        let [key, other] = [1, 2].map(|byte| BackupKey::derive(&[byte; 32]).unwrap());
        let content = b"secret ".repeat(100);
        let file = key.seal("a", &content).unwrap();
        assert!(file.len() < 100 && !file.windows(6).any(|bytes| bytes == b"secret"));
        assert_eq!(key.open("a", file.clone()).unwrap(), content);
        assert!(key.open("b", file.clone()).is_err() && other.open("a", file.clone()).is_err());
        for pos in 0..file.len() {
            let mut flipped = file.clone();
            flipped[pos] ^= 1;
            assert!(
                key.open("a", flipped).is_err() && key.open("a", file[..pos].to_vec()).is_err()
            );
        }
        assert_ne!(key.chunk_id(&content), other.chunk_id(&content));
    }

    #[test]
    fn key_file_is_private_and_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        BackupKey::generate(&path).unwrap();
        assert!(BackupKey::read(&path).is_ok() && BackupKey::generate(&path).is_err());
        std::fs::write(&path, "password").unwrap();
        assert!(BackupKey::read(&path).is_err_and(|e| e.to_string().contains("64 hexadecimal")));
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o644)).unwrap();
        assert!(BackupKey::read(&path).is_err_and(|e| e.to_string().contains("chmod 600")));
    }
}
