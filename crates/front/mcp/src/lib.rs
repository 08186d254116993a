//! `synod mcp`: offers the diagnosis to the user's assistant, by the Model Context Protocol. A call
//! (`server.rs`) becomes a command line (`tools.rs`), which runs in a child process (`child.rs`). Its
//! JSON is masked (`masking.rs`), and then cut and marked as untrusted (`answer.rs`).
//!
//! **Invariants**
//! - The commands and their flags are constants. An argument can only be a value.
//! - Only the protocol writes to the server's stdout.
//! - An answer is masked before it is cut, because a part of a secret is not recognised.
//!
//! **Manual**: `docs/reference/console.md#assistants`.
//!
//! **Must not know**: how a command works, and who may see what.

mod answer;
mod child;
mod masking;
mod server;
mod tools;

use clap::Args;
use std::ffi::OsString;
use synod_cli_base::CliResult;
use synod_cli_base::access::MembersArgs;

/// Arguments of `synod mcp`.
#[derive(Args)]
pub struct McpArgs {
    /// Also answer when some secrets cannot be read, and so cannot be masked, as without a quorum
    #[arg(long)]
    partial_masking: bool,
    /// Mask the JSON on stdin, instead of serving
    #[arg(long, hide = true)]
    mask: bool,
    #[command(flatten)]
    cluster: MembersArgs,
}

impl McpArgs {
    /// Serves until stdin ends. `flags` are the words from which these arguments were parsed.
    pub fn run(self, flags: &[OsString]) -> CliResult {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|e| format!("cannot start the runtime: {e}"))?;
        let result = if self.mask {
            runtime.block_on(masking::filter(&self.cluster.endpoints))
        } else {
            let mut cluster_flags = flags.to_vec();
            cluster_flags.retain(|flag| flag != "--partial-masking" && flag != "--");
            let program = child::Program::new(cluster_flags)?;
            runtime.block_on(server::serve(program, self.partial_masking))
        };
        // A pending read of stdin would block an ordinary shutdown.
        runtime.shutdown_background();
        result
    }
}
