//! See `src/calls.rs`. The tests of `crates/containers/call-parser` run it on stable Rust, and their captures
//! are its seed corpus.
#![no_main]

#[path = "../src/calls.rs"]
mod entry;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    entry::calls(data);
});
