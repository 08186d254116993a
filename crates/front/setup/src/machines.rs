//! Sets up machines over SSH with `synod init USER@HOST...`, and defines `synod machine`.

use crate::addition::Addition;
use crate::command::{Consent, Mode};
use crate::error::{Error, Result};
use crate::preflight::{FirewallArgs, Preflight};
use crate::protection::Protection;
use crate::reboot::RebootArgs;
use crate::recovery::RecoverArgs;
use crate::removal::{self, Removal};
use crate::report::{Advice, Outcome, Plan, describe_members};
use crate::restore::{Part, RecoveryFile, Restore, Stage};
use crate::ssh::{self, Host, parse_destination};
use crate::{context, machine_list};
use clap::{Args, Subcommand};
use std::collections::BTreeMap;
use synod_cli_base::connect::ConnectArgs;
use synod_cli_base::{line, note};
use synod_join::messages::{NewToken, VOTERS};

/// The subcommands of `synod machine` that change machines.
#[derive(Subcommand)]
pub enum MachineCommand {
    /// Set up an empty machine through `ssh`, or bring back one that has expired certificates or a new
    /// address. It gets a vote if the cluster has fewer than three
    Add {
        /// The machine, optionally with the address at which the others reach it
        #[arg(value_name = "USER@HOST[=IP]")]
        host: String,
        #[command(flatten)]
        firewall: FirewallArgs,
        #[command(flatten)]
        binaries: ssh::BinariesArg,
        #[command(flatten)]
        consent: Consent,
    },
    /// Move a machine's tasks away, and take away its vote and its credentials
    Remove(RemoveArgs),
    /// Remove a machine, dead or alive, and add another. A live one hands over its volumes first
    Replace {
        #[command(flatten)]
        old: RemoveArgs,
        /// The new machine, optionally with the address at which the others reach it
        #[arg(value_name = "USER@HOST[=IP]")]
        host: String,
        #[command(flatten)]
        firewall: FirewallArgs,
        #[command(flatten)]
        binaries: ssh::BinariesArg,
    },
    /// Continue from the last voter, after the others are lost for good. This can lose data
    Recover(RecoverArgs),
    /// Reboot machines through `ssh`, each once the cluster has recovered from the last
    Reboot(RebootArgs),
}

#[derive(Args)]
pub struct RemoveArgs {
    /// The machine's name (see `synod machine list`)
    pub name: String,
    /// Remove it although it holds volumes, or the only copy of objects. They are gone until you restore them
    #[arg(long)]
    pub leave_volumes: bool,
    #[command(flatten)]
    consent: Consent,
}

pub fn dry_run(host: &Host, command: &str, mode: Mode) -> Result<Plan> {
    let args = format!("{command} --dry-run{}", host.goal_options());
    Ok(Plan { dry_run: mode.dry_run, ..host.synod(&args, "")? })
}

fn join(host: &Host, token: &NewToken) -> Result<Outcome> {
    let args = format!("join --yes{} -", host.goal_options());
    host.synod(&args, &format!("{}\n", token.token))
}

/// Checks all machines before any is changed.
fn plan_all(hosts: &[Host], init: &str, mode: Mode) -> Result<Vec<Plan>> {
    let mut plans: Vec<Plan> = Vec::new();
    for host in hosts {
        let mut plan = dry_run(host, if plans.is_empty() { init } else { "join" }, mode)?;
        if plans.iter().any(|other| other.name == plan.name || other.address == plan.address) {
            return Err(host.error(format!(
                "an earlier machine also has the name {} or the address {}. Change its host name, or \
                 choose the addresses with USER@HOST=IP",
                plan.name, plan.address
            )));
        }
        if plans.len() >= VOTERS {
            plan.leave_out_node();
        }
        plans.push(plan);
    }
    Ok(plans)
}

