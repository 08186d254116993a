//! Removes a machine through the cluster's API, so it works for a dead machine too.

pub mod plan;

use crate::apply::{Attempt, node_is_ready, wait_for};
use crate::command::Mode;
use crate::error::{Error, Result};
use crate::report::{PlannedStep, write_steps};
use crate::{context, dns, recovery, replicas, system};
use plan::{Facts, Member, Step};
use serde::Serialize;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;
use synod_api_proto::etcdserverpb::auth_client::AuthClient;
use synod_api_proto::etcdserverpb::cluster_client::ClusterClient;
use synod_api_proto::etcdserverpb::{self as pb, MemberListRequest, MemberRemoveRequest};
use synod_cli_base::access::{self, access};
use synod_cli_base::connect::ConnectArgs;
use synod_cli_base::{CliResult, line, note};
use synod_cli_operations::moves::evacuate;
use synod_jobs_client::{JobClient, now_ms};
use synod_jobs_records::volumes::operations::Purpose;
use synod_jobs_records::{Drain, JobSnapshot, volume_label};
use synod_join::identity::CHECK_INTERVAL;
use synod_join::machine;
use synod_join::messages::PEER_PORT;

/// The time in which a balancer notices its revocation, and answers the requests that it has.
const BALANCER_STOP_TIME: Duration = CHECK_INTERVAL.saturating_add(Duration::from_secs(5));

/// The removal of one machine.
pub struct Removal {
    /// The connection to the members that remain.
    pub connect: ConnectArgs,
    facts: Facts,
    steps: Vec<Step>,
}

#[derive(Serialize)]
pub struct Report {
    remove: String,
    dry_run: bool,
    steps: Vec<PlannedStep>,
    warnings: Vec<String>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} will be removed:", self.remove)?;
        write_steps(f, &self.steps, &self.warnings)
    }
}

/// Runs requests within the command's timeout.
pub fn ask<T>(connect: &ConnectArgs, requests: impl Future<Output = CliResult<T>>) -> Result<T> {
    // The probes of dead members take a part of the time.
    let timeout = Duration::from_secs(connect.timeout.saturating_mul(3));
    let answer = system::block_on(async { tokio::time::timeout(timeout, requests).await })?;
    answer.unwrap_or_else(|_| Err("the cluster does not answer".into())).map_err(Error::Cluster)
}

/// Lists the members. If that fails for lack of a quorum, the error says how to go on.
fn members_with_quorum(connect: &ConnectArgs) -> Result<Vec<pb::Member>> {
    ask(connect, list_members(connect)).map_err(|e| match ask(connect, recovery::observe(connect)) {
  Ok(seen) if !seen.has_quorum => Error::Cluster(format!(
    "nothing was changed, because the cluster has no quorum. Start its other machines. If all but {} are gone for good, {} continues without them",
    seen.name, synod_advice::machine_recover(&seen.name))),
  _ => e,
 })
}

pub async fn list_members(connect: &ConnectArgs) -> CliResult<Vec<pb::Member>> {
    let mut client = ClusterClient::new(connect.open().await?);
    Ok(connect.call(client.member_list(MemberListRequest { linearizable: true })).await?.members)
}

pub async fn read_jobs(connect: &ConnectArgs) -> CliResult<(JobClient, JobSnapshot)> {
    let jobs = JobClient::new(access::connect(&connect.endpoints).await?);
    let view = jobs.view().await.map_err(|e| e.to_string())?.without_trials();
    Ok((jobs, view))
}

/// Returns the members, and whether a machine or a worker with this name has joined.
pub fn census(connect: &ConnectArgs, name: &str) -> Result<(Vec<pb::Member>, bool)> {
    let members = members_with_quorum(connect)?;
    let host = ask(connect, async {
        machine::host_of(&access::connect(&connect.endpoints).await?, name).await
    })?;
    Ok((members, host.is_some()))
}

