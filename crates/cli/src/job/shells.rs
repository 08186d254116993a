//! `synod job shells`: lists and ends the commands that `job exec` runs in tasks.

use super::exec::{fetch_ticket, open};
use crate::CliResult;
use crate::client::{ConnectArgs, table};
use http_body_util::{BodyExt, Limited};
use serde_json::json;
use std::time::Duration;
use synod_jobs::exec::{Shell, ShellsRequest};
use synod_jobs::{JobSnapshot, NodeState, now_ms};
use tokio::task::JoinSet;

const RESPONSE_BYTES_MAX: usize = 16 << 20;

async fn ask(address: String, request: String, ticket: String) -> CliResult<Vec<Shell>> {
    let body = open(&address, &request, &ticket, tokio::sync::mpsc::channel(1).1).await?;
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
    let (ticket, mut calls) = (fetch_ticket(connect, &request).await?, JoinSet::new());
    for (node, offer) in &view.offers {
        let call = ask(offer.record.address.clone(), request.clone(), ticket.clone());
        let (node, call) =
            (node.clone(), tokio::time::timeout(Duration::from_secs(connect.timeout), call));
        calls.spawn(async move {
            (node, call.await.unwrap_or_else(|elapsed| Err(elapsed.to_string())))
        });
    }
    let (mut shells, mut failures) = (Vec::new(), Vec::new());
    for (node, found) in calls.join_all().await {
        match found {
            Ok(found) => shells.extend(found),
            Err(reason) => {
                failures.push(format!("cannot ask {node}, which may be down or too old: {reason}"))
            }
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
    if connect.is_json() {
        return shells.iter().for_each(|shell| println!("{}", json!(shell)));
    }
    let row = |shell: &Shell| {
        let Shell { id, job, task, user, address, command, since_ms } = shell.clone();
        let age = humantime::format_duration(Duration::from_secs(
            now_ms().saturating_sub(since_ms) / 1_000,
        ));
        [
            id,
            format!("{job}/{task}"),
            user.unwrap_or_default(),
            address,
            age.to_string(),
            format!("{:?}", command.join(" ")),
        ]
    };
    table::print(
        ["ID", "TASK", "USER", "FROM", "AGE", "COMMAND"],
        &shells.iter().map(row).collect::<Vec<_>>(),
    );
}