/// `synod init USER@HOST...`
pub struct RemoteInit<'a> {
    pub mode: Mode,
    pub protection: Protection,
    pub restore: Option<Restore>,
    pub firewall: FirewallArgs,
    pub logs_in: bool,
    /// The name of the context, if the user has chosen one.
    pub context: Option<&'a str>,
}

impl RemoteInit<'_> {
    pub fn run(self, destinations: &[String], binaries: &ssh::BinariesArg) -> Result {
        let parsed = destinations.iter().map(|one| parse_destination(one));
        let parsed = parsed.collect::<Result<Vec<_>>>()?;
        if parsed.windows(2).any(|pair| pair[0].1.is_some() != pair[1].1.is_some()) {
            return Err(Error::BadArgument(
                "give an address for every machine, or for none".into(),
            ));
        }
        self.context.map(context::check_name).transpose()?;
        ssh::with_copies(destinations, binaries, |hosts| self.set_up(hosts))
    }

    fn set_up(mut self, hosts: &[Host]) -> Result {
        let mode = self.mode;
        let init = if self.restore.is_some() { "init --restoring" } else { "init" };
        let mut plans = plan_all(hosts, init, mode)?;
        let progress = self.restore.as_mut().map(|one| one.plan(&hosts[0], &plans)).transpose()?;
        let is_restoring = progress.as_ref().is_some_and(|one| one.stage < Stage::Finished);
        let is_rehearsal = self.restore.as_ref().is_some_and(|one| one.is_rehearsal);
        if let Some(restore) = self.restore.as_ref().filter(|_| is_restoring && !is_rehearsal) {
            self.protection.continue_backups(&restore.file.backups)?;
        }
        let restore = |part| self.restore.as_ref().map(|one| one.run(part, &hosts[0])).transpose();
        let s3_port =
            self.restore.as_ref().map_or(crate::layout::S3_PORT, |one| one.file.s3_port());
        let preflight =
            Preflight::check((hosts, &mut plans), &[], Some(s3_port), self.firewall, mode)?;
        plans.iter().for_each(|plan| mode.print(plan));
        progress.iter().for_each(|progress| mode.print(progress));
        self.protection.announce();
        let Some((first, others)) = hosts.split_first().filter(|_| !mode.dry_run) else {
            return Ok(());
        };
        mode.confirm()?;
        preflight.open_firewalls()?;
        restore(Part::Begin)?;
        // Each machine gets a token of its own, so nobody needs the one that `init` prints.
        let founded = first.synod(&format!("{init} --yes{}", first.goal_options()), "")?;
        let mut outcomes = vec![Outcome { join: None, ..founded }];
        for host in others {
            let create = format!("join-token create --machines{}", host.address_option("--hosts"));
            outcomes.push(join(host, &first.synod(&create, "")?)?);
        }
        let machines = || hosts.iter().zip(&outcomes);
        let known =
            machines().map(|(host, outcome)| (outcome.name.clone(), host.destination.clone()));
        let known = BTreeMap::from_iter(known);
        machine_list::send(first, &known);

        if is_rehearsal {
            return self.finish_rehearsal(first, known);
        }
        let login = self
            .logs_in
            .then(|| context::log_in_after_init(first, self.context, known, is_restoring));
        let login = login.transpose().map_err(|e| e.during("log in"))?;
        restore(Part::Load).map_err(|e| {
            Error::Cluster(format!("{e}\nThe cluster runs, but lacks volumes and makes no backups. Run this command again to continue"))
        })?;
        // A service that stays unhealthy must not leave the others without backups.
        let healthy = restore(Part::Check);
        let members = machines().filter(|(_, outcome)| outcome.members.is_some());
        let members: Vec<&Host> = members.map(|(host, _)| host).collect();
        let mut known_members = outcomes.iter().filter_map(|outcome| outcome.members.as_ref());
        if self.protection.replaces_key
            && known_members.any(|all| all.voters.len() + all.learners.len() > members.len())
        {
            let reason = "a voter would keep the old key: --new-backup-key needs all of them";
            return Err(Error::BadArgument(reason.into()));
        }
        let had_backups = outcomes.iter().all(|one| one.has_backups || one.members.is_none());
        let has_backups = self.protection.set_up(&members, !had_backups, mode)? || had_backups;
        healthy?;
        restore(Part::Finish)?.iter().for_each(|progress| mode.print(progress));
        let file = (has_backups && self.logs_in && self.restore.is_none())
            .then(|| RecoveryFile::fetch(first));
        let kept =
            file.transpose()?.flatten().map(|file| file.keep(&outcomes[0].name)).transpose()?;
        if mode.is_json {
            kept.iter().for_each(|path| note(&format!("the recovery file is {}", path.display())));
            for outcome in outcomes {
                mode.print(&Outcome {
                    has_backups: has_backups && outcome.members.is_some(),
                    ..outcome
                });
            }
            return Ok(());
        }
        let names: Vec<&str> = outcomes.iter().map(|outcome| &*outcome.name).collect();
        println!();
        line!("Containers run, and ports 80 and 443 are served, on {}.", names.join(", "));
        if let Some(members) = outcomes.iter().rev().find_map(|outcome| outcome.members.as_ref()) {
            line!("{}", describe_members(members));
        }
        if self.restore.is_some() {
            line!(
                "The services are healthy. Point your DNS records at these machines, and keep the recovery file."
            );
            line!("If Synod keeps your DNS records, `synod dns take-over --all` moves them here.");
            return Ok(());
        }
        let context = login.as_ref().filter(|(_, is_reachable)| *is_reachable);
        let context = context.map(|(name, _)| name.as_str());
        let machine = names[0];
        let ssh = first.root_prefix();
        println!("\n{}", Advice { machine, ssh, context, has_backups, recovery_file: kept });
        Ok(())
    }

    /// Loads the volumes of a rehearsal, which gets neither backups nor the user's current context.
    fn finish_rehearsal(&self, first: &Host, hosts: BTreeMap<String, String>) -> Result {
        if self.logs_in {
            context::log_in_to_rehearsal(first, hosts).map_err(|e| e.during("log in"))?;
        }
        if let Some(restore) = &self.restore {
            restore.run(Part::Load, first)?;
            restore.run(Part::Check, first)?;
            self.mode.print(&restore.run(Part::Finish, first)?);
        }
        if !self.mode.is_json {
            line!("The rehearsal's services are healthy. Delete its machines when you are done.");
        }
        Ok(())
    }
}

