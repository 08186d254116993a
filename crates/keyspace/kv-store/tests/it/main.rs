//! Tests of the store on disk.

mod conformance;
mod crash_recovery;
