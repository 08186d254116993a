"""Writes the generated modules of the package: `cargo xtask python`."""