/// Returns what the cluster knows about a machine.
pub fn facts(connect: &ConnectArgs, name: &str) -> Result<Facts> {
    if name.is_empty() {
        return Err(Error::BadArgument("the machine's name is empty".into()));
    }
    ask(connect, gather(connect, name, members_with_quorum(connect)?))
}

async fn gather(connect: &ConnectArgs, name: &str, listed: Vec<pb::Member>) -> CliResult<Facts> {
    let (jobs, view) = read_jobs(connect).await?;
    let host = machine::host_of(&jobs.client(), name).await?;
    let address = host.as_ref().and_then(|host| host.parse().ok());
    let peer_url =
        address.map(|address| format!("https://{}", SocketAddr::new(address, PEER_PORT)));
    let mut own = Vec::new();
    let mut others = Vec::new();
    for pb::Member { id, name: its_name, peer_ur_ls, client_ur_ls, is_learner } in listed {
        // A member gets its name when it starts.
        let is_unstarted =
            its_name.is_empty() && peer_url.as_ref().is_some_and(|url| peer_ur_ls.contains(url));
        let endpoint = client_ur_ls.into_iter().next();
        let is_up = match &endpoint {
            Some(endpoint) => node_is_ready(access(), endpoint).await.is_ok(),
            None => false,
        };
        let list = if its_name == name || is_unstarted { &mut own } else { &mut others };
        list.push(Member { id, name: its_name, endpoint, is_voter: !is_learner, is_up });
    }
    if own.len() > 1 {
        return Err(format!(
            "several members have the name {name:?}: see `synod admin member list`"
        ));
    }
    // An unreadable volume may have its only copy on this machine.
    view.check_all_volumes_readable()?;
    let volumes =
        view.volumes.iter().filter(|(_, one)| one.record.node == name && !one.record.removing);
    let sole_copies = match own.last() {
        Some(member) if !member.is_up => replicas::sole_copies(&jobs.client(), name).await?,
        _ => Default::default(),
    };
    Ok(Facts {
        sole_copies: sole_copies.get(name).copied().unwrap_or(0),
        name: name.to_owned(),
        member: own.pop(),
        others,
        host,
        is_connected: view.offers.contains_key(name),
        is_listed: view.offers.contains_key(name) || view.nodes.contains_key(name),
        volumes: volumes.map(|(key, _)| volume_label(key)).collect(),
        heir: None,
    })
}

impl Removal {
    /// Fails if the machine must not be removed.
    pub fn plan(connect: &ConnectArgs, facts: Facts, leave_volumes: bool) -> Result<Removal> {
        if let Some(heir) = &facts.heir {
            plan::check_handover(ask(connect, read_jobs(connect))?.1, &facts, heir, now_ms())?;
        }
        let steps = plan::plan(&facts, leave_volumes)?;
        let remaining = facts.others.iter().filter(|member| member.is_voter && member.is_up);
        let mut connect = connect.clone();
        connect.endpoints = remaining.filter_map(|member| member.endpoint.clone()).collect();
        Ok(Removal { connect, facts, steps })
    }

    pub fn report(&self, mode: Mode, is_replaced: bool) -> Report {
        Report {
            remove: self.facts.name.clone(),
            dry_run: mode.dry_run,
            steps: self.steps.iter().map(|step| PlannedStep::new(step.action(), step)).collect(),
            warnings: plan::warnings(&self.facts, is_replaced),
        }
    }

    pub fn carry_out(self, mode: Mode) -> Result {
        let name = &self.facts.name;
        for step in &self.steps {
            note(&format!("{name}: {step}"));
            system::block_on(self.apply(*step))?.map_err(|e| e.during(step))?;
        }
        context::change_inventory(|inventory| inventory.forget(name))?;
        match mode.is_json {
            true => println!("{}", serde_json::json!({ "name": name, "removed": true })),
            false => line!(
                "{name} is removed. Its services stop by themselves, and its data stays on its disk."
            ),
        }
        Ok(())
    }

