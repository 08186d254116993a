//! `synod member` and `synod compact`.

use super::{CellFlag, ConnectArgs, endpoint};
use crate::CliResult;
use clap::{Args, Subcommand};
use synod_advice::shell_quote;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::cluster_client::ClusterClient;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use synod_cli_base::note;
use synod_client::Connection;

/// Arguments of `synod member`.
#[derive(Args)]
pub struct MemberArgs {
    #[command(subcommand)]
    command: MemberCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum MemberCommand {
    /// List members
    List,
    /// Add a member; then start it with --initial-cluster-state existing
    Add {
        /// Peer URL of the new member
        #[arg(value_parser = parse_peer_url)]
        peer_url: String,
        /// Add it as a learner, to be promoted once it has caught up (safer)
        #[arg(long)]
        learner: bool,
    },
    /// Promote a learner to a voting member
    Promote {
        /// Member ID or name
        id: String,
    },
    /// Update a member's peer URL
    Update {
        /// Member ID or name
        id: String,
        /// New peer URL
        #[arg(value_parser = parse_peer_url)]
        peer_url: String,
    },
    /// Transfer leadership to a member, for example before stopping the leader
    Lead {
        /// Member ID or name
        id: String,
    },
    /// Remove a member
    Remove {
        /// Member ID or name
        id: String,
    },
}

/// Validates a peer URL. The member's name is set later, when it starts.
fn parse_peer_url(text: &str) -> Result<String, String> {
    let is_url = text.starts_with("http://") || text.starts_with("https://");
    let reason = "expected a peer URL, such as http://10.0.0.4:2380";
    if is_url { Ok(text.to_owned()) } else { Err(reason.into()) }
}

/// Resolves a member ID or name. Accepts IDs that are not in `members`.
fn resolve_member(members: &[pb::Member], name_or_id: &str) -> CliResult<u64> {
    let id = u64::from_str_radix(name_or_id.trim_start_matches("0x"), 16).ok();
    let name_matches: Vec<u64> =
        members.iter().filter(|m| m.name == name_or_id).map(|m| m.id).collect();
    match (id, &name_matches[..]) {
        (Some(id), _) if members.iter().any(|m| m.id == id) => Ok(id),
        (_, [one]) => Ok(*one),
        (Some(id), []) => Ok(id),
        (_, several) => {
            let reason = if several.is_empty() { "no member" } else { "more than one member" };
            let known_members =
                members.iter().map(|m| format!("{:x} {}", m.id, m.name).trim().to_owned());
            let known_members = known_members.collect::<Vec<_>>().join(", ");
            Err(format!("{reason} has the name {name_or_id:?}; the members are {known_members}"))
        }
    }
}

/// Returns the flags for starting a new member.
fn join_flags(members: &[pb::Member], peer_url: &str) -> String {
    let names: Vec<&str> = members.iter().map(|m| &*m.name).collect();
    let free = (1..).map(|n| format!("n{n}")).find(|name| !names.contains(&&**name));
    let name = free.unwrap_or_default();
    let peers = members.iter().filter(|m| !m.name.is_empty());
    let peers = peers.flat_map(|m| m.peer_ur_ls.iter().map(|url| format!("{}={url}", m.name)));
    let initial_cluster: Vec<String> = peers.chain([format!("{name}={peer_url}")]).collect();
    format!(
        "--name {name} --initial-cluster {} --initial-cluster-state existing",
        shell_quote(&initial_cluster.join(","))
    )
}

impl MemberArgs {
    pub(crate) async fn run(self) -> CliResult {
        let c = &self.connect;
        let mut client = ClusterClient::new(c.open().await?);
        match self.command {
            MemberCommand::List => {
                let request = pb::MemberListRequest { linearizable: true };
                print(c, &c.call(client.member_list(request)).await?.members);
            }
            MemberCommand::Add { peer_url, learner } => {
                let peer_ur_ls = vec![peer_url.clone()];
                let is_learner = learner;
                let request = pb::MemberAddRequest { peer_ur_ls, is_learner };
                let added = c.call(client.member_add(request)).await?;
                print(c, added.member.as_slice());
                note(&format!(
                    "start the new member with {}; keep its other settings the same as on the other members",
                    join_flags(&added.members, &peer_url)
                ));
            }
            MemberCommand::Promote { id } => {
                let id = resolve_member(&local_members(c, &mut client).await?, &id)?;
                c.call(client.member_promote(pb::MemberPromoteRequest { id })).await?;
            }
            MemberCommand::Update { id, peer_url } => {
                let id = resolve_member(&local_members(c, &mut client).await?, &id)?;
                let request = pb::MemberUpdateRequest { id, peer_ur_ls: vec![peer_url] };
                c.call(client.member_update(request)).await?;
            }
            MemberCommand::Lead { id } => {
                transfer_leadership(c, &local_members(c, &mut client).await?, &id).await?
            }
            MemberCommand::Remove { id } => {
                let id = resolve_member(&local_members(c, &mut client).await?, &id)?;
                c.call(client.member_remove(pb::MemberRemoveRequest { id })).await?;
            }
        }
        Ok(())
    }
}

/// Transfers leadership to the member `name_or_id`. The request must go to the current leader.
async fn transfer_leadership(
    c: &ConnectArgs,
    members: &[pb::Member],
    name_or_id: &str,
) -> CliResult {
    let target = resolve_member(members, name_or_id)?;
    let mut maintenance = MaintenanceClient::new(c.open().await?);
    let leader = c.call(maintenance.status(pb::StatusRequest {})).await?.leader;
    if leader == target {
        note(&format!("{name_or_id} is already the leader"));
        return Ok(());
    }
    let current_leader = members.iter().find(|member| member.id == leader);
    let current_leader = current_leader.ok_or("the cluster has no leader: see `synod explain`")?;
    let mut reason =
        format!("the leader {} has not advertised a client address", current_leader.name);
    for url in &current_leader.client_ur_ls {
        let mut server = MaintenanceClient::new(endpoint(url)?);
        let request = pb::MoveLeaderRequest { target_id: target };
        match c.call(server.move_leader(request)).await {
            Ok(_) => {
                note(&format!("{name_or_id} is now the leader, replacing {}", current_leader.name));
                return Ok(());
            }
            Err(e) => reason = format!("leader {}: {e}", current_leader.name),
        }
    }
    Err(reason)
}

/// Lists members from the server's local state, so that names resolve without a quorum.
async fn local_members(
    c: &ConnectArgs,
    client: &mut ClusterClient<Connection>,
) -> CliResult<Vec<pb::Member>> {
    Ok(c.call(client.member_list(pb::MemberListRequest::default())).await?.members)
}

/// Returns the client URLs of all members.
pub(crate) async fn member_urls(connect: &ConnectArgs) -> CliResult<Vec<String>> {
    let members = local_members(connect, &mut ClusterClient::new(connect.open().await?)).await?;
    Ok(members.into_iter().flat_map(|member| member.client_ur_ls).collect())
}

fn print(c: &ConnectArgs, members: &[pb::Member]) {
    let row = |m: &pb::Member| {
        let state = match (m.is_learner, !m.client_ur_ls.is_empty()) {
            (true, _) => "learner",
            (false, true) => "voter",
            (false, false) => "not started",
        };
        let peers = m.peer_ur_ls.join(",");
        let clients = m.client_ur_ls.join(",");
        [format!("{:x}", m.id), m.name.clone(), state.to_owned(), peers, clients]
    };
    let json = |m: &pb::Member| {
        serde_json::json!({
            "id": format!("{:x}", m.id), "name": m.name, "peer_urls": m.peer_ur_ls,
            "client_urls": m.client_ur_ls, "learner": m.is_learner,
            "started": !m.client_ur_ls.is_empty(),
        })
    };
    c.print_list(members, json, ["ID", "NAME", "STATE", "PEER URLS", "CLIENT URLS"], row);
}

/// Arguments of `synod compact`.
#[derive(Args)]
pub struct CompactArgs {
    /// Discard superseded versions at and below this revision
    revision: i64,
    #[command(flatten)]
    cell: CellFlag,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl CompactArgs {
    pub(crate) async fn run(self) -> CliResult {
        let channel = self.connect.open().await?;
        let request = pb::CompactionRequest { revision: self.revision, physical: false };
        let request = self.cell.wrap_request(&self.connect, &channel, request).await?;
        self.connect.call(KvClient::new(channel).compact(request)).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, name: &str) -> pb::Member {
        let peer_ur_ls = vec![format!("http://10.0.0.{id}:2380")];
        pb::Member { id, name: name.into(), peer_ur_ls, ..Default::default() }
    }

    #[test]
    fn member_is_found_by_id_or_name() {
        let members = [member(0xa1, "n1"), member(0xb2, "n2"), member(0xc3, "a1"), member(4, "n2")];
        assert_eq!(
            (resolve_member(&members, "a1"), resolve_member(&members, "0xb2")),
            (Ok(0xa1), Ok(0xb2))
        );
        assert_eq!(
            (resolve_member(&members, "n1"), resolve_member(&members, "ff")),
            (Ok(0xa1), Ok(0xff))
        );
        let unknown_error = resolve_member(&members, "n9").expect_err("resolve_member fails");
        assert!(
            unknown_error.contains("no member has the name \"n9\"; the members are a1 n1, b2"),
            "{unknown_error}"
        );
        assert!(
            resolve_member(&members, "n2").is_err_and(|reason| reason.starts_with("more than one"))
        );
    }

    #[test]
    fn startup_flags_are_generated_for_a_new_member() {
        let members = [member(1, "n1"), member(2, "n3"), member(3, "")];
        let urls = "n1=http://10.0.0.1:2380,n3=http://10.0.0.2:2380,n2=http://10.0.0.3:2380";
        assert_eq!(
            join_flags(&members, "http://10.0.0.3:2380"),
            format!("--name n2 --initial-cluster {urls} --initial-cluster-state existing")
        );
    }
}
