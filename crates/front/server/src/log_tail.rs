//! The last lines of this process's log, for users without access to its stderr.
//!
//! **Invariant**: only `root` may read them, because they name users, addresses and keys.

use http::StatusCode;
use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Mutex, MutexGuard, PoisonError};
use synod_console::LOG_PATH;
use synod_http::{Caller, Request, Router, respond};
use synod_kv_coordination::RequiredAccess;

const LINES_MAX: usize = 200;
const LINE_BYTES_MAX: usize = 2 << 10;

/// Global, because a process has one log.
static TAIL: Mutex<Tail> = Mutex::new(Tail(VecDeque::new()));

#[derive(Default)]
struct Tail(VecDeque<String>);

impl Tail {
    fn push(&mut self, entry: &[u8]) {
        if self.0.len() == LINES_MAX {
            self.0.pop_front();
        }
        let text = String::from_utf8_lossy(&entry[..entry.len().min(LINE_BYTES_MAX)]);
        let suffix = if entry.len() > LINE_BYTES_MAX { "…\n" } else { "" };
        self.0.push_back(format!("{text}{suffix}"));
    }

    fn text(&self) -> String {
        self.0.iter().map(String::as_str).collect()
    }
}

fn lock_tail() -> MutexGuard<'static, Tail> {
    TAIL.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A stderr writer that also keeps recent entries. The logger must write each entry in one call.
pub(crate) struct TeeStderr;

impl Write for TeeStderr {
    fn write(&mut self, entry: &[u8]) -> io::Result<usize> {
        // Lock stderr first, so that both outputs have the same order.
        let mut stderr = io::stderr().lock();
        lock_tail().push(entry);

        // The logger would report a failure on stderr, and panic when that fails too, as on a full disk.
        let _ = stderr.write_all(entry);
        Ok(entry.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// Registers the log page.
pub(crate) fn route(router: &mut Router) {
    let page = |_: Request, _: Caller| async {
        respond(StatusCode::OK, "text/plain; charset=utf-8", lock_tail().text())
    };
    router.route(LOG_PATH, |_| RequiredAccess::Root, page);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_limits_line_count_and_length() {
        let mut tail = Tail::default();
        (0..LINES_MAX).for_each(|n| tail.push(format!("{n}\n").as_bytes()));
        tail.push(&[b'x'; 3 * LINE_BYTES_MAX]);
        let text = tail.text();
        assert_eq!((text.lines().count(), text.lines().next()), (LINES_MAX, Some("1")));
        assert!(text.ends_with(&format!("\n{}…\n", "x".repeat(LINE_BYTES_MAX))));
    }
}
