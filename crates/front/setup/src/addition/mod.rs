//! `synod machine add` and `synod machine replace`: sets up a new machine, or brings a known one up to date.

mod plan;

use crate::apply::wait_for;
use crate::command::Mode;
use crate::error::{Error, Result};
use crate::machines::{RemoveArgs, dry_run};
use crate::plan::Step;
use crate::preflight::{self, FirewallArgs, Preflight};
use crate::removal::{self, Removal};
use crate::report::{Outcome, Plan};
use crate::ssh::Host;
use crate::{context, machine_list, peer_list, system};
use plan::{Candidate, Course};
use std::net::SocketAddr;
use synod_api_proto::etcdserverpb::Member;
use synod_cli_base::access::access;
use synod_cli_base::connect::ConnectArgs;
use synod_cli_base::note;
use synod_join::machine;
use synod_join::messages::{CLIENT_PORT, PEER_PORT, TokenRequest};

/// The lifetime of a token that is used at once.
const TOKEN_TTL_S: u64 = 3_600;
const JOIN: &str = "join --rejoin";

pub struct Addition<'a> {
    pub connect: &'a ConnectArgs,
    pub host: &'a Host,
    pub firewall: FirewallArgs,
    pub mode: Mode,
}

fn endpoint(plan: &Plan) -> String {
    SocketAddr::new(plan.address, CLIENT_PORT).to_string()
}

