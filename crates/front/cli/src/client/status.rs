//! `synod status`: prints the status of each member.

use super::diagnosis::parse;
use super::node_http::get_body;
use super::{ConnectArgs, endpoint, explain, explain_service};
use crate::CliResult;
use clap::Args;
use serde_json::{Value, json};
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::cluster_client::ClusterClient;
use synod_api_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use synod_api_records::upgrade::{UPGRADE_PATH, UpgradeStatus};
use synod_cli_base::line;
use synod_diagnose::{Diagnosis, ReportedCause};

/// Arguments of `synod status`.
#[derive(Args)]
pub struct StatusArgs {
    /// Show this service instead of the cluster, as `synod explain service` does
    #[arg(conflicts_with = "ready")]
    service: Option<String>,
    /// Check a single node instead: exit with 0 if the first reachable endpoint is ready to serve,
    /// otherwise with 1
    #[arg(long)]
    ready: bool,
    #[command(flatten)]
    environment: crate::job::EnvironmentFlag,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Default)]
struct MemberStatus {
    member: pb::Member,
    status: Option<pb::StatusResponse>,
    /// For the leader: when it was elected, and why it started the election.
    election_reason: Option<String>,
    protocol: Option<String>,
    /// The member's view of its peers, from `/synod/cell`.
    peers: Vec<Value>,
}

impl StatusArgs {
    pub(crate) async fn run(self) -> CliResult {
        if self.ready {
            return super::ready::check(&self.connect).await;
        }
        if let Some(name) = &self.service {
            let job = crate::job::full_name(name, &self.environment)?;
            return explain_service::explain(&self.connect, &job, None).await;
        }
        let mut client = ClusterClient::new(self.connect.open().await?);
        // Not linearizable, so that it works without a quorum.
        let list = self.connect.call(client.member_list(pb::MemberListRequest::default())).await?;
        // A plain etcd server has no diagnosis.
        let diagnosis = async {
            if self.connect.is_json() {
                return None;
            }
            parse(&explain::diagnosis_at(&self.connect, None).await.ok()?).ok()
        };
        let members = futures_util::future::join_all(list.members.into_iter().map(fetch_status));
        let (members, diagnosis) = tokio::join!(members, diagnosis);
        let last_index = members.iter().filter_map(|l| Some(l.status.as_ref()?.raft_index)).max();
        let last_index = last_index.unwrap_or(0);
        if self.connect.is_json() {
            members.iter().for_each(|member| println!("{}", member_json(member, last_index)));
        } else {
            summary_lines(diagnosis.as_ref(), &members).iter().for_each(|text| line!("{text}"));
            if let Some(progress) = upgrade_progress(&members).await {
                line!("An upgrade is not finished: {progress}.");
            }
            members.iter().for_each(|member| print(member, last_index));
            print_peers(&members);
        }
        if members.iter().any(|line| line.status.as_ref().is_some_and(|s| s.leader != 0)) {
            Ok(())
        } else {
            Err("the cluster has no leader, so writes are unavailable".into())
        }
    }
}

/// Returns the diagnosis's summary and warnings, or else a count of responding nodes.
fn summary_lines(
    found: Option<&Diagnosis<ReportedCause>>,
    members: &[MemberStatus],
) -> Vec<String> {
    let Some(found) = found else {
        let statuses: Vec<&pb::StatusResponse> =
            members.iter().filter_map(|l| l.status.as_ref()).collect();
        let is_leader = |line: &&MemberStatus| statuses.iter().any(|s| s.leader == line.member.id);
        let leader = members.iter().find(is_leader);
        let leader = leader.map_or("no node leads".into(), |l| format!("{} leads", l.member.name));
        return vec![format!("{} of {} nodes answer, {leader}.", statuses.len(), members.len())];
    };
    let warnings = found.warnings.iter().map(|warning| format!("Warning: {}.", warning.summary));
    [found.summary.clone()].into_iter().chain(warnings).collect()
}

/// Asks the members in turn, because only those that are upgraded report it.
async fn upgrade_progress(members: &[MemberStatus]) -> Option<String> {
    let answering = members.iter().filter(|member| member.status.is_some());
    for url in answering.flat_map(|member| &member.member.client_ur_ls) {
        if let Some(body) = get_body(url, UPGRADE_PATH).await
            && let Ok(status) = serde_json::from_str::<UpgradeStatus>(&body)
        {
            return status.progress();
        }
    }
    None
}

async fn fetch_status(member: pb::Member) -> MemberStatus {
    let mut line = MemberStatus { member, ..MemberStatus::default() };
    for url in &line.member.client_ur_ls {
        let Ok(channel) = endpoint(url) else { continue };
        let mut client = MaintenanceClient::new(channel);
        let request = client.status(pb::StatusRequest {});
        if let Ok(Ok(status)) = tokio::time::timeout(Duration::from_secs(2), request).await {
            let status = status.into_inner();
            // An address such as localhost may reach a different member.
            if status.header.as_ref().is_some_and(|h| ![0, line.member.id].contains(&h.member_id)) {
                continue;
            }
            if status.leader == line.member.id {
                line.election_reason = leadership_reason(url, status.raft_term).await;
            }
            line.status = Some(status);
            if let Some(cell) = fetch_cell_info(url).await {
                line.protocol = cell["protocol"].as_str().map(str::to_owned);
                line.peers = cell["peers"].as_array().cloned().unwrap_or_default();
            }
            break;
        }
    }
    line
}

/// Fetches the reason for the last election. Returns `None` for plain etcd members.
async fn leadership_reason(url: &str, term: u64) -> Option<String> {
    find_election_reason(&get_body(url, "/synod/leadership").await?, term)
}

