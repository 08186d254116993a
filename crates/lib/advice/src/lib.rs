//! Builds the commands that messages advise, so that they are safe to paste.
//!
//! Whoever writes a message names the [`Command`] and its arguments. Whoever prints it adds the
//! [`Scope`], because a server does not know how its reader has selected the cluster.
//!
//! **Where to look**
//! - `catalog.rs`: the commands. `command.rs` quotes their arguments.
//! - `scope.rs`: the reader's cluster and application.
//!
//! **Must not know**: the environment, the current directory, or the parser of the command line.

mod catalog;
mod command;
mod scope;

pub use catalog::*;
pub use command::{Command, LONE_SERVICE, quote, quote_path, service, shell_quote};
pub use scope::{Scope, selects_cluster};