impl MachineCommand {
    /// Adds, removes, replaces, recovers or reboots machines.
    pub fn run(self, connect: &ConnectArgs) -> std::result::Result<(), Error> {
        match self {
            MachineCommand::Add { host, firewall, binaries, consent } => {
                let mode = consent.mode(connect.is_json());
                ssh::with_copies(&[host], &binaries, |hosts| {
                    Addition { connect, host: &hosts[0], firewall, mode }.run(None)
                })
            }
            MachineCommand::Recover(args) => args.run(connect),
            MachineCommand::Reboot(args) => args.run(connect),
            MachineCommand::Remove(old) => {
                let mode = old.consent.mode(connect.is_json());
                let removal =
                    Removal::plan(connect, removal::facts(connect, &old.name)?, old.leave_volumes)?;
                mode.print(&removal.report(mode, false));
                if mode.dry_run {
                    return Ok(());
                }
                mode.confirm()?;
                removal.carry_out(mode)
            }
            MachineCommand::Replace { old, host, firewall, binaries } => {
                let mode = old.consent.mode(connect.is_json());
                // The lack of a quorum need not wait for the copy.
                removal::census(connect, &old.name)?;
                ssh::with_copies(&[host], &binaries, |hosts| {
                    Addition { connect, host: &hosts[0], firewall, mode }.run(Some(&old))
                })
            }
        }
    }
}
