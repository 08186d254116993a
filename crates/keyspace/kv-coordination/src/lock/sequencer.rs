//! Chubby's sequencer (section 2.4), a holder's proof that it owns a lock.

use std::fmt;
use std::str::FromStr;

/// A lock mode.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Mode {
    /// One holder at a time.
    #[default]
    Exclusive,
    /// Any number of shared holders.
    Shared,
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Mode::Exclusive => "exclusive",
            Mode::Shared => "shared",
        })
    }
}

impl FromStr for Mode {
    type Err = BadSequencer;

    fn from_str(text: &str) -> Result<Mode, BadSequencer> {
        match text {
            "exclusive" => Ok(Mode::Exclusive),
            "shared" => Ok(Mode::Shared),
            _ => Err(BadSequencer("the mode is neither exclusive nor shared")),
        }
    }
}

/// Proof of one acquisition of a lock.
///
/// The text form is `TOKEN:MODE:SESSION:NAME`, with the session in hexadecimal. In the name, `%`,
/// spaces and bytes outside printable ASCII are escaped as `%XX`, so the text is safe in headers,
/// logs and environment variables.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sequencer {
    /// The fencing token, which increases with each acquisition of an exclusive lock.
    pub token: i64,
    /// The lock mode.
    pub mode: Mode,
    /// The holder's session (its lease ID).
    pub session: i64,
    /// The lock's name.
    pub name: Vec<u8>,
}

/// An error in parsing a sequencer, with the reason.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BadSequencer(pub &'static str);

impl fmt::Display for BadSequencer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invalid sequencer (expected TOKEN:MODE:SESSION:NAME): {}", self.0)
    }
}

impl std::error::Error for BadSequencer {}

impl fmt::Display for Sequencer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{:x}:", self.token, self.mode, self.session)?;
        for byte in &self.name {
            match byte {
                b'%' | ..=0x20 | 0x7f.. => write!(f, "%{byte:02X}")?,
                plain => write!(f, "{}", char::from(*plain))?,
            }
        }
        Ok(())
    }
}

impl FromStr for Sequencer {
    type Err = BadSequencer;

    fn from_str(text: &str) -> Result<Sequencer, BadSequencer> {
        let mut parts = text.splitn(4, ':');
        let mut next =
            || parts.next().ok_or(BadSequencer("the sequencer has fewer than four parts"));
        let token = next()?.parse().ok().filter(|t| *t > 0);
        let token = token.ok_or(BadSequencer("the token is not a positive number"))?;
        let mode = next()?.parse()?;
        let session = i64::from_str_radix(next()?, 16).ok().filter(|s| *s > 0);
        let session = session.ok_or(BadSequencer("the session is not a hexadecimal number"))?;
        let name = unescape(next()?)?;
        if name.is_empty() {
            return Err(BadSequencer("the name is empty"));
        }
        Ok(Sequencer { token, mode, session, name })
    }
}

fn unescape(text: &str) -> Result<Vec<u8>, BadSequencer> {
    let mut name = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        if byte != b'%' {
            name.push(byte);
            continue;
        }
        let mut digit = || bytes.next().and_then(|b| char::from(b).to_digit(16));
        let high = digit();
        let low = digit();
        let (Some(high), Some(low)) = (high, low) else {
            return Err(BadSequencer("% is not followed by two hexadecimal digits"));
        };
        name.push((high * 16 + low) as u8);
    }
    Ok(name)
}
