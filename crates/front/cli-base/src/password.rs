//! Reads a new password without exposing it on screen or in the process list.

use crate::CliResult;
use crate::input::show_prompt;
use crate::terminal_mode::ModeGuard;
use rustix::termios::{LocalModes, SpecialCodeIndex, tcgetattr};
use std::io::{Read, stdin};

/// Input limit, far more than any password hash uses.
const BYTES_MAX: u64 = 4_096;

/// Prompts twice on a terminal; otherwise reads the first line of stdin.
pub fn read(user: &str) -> CliResult<String> {
    let password = match ask_twice(&format!("password of {user}")) {
        Some(password) => password?,
        None => read_stdin_line()?,
    };
    if password.is_empty() {
        Err("the password is empty: enter one, or add the user with --no-password".into())
    } else {
        Ok(password)
    }
}

/// Asks twice for a line without showing it. Returns `None` if stdin is not a terminal.
pub fn ask_twice(question: &str) -> Option<CliResult<String>> {
    without_echo(|interrupt| {
        let first = prompt(question, interrupt)?;
        if prompt("repeat the password", interrupt)? == first {
            Ok(first)
        } else {
            Err("the passwords do not match; nothing was changed".into())
        }
    })
}

/// Asks once for a line without showing it.
pub fn ask_hidden(question: &str) -> CliResult<String> {
    without_echo(|interrupt| prompt(question, interrupt))
        .unwrap_or_else(|| Err("standard input is not a terminal".into()))
}

fn without_echo(ask: impl FnOnce(u8) -> CliResult<String>) -> Option<CliResult<String>> {
    let interrupt = tcgetattr(stdin()).ok()?.special_codes[SpecialCodeIndex::VINTR];
    let hidden = ModeGuard::change(|mode| {
        // Make Ctrl-C end the line. Killing the process would leave echo disabled.
        mode.local_modes.remove(LocalModes::ECHO | LocalModes::ISIG);
        mode.special_codes[SpecialCodeIndex::VEOL] = interrupt;
    });
    Some(match hidden {
        Ok(_guard) => ask(interrupt),
        Err(e) => Err(format!("cannot disable terminal echo: {e}")),
    })
}

fn prompt(question: &str, interrupt: u8) -> CliResult<String> {
    show_prompt(&format!("{question}: ")).map_err(read_error)?;
    let mut buffer = [0; BYTES_MAX as usize];
    // A terminal returns one line per read.
    let length = stdin().read(&mut buffer).map_err(read_error)?;
    show_prompt("\n").map_err(read_error)?;
    match buffer[..length].strip_suffix(b"\n") {
        Some(line) if !line.contains(&interrupt) => decode_password(line),
        _ => Err("interrupted; nothing was changed".to_owned()),
    }
}

fn read_stdin_line() -> CliResult<String> {
    let line = crate::input::read_line().map_err(read_error)?;
    let password = line.trim_end_matches(['\r', '\n']);
    match password.len() as u64 > BYTES_MAX {
        true => Err(format!("a password is limited to {BYTES_MAX} bytes")),
        false => Ok(password.to_owned()),
    }
}

fn decode_password(bytes: &[u8]) -> CliResult<String> {
    String::from_utf8(bytes.to_vec()).map_err(|_| "a password must be UTF-8".into())
}

fn read_error(e: std::io::Error) -> String {
    format!("cannot read the password: {e}")
}
