//! Keeps the files that tests generate up to date.

use std::path::Path;

/// Checks that a file, named from the repository's root, has this text. With `SYNOD_REWRITE=1`, it
/// writes the file instead.
#[track_caller]
pub fn assert_generated(file: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(file);
    if std::env::var_os("SYNOD_REWRITE").is_some() {
        std::fs::write(&path, text).expect("the checkout is writable");
    }

    let stored = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(stored == text, "{file} is out of date: run this test with SYNOD_REWRITE=1");
}
