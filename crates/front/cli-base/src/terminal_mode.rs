//! Changes how the terminal on stdin treats keys, for a time.

use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use std::io::{self, stdin};

/// Restores the terminal's mode when it is dropped.
pub struct ModeGuard(Termios);

impl ModeGuard {
    pub fn change(change: impl FnOnce(&mut Termios)) -> io::Result<ModeGuard> {
        let original = tcgetattr(stdin())?;
        let mut changed = original.clone();
        change(&mut changed);
        tcsetattr(stdin(), OptionalActions::Now, &changed)?;
        Ok(ModeGuard(original))
    }
}

impl Drop for ModeGuard {
    fn drop(&mut self) {
        let _ = tcsetattr(stdin(), OptionalActions::Now, &self.0);
    }
}
