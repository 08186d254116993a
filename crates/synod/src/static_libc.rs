//! Keeps a statically linked glibc from loading the machine's NSS modules.
//!
//! A module that `nsswitch.conf` names, such as `myhostname`, brings the machine's own glibc with it.
//! If that is another version, the process crashes at its first look-up.

use std::ffi::{c_char, c_int};

/// Limits look-ups to the sources that are built into glibc. Call it before any thread starts.
#[allow(unsafe_code)]
pub fn use_builtin_name_services() {
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
    }

    for (database, sources) in [
        (c"hosts", c"files dns"),
        (c"services", c"files"),
        (c"passwd", c"files"),
        (c"group", c"files"),
    ] {
        // SAFETY: both strings are static and end in NUL, and no look-up is running.
        let status = unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
        assert_eq!(status, 0, "glibc rejects {sources:?} for {database:?}");
    }
}
