//! Package tests with real processes: `cargo xtask test --cluster`.

mod wheel;
