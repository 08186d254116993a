//! Observes an election's leader and candidates.

use super::locks::{RETRY_DELAY, age_since, format_owner};
use super::{ConnectArgs, display_bytes, display_inline};
use crate::CliResult;
use synod_api_proto::mvccpb::KeyValue;
use synod_api_proto::synod::v1;
use synod_api_proto::v3electionpb;
use synod_api_proto::v3electionpb::election_client::ElectionClient;
use synod_cli_base::words;
use synod_client::{Client, Error};
use tonic::Code;

/// Prints each leader change, surviving member failures. With `once`, prints the leader and all
/// candidates, and returns.
pub(crate) async fn follow(
    connect: &ConnectArgs,
    client: &Client,
    name: &str,
    once: bool,
) -> CliResult {
    let mut observer = client.observe(name);
    let mut last_leader = None;
    let mut reached = false;
    loop {
        let timeout = connect.time_limit();
        let next = observer.next();
        let observation = match reached {
            true => next.await,
            false => tokio::time::timeout(timeout, next)
                .await
                .unwrap_or_else(|_| Err(Error::Unavailable(super::no_answer(timeout)))),
        };
        match observation {
            Ok(observation) if once => return print_all(connect, &observation),
            Ok(observation) => {
                reached = true;
                if connect.is_json() {
                    println!("{}", json(&observation));
                } else if last_leader.as_ref() != Some(&observation.leader) {
                    print_leader(name, observation.leader.as_ref());
                }
                last_leader = Some(observation.leader);
            }
            Err(Error::Refused(s)) if s.code() == Code::Unimplemented => {
                return follow_on_etcd(connect, name, once).await;
            }
            Err(Error::Unavailable(_)) if reached => tokio::time::sleep(RETRY_DELAY).await,
            Err(e) => return Err(e.to_string()),
        }
    }
}

fn print_leader(name: &str, leader: Option<&v1::ElectionLeader>) {
    match leader {
        Some(l) => println!("{name}/{:x}\t{}", l.session, display_inline(&l.value)),
        None => println!("{name}\t-"),
    }
}

fn print_all(connect: &ConnectArgs, observation: &v1::ElectionObserveResponse) -> CliResult {
    if connect.is_json() {
        println!("{}", json(observation));
        return Ok(());
    }
    match &observation.leader {
        Some(l) => println!(
            "leads    {:<24} {:>10} token {}  {}",
            format_owner(&l.owner),
            age_since(l.since_ms),
            l.token,
            display_inline(&l.value)
        ),
        None => println!("no leader"),
    }
    for c in &observation.candidates {
        let health = if c.failing { "failing" } else { "healthy" };
        let preempts = if c.preempts { "  preempts" } else { "" };
        println!(
            "stands   {:<24} {:>10} priority {}  {health}{preempts}",
            format_owner(&c.owner),
            age_since(c.since_ms),
            c.priority
        );
    }
    Ok(())
}

fn json(observation: &v1::ElectionObserveResponse) -> serde_json::Value {
    let leader = observation.leader.as_ref().map(|l| {
        serde_json::json!({
            "session": format!("{:x}", l.session), "token": l.token, "value": display_bytes(&l.value),
            "owner": l.owner, "since_ms": l.since_ms,
        })
    });
    let candidate = |c: &v1::ElectionCandidate| {
        serde_json::json!({
            "session": format!("{:x}", c.session), "owner": c.owner, "priority": c.priority,
            "failing": c.failing, "preempts": c.preempts, "since_ms": c.since_ms,
        })
    };
    let candidates: Vec<_> = observation.candidates.iter().map(candidate).collect();
    serde_json::json!({ "leader": leader, "candidates": candidates })
}

/// Fallback for servers that support only etcd's election API.
async fn follow_on_etcd(connect: &ConnectArgs, name: &str, once: bool) -> CliResult {
    let mut client = ElectionClient::new(connect.open().await?);
    let request = v3electionpb::LeaderRequest { name: name.to_owned().into() };
    if once {
        match connect.call(client.leader(request)).await {
            Ok(response) => response.kv.iter().for_each(|kv| print_etcd_leader(connect, kv)),
            Err(error) if error.contains("election: no leader") => println!("no leader"),
            Err(error) => return Err(error),
        }
        return Ok(());
    }
    let mut observation = client.observe(request).await.map_err(|e| words(&e))?.into_inner();
    while let Some(response) = observation.message().await.map_err(|e| words(&e))? {
        response.kv.iter().for_each(|kv| print_etcd_leader(connect, kv));
    }
    Ok(())
}

fn print_etcd_leader(connect: &ConnectArgs, kv: &KeyValue) {
    let text = format!("{}\t{}", display_inline(&kv.key), display_inline(&kv.value));
    connect.print_raw(super::kv_json(kv), text);
}
