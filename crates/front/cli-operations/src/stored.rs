//! Submits backups, moves and restores to the cluster, and watches them: `synod backup operations`.

use super::with_timeout;
use crate::CliResult;
use clap::Args;
use std::time::{Duration, Instant};
use synod_cli_base::connect::ConnectArgs;
use synod_cli_base::{line, note, printable, table};
use synod_formats::format_timestamp;
use synod_jobs_client::JobClient;
use synod_jobs_records::JobError;
use synod_jobs_records::api::methods;
use synod_jobs_records::volumes::operations::{
    Command, Line, Operation, OperationQuery, OperationRequest, State, Wait,
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a watch outlasts a cluster that does not answer.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
/// The time for which an operation waits before a watch says why.
const NOTICE_DELAY: Duration = Duration::from_secs(5);

/// Runs a command in the cluster, and prints its output. Returns false if the cluster has not taken it, so
/// that it must run here.
pub async fn run_in_cluster(
    connect: &ConnectArgs,
    jobs: &JobClient,
    application: Option<&str>,
    command: Command,
) -> CliResult<bool> {
    match submit_and_watch(connect, jobs, application, command).await? {
        Some(operation) => outcome(&operation).map(|()| true),
        None => Ok(false),
    }
}

/// Like [`run_in_cluster`], but returns the last record, whatever its [`outcome`].
pub async fn submit_and_watch(
    connect: &ConnectArgs,
    jobs: &JobClient,
    application: Option<&str>,
    command: Command,
) -> CliResult<Option<Operation>> {
    let request = synod_changes::operation_request(application, command, connect.is_json());
    submit_request(connect, jobs, request).await
}

pub(crate) async fn submit_request(
    connect: &ConnectArgs,
    jobs: &JobClient,
    request: OperationRequest,
) -> CliResult<Option<Operation>> {
    let id = request.id.clone();
    let advice = || synod_advice::backup_operation(&id);
    let unknown = |e: String| format!("{e}; {} shows whether it has begun", advice());
    match connect.await_quorum(jobs.call::<methods::Operate>(&request)).await.map_err(unknown)? {
        Ok(true) => {}
        Ok(false) => return Ok(None),
        Err(e @ JobError::Cluster(_)) => return Err(unknown(e.to_string())),
        Err(e) => return Err(e.to_string()),
    }

    follow(connect, jobs, &request).await.map(Some)
}

/// Prints the output of an operation that the cluster has taken, and returns its last record.
pub(crate) async fn follow(
    connect: &ConnectArgs,
    jobs: &JobClient,
    request: &OperationRequest,
) -> CliResult<Operation> {
    if !request.is_read_only() {
        let cancel = synod_advice::backup_operation(&request.id).flag("--cancel");
        note(&format!(
            "this runs in the cluster, and goes on without this command; {cancel} stops it"
        ));
    }

    // Another command may have submitted it, for another output format.
    watch(jobs, &request.id, request.json == connect.is_json()).await
}

/// Like [`follow`], for an operation of which only the ID is known.
pub async fn follow_stored(
    connect: &ConnectArgs,
    jobs: &JobClient,
    id: &str,
) -> CliResult<Operation> {
    let query = OperationQuery { id: Some(id.into()), after: usize::MAX, scheduled: false };
    let mut found = with_timeout(connect, jobs.call::<methods::Operations>(&query)).await?;
    let operation = found.pop().ok_or_else(|| format!("found no operation {id}"))?;
    follow(connect, jobs, &operation.request).await
}

fn print(line: &Line) {
    match line {
        // JSON has escaped its control characters in its own way.
        Line::Stdout(text) if text.starts_with('{') && !text.contains(|c: char| c < ' ') => {
            println!("{text}")
        }
        Line::Stdout(text) => line!("{}", synod_cli_base::scoped(text)),
        Line::Stderr(text) => note(text.strip_prefix("synod: ").unwrap_or(text)),
    }
}

/// Returns whether the operation's process explains a wait in its output, with more detail.
fn is_in_output(wait: &Wait) -> bool {
    matches!(wait, Wait::Node { .. } | Wait::Stop { .. } | Wait::Health { .. } | Wait::Trials)
}

fn reason_to_wait(operation: &Operation, prints_output: bool) -> Option<String> {
    let waiting = operation.status.waiting.as_ref()?;
    let is_printed = prints_output && is_in_output(&waiting.wait);
    (!is_printed).then(|| printable(&waiting.to_string()))
}

/// Waits for an operation's end. Unless it `prints` the output, the result has it.
async fn watch(jobs: &JobClient, id: &str, prints: bool) -> CliResult<Operation> {
    let mut query = OperationQuery { id: Some(id.into()), ..OperationQuery::default() };
    let mut answered = Instant::now();
    let mut has_gap = false;
    let mut last_reason = None;
    let mut notice_at = None;

    loop {
        let answer = jobs.call::<methods::Operations>(&query);
        match tokio::time::timeout(OUTAGE_MAX, answer).await {
            Ok(Ok(mut found)) => {
                let one = found.pop().ok_or_else(|| format!("found no operation {id}"))?;
                let output = &one.status.output;
                if prints {
                    has_gap |= output.skipped > query.after && one.request.json;
                    if output.skipped > query.after {
                        note(&format!(
                            "{} lines of output were not kept",
                            output.skipped - query.after
                        ));
                    }
                    output.lines.iter().for_each(print);
                    query.after = output.skipped + output.lines.len();
                }
                if one.status.state == State::Succeeded && has_gap {
                    return Err(
                        "the operation has succeeded, but its JSON was too long to keep".into()
                    );
                }
                if one.has_ended() || one.is_unreadable() && !one.status.is_cancelled {
                    return Ok(one);
                }
                answered = Instant::now();

                let reason = reason_to_wait(&one, prints);
                if reason != last_reason {
                    last_reason = reason;
                    notice_at = Some(answered + NOTICE_DELAY);
                }
                if let Some(reason) = &last_reason
                    && notice_at.take_if(|at: &mut Instant| answered > *at).is_some()
                {
                    note(reason);
                }
            }
            Ok(Err(e)) if !matches!(e, JobError::Cluster(_)) => return Err(e.to_string()),
            _ if answered.elapsed() < OUTAGE_MAX => {}
            _ => {
                let advice = synod_advice::backup_operation(id);
                return Err(format!(
                    "the cluster does not answer; {advice} shows the outcome later"
                ));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fails unless the operation has succeeded.
pub fn outcome(one: &Operation) -> CliResult {
    match one.status.state {
        State::Succeeded => Ok(()),
        State::Cancelled => Err(cancellation(one)),
        _ => Err(one.status.error.clone().unwrap_or_else(|| "the operation has failed".into())),
    }
}

fn cancellation(one: &Operation) -> String {
    let is_harmless = one.status.attempts == 0 || !one.request.kind().changes_data();
    let rest = if is_harmless { "" } else { ", and may be partly done: see `synod volume list`" };
    let reason = if one.status.is_revoked {
        " when its user or credential lost the right to it"
    } else {
        ""
    };
    format!("operation {} was cancelled{reason}{rest}", one.request.id)
}

/// Arguments of `synod backup operations`.
#[derive(Args)]
pub struct OperationsArgs {
    /// Operation to follow until it ends [default: list the recent ones]
    id: Option<String>,
    /// Stop the operation. What it has already done stays
    #[arg(long, requires = "id")]
    cancel: bool,
    /// List the backups, prunes, verifications and trials of the schedule instead
    #[arg(long, conflicts_with = "id")]
    scheduled: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl OperationsArgs {
    pub async fn run(&self) -> CliResult {
        let OperationsArgs { id, cancel, scheduled, connect } = self;
        let jobs = JobClient::new(synod_cli_base::access::connect(&connect.endpoints).await?);
        let query = OperationQuery { id: id.clone(), after: usize::MAX, scheduled: *scheduled };
        let found = with_timeout(connect, jobs.call::<methods::Operations>(&query)).await?;
        let Some(id) = id else {
            list(connect, &found);
            return Ok(());
        };
        if *cancel {
            let asked = jobs.call::<methods::CancelOperation>(&query);
            with_timeout(connect, asked).await?;
        }
        let one = watch(&jobs, id, !cancel && !connect.is_json()).await?;
        if connect.is_json() {
            println!("{}", serde_json::json!(one));
        }
        match one.status.state {
            _ if !cancel || one.is_unreadable() => return outcome(&one),
            State::Cancelled => note(&cancellation(&one)),
            state => return Err(format!("too late: operation {id} has {}", state.name())),
        }
        Ok(())
    }
}

fn list(connect: &ConnectArgs, operations: &[Operation]) {
    if connect.is_json() {
        return operations.iter().for_each(|one| println!("{}", serde_json::json!(one)));
    }
    if operations.is_empty() {
        return note(
            "there are no recent operations; `synod backup list` has the scheduled backups",
        );
    }
    let row = |Operation { request, user, submitted_ms, status, .. }: &Operation| {
        [
            request.id.clone(),
            if *submitted_ms == 0 { String::new() } else { format_timestamp(*submitted_ms) },
            status.state.name().to_owned(),
            request.application.clone().unwrap_or_default(),
            user.clone().unwrap_or_default(),
            status.node.clone(),
            request.title(),
        ]
        .map(|text| if text.is_empty() { "-".into() } else { printable(&text) })
    };
    let rows = Vec::from_iter(operations.iter().map(row));
    table::print(["ID", "SUBMITTED", "STATE", "APPLICATION", "USER", "NODE", "COMMAND"], &rows);

    for operation in operations {
        if let Some(waiting) = &operation.status.waiting {
            note(&printable(&format!("{} is {waiting}", operation.request.id)));
        }
    }

    let unreadable = operations.iter().filter(|one| one.is_unreadable());
    for error in unreadable.filter_map(|one| one.status.error.as_ref()) {
        note(&format!("warning: {error}"));
    }
}
