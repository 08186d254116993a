//! Runs operations in a command's own process, and prints their events.

use crate::CliResult;
use std::sync::Arc;
use synod_backup::Repository;
use synod_cli_base::access::access;
use synod_cli_base::connect::{CellFlag, ConnectArgs, OutputFormat, unreachable_message};
use synod_cli_base::{line, note};
use synod_formats::format_bytes;
use synod_operations::{CellConnection, Context, Event, Host, Question};
use tokio::runtime::Runtime;

struct CommandHost {
    output: OutputFormat,
    connect: Option<ConnectArgs>,
}

/// Returns the context for an operation on the command's cluster.
pub fn context(connect: &ConnectArgs) -> Context {
    let host = CommandHost { output: connect.output, connect: Some(connect.clone()) };
    Context::new(connect.endpoints.clone(), connect.timeout, access().clone(), Arc::new(host))
}

/// Returns the context for an operation that needs only the backups.
pub fn without_cluster(output: OutputFormat) -> Context {
    let host = CommandHost { output, connect: None };
    Context::new(Vec::new(), 0, Default::default(), Arc::new(host))
}

/// Makes an interruption of this process name the orphans that it leaves. The command must not handle
/// signals itself.
pub fn name_orphans_on_interrupt() -> CliResult {
    crate::interrupt::print_notes_on_signal()
}

impl Host for CommandHost {
    fn report(&self, event: Event<'_>) {
        let is_json = self.output == OutputFormat::Json;
        match event {
            // Whole lines also suit the log of a nightly job.
            Event::Progress { phase, done: 0, .. } => note(phase),
            Event::Progress { phase, done, total } => {
                let total = total.map(|total| format!(" of {}", format_bytes(total)));
                note(&format!("{phase}: {}{}", format_bytes(done), total.unwrap_or_default()));
            }
            Event::Advice(_) if is_json => {}
            Event::Note(text) | Event::Advice(text) => note(text),
            Event::Warning(text) => note(&format!("warning: {text}")),
            Event::Result { json, .. } if is_json => println!("{json}"),
            Event::Result { lines, .. } => lines.iter().for_each(|text| line!("{text}")),
        }
    }

    fn ask(&self, question: Question) -> CliResult {
        let text = match question {
            Question::LoseNewerData => "Data that is newer than the backup will be lost. Continue?",
        };
        synod_cli_base::input::require_yes(text, "nothing was changed")
    }

    fn release_on_interrupt(&self, repository: &Repository) -> CliResult {
        crate::interrupt::release_locks_on_signal(repository)
    }

    fn note_on_interrupt(&self, sequence: u64, notes: Vec<String>) {
        crate::interrupt::set_notes(sequence, notes);
    }

    fn open_cell(&self, runtime: &Runtime, cell: Option<String>) -> CliResult<CellConnection> {
        let connect = self.connect.as_ref().ok_or("this command has no cluster")?;
        let channel = runtime.block_on(connect.open())?;

        let flag = CellFlag { cell };
        let request = runtime.block_on(flag.wrap_request(connect, &channel, ())).map_err(|e| {
            format!("{e}; if the cell does not exist, create it with `synod keyspace cell create`")
        })?;
        Ok(CellConnection { channel, headers: request.metadata().clone() })
    }

    fn explain_unreachable(&self, failures: &[String]) -> String {
        unreachable_message(failures)
    }
}
