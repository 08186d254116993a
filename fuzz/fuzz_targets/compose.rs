//! See `src/applications.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    synod_fuzz::applications::compose(data);
});
