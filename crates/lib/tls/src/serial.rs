//! Serial numbers of certificates.
//!
//! A certificate's validity is backdated by an hour to tolerate clock skew, so it cannot show
//! whether the certificate was issued before a user was deleted. Synod's serial numbers carry the
//! exact time.

use ring::rand::{SecureRandom, SystemRandom};
use std::time::{SystemTime, UNIX_EPOCH};

/// The serial number's prefix. Eight bytes of Unix time in ms and eight random bytes follow it; RFC
/// 5280 allows 20 bytes in total.
const MAGIC: &[u8] = b"SYND";
const RANDOM_BYTES: usize = 8;
/// Replaces the last random bytes in the certificates of a node's own child processes.
const OWN_MARK: &[u8] = b"self";

/// Set for the processes in which a node runs backups, moves and restores. They log in as root with the
/// cluster file, and nobody without that file can choose a serial number.
pub const OWN_PROCESS_VARIABLE: &str = "_SYNOD_OWN_PROCESS";

/// Returns whether a process with [`OWN_PROCESS_VARIABLE`] has made this hexadecimal serial number.
pub fn is_own_serial(serial: &str) -> bool {
    serial.starts_with(&hex(MAGIC)) && serial.ends_with(&hex(OWN_MARK))
}

/// Returns a new serial number for a certificate that is issued at `now`.
pub(crate) fn generate(now: SystemTime) -> Result<Vec<u8>, String> {
    let ms = now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    let mut random = [0; RANDOM_BYTES];
    SystemRandom::new().fill(&mut random).map_err(|_| "the system has no entropy")?;
    if std::env::var_os(OWN_PROCESS_VARIABLE).is_some() {
        random[RANDOM_BYTES - OWN_MARK.len()..].copy_from_slice(OWN_MARK);
    }

    Ok([MAGIC, &ms.to_be_bytes()[..], &random[..]].concat())
}

/// Returns the time of issue, if [`generate`] made this serial number.
pub(crate) fn issued_ms(serial: &[u8]) -> Option<u64> {
    let (ms, random) = serial.strip_prefix(MAGIC)?.split_first_chunk::<8>()?;
    (random.len() == RANDOM_BYTES).then(|| u64::from_be_bytes(*ms))
}

/// Formats a serial number in lowercase hexadecimal without leading zeros.
pub(crate) fn hex(serial: &[u8]) -> String {
    synod_base::hex(serial).trim_start_matches('0').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn only_synod_serial_numbers_contain_issue_time() {
        let serial = generate(UNIX_EPOCH + Duration::from_millis(1_234)).unwrap();
        assert_eq!((serial.len(), issued_ms(&serial)), (20, Some(1_234)));
        assert_eq!([issued_ms(&serial[..19]), issued_ms(&[7; 20])], [None, None]);
        assert_eq!(hex(&[0x0a, 0x00, 0xff]), "a00ff");
    }
}
