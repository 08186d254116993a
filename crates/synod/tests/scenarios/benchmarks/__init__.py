"""The measurements of `cargo xtask compare`."""