    async fn apply(&self, step: Step) -> Result {
        let connect = &self.connect;
        let name = &self.facts.name;
        match step {
            Step::AwaitReplicas => {
                let client = access::connect(&connect.endpoints).await.map_err(Error::Cluster)?;
                replicas::await_copies(&client, Some(name)).await.map_err(Error::Cluster)
            }
            Step::MoveVolumes => self.move_volumes().await.map_err(Error::Cluster),
            Step::Drain => self.drain().await.map_err(Error::Cluster),
            Step::RemoveMember(id) => wait_for(async || Ok(self.remove_member(id).await)).await,
            Step::Revoke => {
                let client = access::connect(&connect.endpoints).await.map_err(Error::Cluster)?;
                // The removal of a leader is followed by an election.
                wait_for(async || Ok(machine::host_of(&client, name).await)).await?;
                // The session is left to expire, because the balancer takes a while to stop.
                let _withdrawal = dns::withdraw(&client, name)
                    .await
                    .inspect_err(|e| note(&format!("warning: {e}")));
                wait_for(async || Ok(dns::forget_address(&client, name).await)).await?;
                // The balancer reaches containers through the worker's tunnel, so it must stop first.
                if self.facts.is_connected
                    && wait_for(async || Ok(self.revoke_balancer().await)).await?
                {
                    tokio::time::sleep(BALANCER_STOP_TIME).await;
                }
                wait_for(async || Ok(revoke(connect, name).await)).await
            }
            Step::Forget => wait_for(async || Ok(forget(connect, name).await)).await,
        }
    }

    async fn move_volumes(&self) -> CliResult {
        let (jobs, _) = read_jobs(&self.connect).await?;
        let heir = self.facts.heir.clone().ok_or("no machine takes them")?;
        evacuate(&self.connect, &jobs, &self.facts.name, Purpose::Replacement { heir }).await
    }

    async fn drain(&self) -> CliResult {
        let ((jobs, view), name) = (read_jobs(&self.connect).await?, &self.facts.name);
        let earlier = view.drains.get(name).cloned().unwrap_or_default();
        // The cluster refuses if the machine has got its first volume since the plan.
        let drain = Drain { leave_volumes: self.facts.abandons_volumes(), ..earlier };
        let context = synod_cli_operations::host::context(&self.connect);
        synod_operations::drain::drain_node(&context, &jobs, name, drain).await
    }

    /// Revokes only the balancer, unless that is done. Returns whether the machine has one.
    async fn revoke_balancer(&self) -> Attempt<bool> {
        let connect = &self.connect;
        let client = access::connect(&connect.endpoints).await?;
        let Some(name) = machine::balancer_of(&client, &self.facts.name).await? else {
            return Ok(false);
        };
        let mut auth = AuthClient::new(connect.open().await?);
        if connect.call(auth.user_list(pb::AuthUserListRequest {})).await?.users.contains(&name) {
            connect.call(auth.user_delete(pb::AuthUserDeleteRequest { name })).await?;
        }
        Ok(true)
    }

    async fn remove_member(&self, id: u64) -> Attempt<()> {
        let connect = &self.connect;
        if list_members(connect).await?.iter().all(|member| member.id != id) {
            return Ok(());
        }
        let mut client = ClusterClient::new(connect.open().await?);
        connect.call(client.member_remove(MemberRemoveRequest { id })).await.map(drop)
    }
}

/// Revokes a machine's worker and balancer, unless that is done.
pub async fn revoke(connect: &ConnectArgs, name: &str) -> Attempt<()> {
    match machine::host_of(&access::connect(&connect.endpoints).await?, name).await? {
        Some(_) => machine::revoke(access(), &connect.endpoints, name).await,
        None => Ok(()),
    }
}

/// Takes a worker off the list. The cluster refuses until its session has ended.
pub async fn forget(connect: &ConnectArgs, name: &str) -> Attempt<()> {
    let (jobs, view) = read_jobs(connect).await?;
    if !view.offers.contains_key(name) && !view.nodes.contains_key(name) {
        return Ok(());
    }
    jobs.forget_node(name).await.map_err(|e| e.to_string())
}