/// Finds when and why the leader won `term`. The events are ordered newest first.
fn find_election_reason(events: &str, term: u64) -> Option<String> {
    let election = events.lines().find(|l| l.contains(&format!(": leads term {term} ")))?;
    let (ago, election) = election.split_once(": ")?;
    let find_request = |kind: &str| {
        let request_prefix = format!("asks for a {kind} of term {term}: ");
        events.lines().find_map(|l| Some(l.split_once(&request_prefix)?.1.to_owned()))
    };
    let reason = find_request("pre-vote").or_else(|| find_request("vote"));
    let reason = reason.map_or(String::new(), |reason| format!(": {reason}"));
    Some(format!("{election} since {}{reason}", ago.trim_end_matches(" ago")))
}

/// Fetches the member's protocol and view of its peers. Returns `None` for plain etcd.
async fn fetch_cell_info(url: &str) -> Option<Value> {
    serde_json::from_str(&get_body(url, "/synod/cell").await?).ok()
}

fn role(status: &pb::StatusResponse, id: u64) -> &'static str {
    if status.leader == id {
        "leader"
    } else if status.is_learner {
        "learner"
    } else {
        "follower"
    }
}

fn member_json(member_status: &MemberStatus, last_index: u64) -> Value {
    let m = &member_status.member;
    let status = member_status.status.as_ref().map(|s| {
        json!({
            "role": role(s, m.id), "term": s.raft_term, "index": s.raft_index,
            "applied": s.raft_applied_index, "lag": last_index.saturating_sub(s.raft_applied_index),
            "revision": s.header.as_ref().map_or(0, |h| h.revision),
            "bytes": s.db_size_in_use, "bytes_on_disk": s.db_size, "errors": s.errors,
        })
    });
    json!({
        "id": format!("{:x}", m.id), "name": m.name, "client_urls": m.client_ur_ls,
        "protocol": member_status.protocol, "reachable": status.is_some(), "status": status, "last_change_of_leader": member_status.election_reason,
        "peers": member_status.peers,
    })
}

fn print(member_status: &MemberStatus, last_index: u64) {
    let m = &member_status.member;
    let Some(s) = &member_status.status else {
        line!("{:<16x}  {:<8}  does not answer  ({})", m.id, m.name, m.client_ur_ls.join(","));
        return;
    };
    line!(
        "{:<16x}  {:<8}  {:<8}  {} term {}  index {}  lag {}  revision {}  {} KiB{}",
        m.id,
        m.name,
        role(s, m.id),
        member_status.protocol.as_deref().unwrap_or(""),
        s.raft_term,
        s.raft_applied_index,
        last_index.saturating_sub(s.raft_applied_index),
        s.header.as_ref().map_or(0, |h| h.revision),
        s.db_size_in_use / 1024,
        if s.errors.is_empty() { String::new() } else { format!("  {}", s.errors.join("; ")) },
    );
}

fn print_peers(members: &[MemberStatus]) {
    for line in members {
        if let Some(reason) = &line.election_reason {
            line!("{:<8}  {reason}", line.member.name);
        }
        for peer in line.peers.iter().filter(|p| p["suspected"] == true) {
            let name = peer["name"].as_str().filter(|n| !n.is_empty());
            line!(
                "{:<8}  suspects {}: silent for {} ms, usually {} ms (phi {})",
                line.member.name,
                name.or(peer["id"].as_str()).unwrap_or("?"),
                peer["silence_ms"],
                peer["usual_ms"],
                peer["phi"],
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_line_summarizes_cluster_health() {
        let line = |id: u64, leader: Option<u64>| MemberStatus {
            member: pb::Member { id, name: format!("n{id}"), ..Default::default() },
            status: leader.map(|leader| pb::StatusResponse { leader, ..Default::default() }),
            ..MemberStatus::default()
        };
        let lines = [line(1, Some(2)), line(2, Some(2)), line(3, None)];
        assert_eq!(summary_lines(None, &lines), ["2 of 3 nodes answer, n2 leads."]);
        assert_eq!(
            summary_lines(None, &[line(1, Some(0))]),
            ["1 of 1 nodes answer, no node leads."]
        );
        let found = json!({
            "summary": "The keyspace has reached its quota (3 of 3 nodes answer, n1 leads).",
            "incidents": [],
            "warnings": [{"what": "n2 ended 3 min ago, killed", "remedy": "look"}],
        });
        let found = parse(&found).unwrap();
        let text = summary_lines(Some(&found), &lines);
        assert!(text[0].contains("quota") && text[1] == "Warning: n2 ended 3 min ago, killed.");
    }

    #[test]
    fn election_reason_matches_the_given_term() {
        let events = "1.0 s ago: lost leader 7: no message for 261 ms\n\
                      3.2 s ago: leads term 6 from index 93\n\
                      3.2 s ago: asks for a vote of term 6: it won the pre-vote\n\
                      3.3 s ago: asks for a pre-vote of term 6: the connection to the leader dropped\n\
                      9.0 s ago: leads term 5 from index 80\n\
                      9.1 s ago: asks for a vote of term 5: the leader is transferring leadership\n";
        let six = "leads term 6 from index 93 since 3.2 s: the connection to the leader dropped";
        assert_eq!(find_election_reason(events, 6).as_deref(), Some(six));
        let five = "leads term 5 from index 80 since 9.0 s: the leader is transferring leadership";
        assert_eq!(find_election_reason(events, 5).as_deref(), Some(five));
        assert_eq!(find_election_reason(events, 4), None);
    }
}
