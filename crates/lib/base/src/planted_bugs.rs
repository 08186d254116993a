//! Deliberately injected bugs, which verify that the simulator's checkers detect them. They are
//! compiled in only with the `planted` feature.

#[cfg(feature = "planted")]
mod on {
    use std::cell::Cell;

    thread_local! {
        static BUG: Cell<&'static str> = const { Cell::new("") };
    }

    /// Enables the named bug on this thread. An empty name disables it.
    pub fn plant(bug: &'static str) {
        BUG.set(bug);
    }

    /// Returns whether the named bug is enabled on this thread.
    pub fn is_planted(bug: &str) -> bool {
        BUG.get() == bug
    }
}

#[cfg(feature = "planted")]
pub use on::{is_planted, plant};

/// Always returns false, because the `planted` feature is disabled.
#[cfg(not(feature = "planted"))]
#[inline(always)]
pub const fn is_planted(_bug: &str) -> bool {
    false
}
