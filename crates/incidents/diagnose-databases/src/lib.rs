//! Reads what PostgreSQL, MySQL and Redis know about an incident.
//!
//! A *survey* is one run of an [`Engine`]'s script in the database's container. The script prints rows
//! (`rows.rs`), and a [`Surveyor`] turns them into [`Finding`]s: `sessions.rs` finds locks and long
//! statements, and `surveyor.rs` the rest.
//!
//! **Invariants**
//! - A script only reads, and never runs text that it has read from the database.
//! - A finding contains no value: a statement is reduced to its shape, and a key to its pattern.
//!
//! **Must not know**: how a script is run, clocks, what an incident is.

mod finding;
mod rows;
mod sessions;
mod surveyor;
#[cfg(test)]
mod tests;

pub use finding::{DatabaseDigest, Finding};
pub use surveyor::Surveyor;

use serde::{Deserialize, Serialize};

/// A kind of database. MariaDB counts as MySQL, and Valkey and KeyDB as Redis.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Engine {
    Postgresql,
    Mysql,
    Redis,
}

impl Engine {
    /// Returns the survey's shell code. It follows the code with which a backup logs in.
    pub fn script(self) -> &'static str {
        match self {
            Engine::Postgresql => include_str!("scripts/postgresql.sh"),
            Engine::Mysql => include_str!("scripts/mysql.sh"),
            Engine::Redis => include_str!("scripts/redis.sh"),
        }
    }
}
