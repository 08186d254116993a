//! Marks the threads whose panic does not stop the node.
//!
//! A panic stops the node by default: a member whose core, journal or storage thread has died
//! would still look alive to its peers. A thread opts out by calling [`contain_panics`].

use std::cell::Cell;

thread_local! {
    static CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Lets a panic on the calling thread unwind as usual instead of stopping the node. Threads that
/// it spawns do not inherit this.
///
/// Call it first on a thread that the keyspace does not depend on, or pass it to a runtime's
/// `on_thread_start`.
pub fn contain_panics() {
    CONTAINED.set(true);
}

/// Returns whether the calling thread has called [`contain_panics`].
pub fn panics_are_contained() -> bool {
    CONTAINED.get()
}