impl Addition<'_> {
    /// Adds the machine, in place of the `old` one. Both are checked before either changes.
    pub fn run(&self, old: Option<&RemoveArgs>) -> Result {
        let Addition { connect, host, firewall, mode } = *self;
        context::refresh_machines(mode.dry_run)?;

        let mut plan = dry_run(host, JOIN, mode)?;
        let (members, is_known) = match removal::census(connect, &plan.name) {
            Err(_) if old.is_none() && self.is_only_member_elsewhere(&plan)? => {
                return self.move_only_member(&plan);
            }
            census => census?,
        };
        let (course, removal) = self.decide(&plan, old, &members, is_known)?;
        match (plan.member, course.is_member) {
            (true, false) if plan.has(&Step::Enroll) => plan.leave_out_node(),
            (false, true) => plan = dry_run(host, &format!("{JOIN} --free-vote"), mode)?,
            _ => {}
        }
        // A dead machine must not keep another from joining.
        let leaves_first = old.filter(|_| !course.joins_first).map_or("", |old| &old.name);
        let (others, gaps) = preflight::known_machines(&[&plan.name, leaves_first])?;
        plan.warnings.extend(gaps);
        let new = (std::slice::from_ref(host), std::slice::from_mut(&mut plan));
        let preflight = Preflight::check(new, &others, None, firewall, mode)?;
        removal.iter().for_each(|removal| mode.print(&removal.report(mode, true)));
        mode.print(&plan);
        if mode.dry_run {
            return Ok(());
        }
        mode.confirm()?;
        preflight.open_firewalls()?;
        if course.joins_first {
            self.join(connect, &plan).map_err(|e| e.during("add the new machine"))?;
        }
        let remaining = removal.as_ref().map_or(connect, |removal| &removal.connect).clone();
        removal.map(|removal| removal.carry_out(mode)).transpose()?;
        let address = host.address.map(|address| format!("={address}")).unwrap_or_default();
        let add = synod_advice::machine_add(format!("{}{address}", host.destination));
        let unfinished = |e| Error::Cluster(format!("{e}\nRun {add} to continue"));
        let outcome = self.join(&remaining, &plan).map_err(unfinished)?;
        if outcome.members.is_some() {
            context::add_endpoint(endpoint(&plan))?;
            let mut reachable = remaining;
            reachable.endpoints.push(endpoint(&plan));
            let current = context::selected_hosts()?;
            let kept =
                others.iter().filter(|other| current.values().any(|one| *one == other.destination));
            peer_list::send(&reachable, kept.chain([host])).map_err(unfinished)?;
        }
        mode.print(&outcome);
        let instead =
            old.map(|old| format!(", in place of that of {}", old.name)).unwrap_or_default();
        note(&format!(
            "your DNS records need the public address of {}{instead}. If Synod keeps them, check {}",
            outcome.name,
            synod_advice::dns_status()
        ));
        Ok(())
    }

    fn decide(
        &self,
        plan: &Plan,
        old: Option<&RemoveArgs>,
        members: &[Member],
        is_known: bool,
    ) -> Result<(Course, Option<Removal>)> {
        let peer_url = format!("https://{}", SocketAddr::new(plan.address, PEER_PORT));
        // A member gets its name when it starts.
        let is_own = |one: &Member| {
            one.name == plan.name
                || is_known && one.name.is_empty() && one.peer_ur_ls.contains(&peer_url)
        };
        let new = Candidate {
            name: &plan.name,
            has_record: !plan.has(&Step::WriteRecord),
            is_enrolled: !plan.has(&Step::Enroll),
            is_known,
            has_seat: members.iter().any(is_own),
        };
        let facts = old.map(|old| removal::facts(self.connect, &old.name)).transpose()?;
        if let Some(gone) = facts.as_ref().filter(|old| !old.exists() && is_known) {
            return Err(Error::BadArgument(format!(
                "the cluster has no machine {:?}. If an earlier run has removed it, {} does what may be left",
                gone.name,
                synod_advice::machine_add(&self.host.destination)
            )));
        }
        let course =
            plan::plan(new, facts.as_ref(), members.len()).map_err(|e| self.host.error(e))?;
        let removal = facts.zip(old).map(|(mut facts, old)| {
            facts.heir = (course.joins_first && !old.leave_volumes).then(|| plan.name.clone());
            Removal::plan(self.connect, facts, old.leave_volumes)
        });
        Ok((course, removal.transpose()?))
    }

    fn remember(&self, name: &str) -> Result {
        context::change_inventory(|inventory| {
            inventory.hosts.insert(name.to_owned(), self.host.destination.clone());
        })
    }

    /// Tells this computer and the cluster where the machine is, once it has joined.
    fn publish(&self, name: &str, endpoints: &[String]) -> Result {
        self.remember(name)?;

        let hosts = [(name.to_owned(), self.host.destination.clone())];
        machine_list::publish(access(), endpoints, hosts.into());
        context::refresh_machines(false)
    }

    fn join(&self, connect: &ConnectArgs, plan: &Plan) -> Result<Outcome> {
        if plan.has(&Step::Enroll) {
            // The machine goes on if this process is killed, and the next upgrade must include it.
            self.remember(&plan.name)?;
        }
        let hosts = vec![plan.address.to_string()];
        let request =
            TokenRequest { ttl_s: TOKEN_TTL_S, uses: 1, hosts, storage: false, machines: true };
        let create =
            async || Ok(machine::create_token(access(), &connect.endpoints, &request).await);
        let token = system::block_on(wait_for(create))??;
        let args = format!("{JOIN} --yes{} -", self.host.goal_options());
        let outcome: Outcome = self.host.synod(&args, &format!("{}\n", token.token))?;
        self.publish(&outcome.name, &connect.endpoints).map(|()| outcome)
    }

    /// Returns whether the machine is the context's only member, which it knows at another address.
    fn is_only_member_elsewhere(&self, plan: &Plan) -> Result<bool> {
        Ok(plan.member
            && !plan.has(&Step::Enroll)
            && matches!(&self.connect.endpoints[..], [only] if *only != endpoint(plan))
            && context::selected_hosts()?.contains_key(&plan.name))
    }

    /// Moves a machine without whose node the cluster cannot create a token.
    fn move_only_member(&self, plan: &Plan) -> Result {
        self.mode.print(plan);
        if self.mode.dry_run {
            return Ok(());
        }
        self.mode.confirm()?;
        let outcome: Outcome =
            self.host.synod(&format!("{JOIN} --yes{}", self.host.goal_options()), "")?;
        context::add_endpoint(endpoint(plan))?;
        self.publish(&outcome.name, &[endpoint(plan)])?;
        self.mode.print(&outcome);
        Ok(())
    }
}
