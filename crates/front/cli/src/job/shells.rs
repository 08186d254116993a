//! `synod job shells`: lists and ends the commands that `job exec` runs in tasks.

use crate::CliResult;
use crate::client::ConnectArgs;
use http_body_util::{BodyExt, Limited};
use serde_json::json;
use synod_formats::format_age;
use synod_jobs_client::exec::{Shell, ShellsRequest};
use synod_jobs_client::now_ms;
use synod_jobs_records::{JobSnapshot, NodeState};
use synod_operations::exec::{fetch_ticket, open};

const RESPONSE_BYTES_MAX: usize = 16 << 20;

async fn ask(address: &str, request: &str, ticket: &str) -> CliResult<Vec<Shell>> {
    let body = open(
        synod_cli_base::access::access(),
        address,
        request,
        ticket,
        tokio::sync::mpsc::channel(1).1,
    )
    .await?;
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(|e| e.to_string())?;
    serde_json::from_slice(&body.to_bytes()).map_err(|e| e.to_string())
}

/// Asks every machine that runs jobs. Fails if one that might have the answer does not respond.
pub(super) async fn run(
    connect: &ConnectArgs,
    view: &JobSnapshot,
    end: Option<String>,
) -> CliResult {
    let request = json!(end.clone().map_or(ShellsRequest::List {}, |id| ShellsRequest::End { id }))
        .to_string();
    let ticket = fetch_ticket(&crate::host::context(connect), &request).await?;
    let calls = view.offers.values().map(|offer| {
        tokio::time::timeout(connect.time_limit(), ask(&offer.record.address, &request, &ticket))
    });
    let mut shells = Vec::new();
    let mut failures = Vec::new();
    for (node, found) in view.offers.keys().zip(futures_util::future::join_all(calls).await) {
        match found.unwrap_or_else(|elapsed| Err(elapsed.to_string())) {
            Ok(found) => shells.extend(found),
            Err(reason) => failures.push(format!("cannot ask {node}, which may be down: {reason}")),
        }
    }
    let lost =
        view.node_statuses(now_ms()).into_iter().filter(|status| status.state == NodeState::Lost);
    failures.extend(lost.map(|status| {
        format!("cannot ask {}, which is lost: if it still runs, so may its shells", status.node)
    }));
    shells.sort_by_key(|shell| shell.since_ms);
    print(connect, &shells);
    match end {
        Some(_) if !shells.is_empty() => Ok(()),
        Some(id) if failures.is_empty() => {
            Err(format!("shell {id:?} not found; see `synod job shells`"))
        }
        _ if failures.is_empty() => Ok(()),
        _ => Err(failures.join("\n")),
    }
}

fn print(connect: &ConnectArgs, shells: &[Shell]) {
    let row = |shell: &Shell| {
        let Shell { id, job, task, user, address, command, since_ms } = shell.clone();
        let age = format_age(now_ms().saturating_sub(since_ms));
        let command = format!("{:?}", command.join(" "));
        [id, format!("{job}/{task}"), user.unwrap_or_default(), address, age, command]
    };
    let headings = ["ID", "TASK", "USER", "FROM", "AGE", "COMMAND"];
    connect.print_list(shells, |shell| json!(shell), headings, row);
}
