//! A progress line on stderr, shown only if that is a terminal.

use std::cell::Cell;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

/// The progress of one long-running operation.
pub struct Progress {
    label: &'static str,
    last_shown: Cell<Option<Instant>>,
    visible: bool,
}

impl Progress {
    /// Creates a progress line labeled `label`.
    pub fn new(label: &'static str) -> Progress {
        Progress { label, last_shown: Cell::new(None), visible: std::io::stderr().is_terminal() }
    }

    /// Shows progress in bytes, at most five times per second.
    pub fn show_bytes(&self, done: u64, total: u64) {
        self.render(done, total, |total| format!("{} MiB", total >> 20));
    }

    /// Shows progress as a count of items.
    pub fn show_count(&self, done: u64, total: u64) {
        self.render(done, total, |total| total.to_string());
    }

    fn render(&self, done: u64, total: u64, format_total: impl Fn(u64) -> String) {
        let due =
            self.last_shown.get().is_none_or(|time| time.elapsed() > Duration::from_millis(200));
        if self.visible && due {
            self.last_shown.set(Some(Instant::now()));
            let percent = (done * 100).checked_div(total).unwrap_or(100);
            eprint!("\r{}: {percent} % of {}  ", self.label, format_total(total));
        }
    }

    /// Ends the line.
    pub fn finish(&self) {
        if self.visible {
            eprintln!();
        }
    }
}
