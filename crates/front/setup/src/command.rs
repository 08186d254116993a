//! The command lines of `synod init` and `synod join`, and the course of a run on this machine.

use crate::apply::Setup;
use crate::error::{Error, Result};
use crate::layout::{BACKUP_SETTINGS_FILE, Machine, NODE_DIR};
use crate::machines::RemoteInit;
use crate::plan::{self, Binary, Facts, Step};
use crate::preflight::{self, FirewallArgs};
use crate::protection::{self, Protection, ProtectionArgs};
use crate::report::{Outcome, Plan};
use crate::restore::{RestoreArgs, Stage, founder};
use crate::ssh::{BinariesArg, Host};
use crate::{inspect, system};
use clap::{Args, ValueEnum};
use serde::Serialize;
use std::collections::VecDeque;
use std::fmt::Display;
use std::net::IpAddr;
use synod_cli_base::input::Confirmation;
use synod_cli_base::{line, note};
use synod_jobs_placement::validate_name;
use synod_join::identity::{ADD_AGAIN, Identity};
use synod_join::machine::Token;
use synod_join::messages::{Returning, VOTERS};

/// The lifetime of the token that `synod init` prints.
const TOKEN_TTL_S: u64 = 3_600;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text
    Text,
    /// JSON, one value per line
    Json,
}

/// The options of a command that shows a plan.
#[derive(Args)]
pub struct Consent {
    /// Make the checks and show the plan, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Carry out the plan without asking
    #[arg(short, long)]
    yes: bool,
}

/// How a command deals with its user.
#[derive(Clone, Copy)]
pub(crate) struct Mode {
    pub dry_run: bool,
    yes: bool,
    pub is_json: bool,
}

/// The options of both commands.
#[derive(Args)]
pub(crate) struct Options {
    /// Name of this machine; must be unique in the cluster [default: the host name]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Name of this machine, unless an earlier run has given it one
    #[arg(long, hide = true, value_name = "NAME")]
    default_name: Option<String>,
    /// Address at which the other machines reach this one; prefer a private network [default: the
    /// address of the route to the cluster, or of the default route]
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    #[command(flatten)]
    consent: Consent,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Text)]
    output: Format,
}

/// Arguments of `synod init`.
#[derive(Args)]
#[command(mut_arg("binaries", |arg| arg.requires("hosts")))]
pub struct InitArgs {
    /// Set up these machines through `ssh` instead of this one, and log in. The first three become
    /// voters. =IP chooses the address at which the others reach a machine
    #[arg(value_name = "USER@HOST[=IP]", conflicts_with_all = ["name", "address"])]
    hosts: Vec<String>,
    /// Name of the context that the login stores [default: the first host]
    #[arg(long, value_name = "NAME", requires = "hosts")]
    context: Option<String>,
    /// Do not log in from this computer
    #[arg(long, requires = "hosts", conflicts_with = "context")]
    no_login: bool,
    #[command(flatten)]
    protection: ProtectionArgs,
    #[command(flatten)]
    restore: RestoreArgs,
    #[command(flatten)]
    firewall: FirewallArgs,
    #[command(flatten)]
    binaries: BinariesArg,
    /// Only test the paths to the machines that standard input names
    #[arg(long, hide = true)]
    probe: bool,
    /// Only schedule the backups that standard input describes
    #[arg(long, hide = true)]
    schedule_backups: bool,
    /// Only put the members that standard input names into the node's settings
    #[arg(long, hide = true)]
    set_peers: bool,
    /// Only put the SSH destinations that standard input names into the cluster's list
    #[arg(long, hide = true)]
    set_destinations: bool,
    /// Only print the settings of backups, including their secrets
    #[arg(long, hide = true)]
    print_backups: bool,
    #[command(flatten)]
    options: Options,
}

/// Arguments of `synod join`.
#[derive(Args)]
pub struct JoinArgs {
    /// Token from `synod init` or `synod admin join-token create --machines`, or - to read it from standard
    /// input. Without a token, --dry-run checks only this machine
    #[arg(env = "SYNOD_JOIN", hide_env_values = true)]
    token: Option<String>,
    /// If this machine has joined before, give it what it lacks: new certificates, its new address, or a
    /// free vote
    #[arg(long)]
    rejoin: bool,
    /// Without a token, plan as if a vote were free
    #[arg(long, hide = true, requires_all = ["rejoin", "dry_run"])]
    free_vote: bool,
    #[command(flatten)]
    options: Options,
}

/// The kind of a run on this machine.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Intent {
    Found,
    /// Founds the cluster from a backup.
    Restore,
    Join,
    /// A join that also brings an enrolled machine up to date.
    Rejoin {
        free_vote: bool,
    },
}

impl InitArgs {
    /// Founds a cluster.
    pub fn run(self) -> std::result::Result<(), Error> {
        if self.schedule_backups {
            return protection::schedule_backups(self.protection.new_backup_key);
        }
        if self.probe {
            return preflight::probe(self.options.goal(Intent::Rejoin { free_vote: false }, None)?);
        }
        if self.set_peers {
            return crate::peer_list::receive();
        }
        if self.set_destinations {
            return crate::machine_list::receive();
        }
        if self.restore.restore_part {
            return founder::run_part();
        }
        if self.restore.restoring {
            let outcome = set_up(&self.options, Intent::Restore, None)?;
            outcome.iter().for_each(|outcome| self.options.print_outcome(outcome));
            return Ok(());
        }
        if self.print_backups {
            println!("{}", serde_json::json!(crate::BackupSettings::read()?));
            return Ok(());
        }
        let mode = self.options.mode();
        let protection = self.protection.check()?;
        if self.hosts.is_empty() && self.firewall.open_firewall {
            let reason = "--open-firewall needs all machines: name them, as USER@HOST";
            return Err(Error::BadArgument(reason.into()));
        }
        if self.hosts.is_empty() {
            return found(&self.options, protection);
        }
        let restore = self.restore.check()?;
        let logs_in = !self.no_login;
        let context = self.context.as_deref();
        RemoteInit { mode, restore, protection, firewall: self.firewall, logs_in, context }
            .run(&self.hosts, &self.binaries)
    }
}

/// Founds a cluster on this machine. Later members get the settings of backups when they join.
fn found(options: &Options, protection: Protection) -> Result {
    protection.announce();
    let Some(outcome) = set_up(options, Intent::Found, None)? else { return Ok(()) };
    let is_alone =
        outcome.members.as_ref().is_some_and(|all| all.voters.len() + all.learners.len() == 1);
    if protection.has_backups() && !is_alone {
        let reason =
            "every member needs the settings of --backup-to: name all machines, as USER@HOST";
        return Err(Error::BadArgument(reason.into()));
    }
    let offers_backups = is_alone && !outcome.has_backups;
    let is_scheduled = protection.set_up(&[&Host::local()], offers_backups, options.mode())?;
    options.print_outcome(&Outcome { has_backups: outcome.has_backups || is_scheduled, ..outcome });
    Ok(())
}

impl JoinArgs {
    /// Adds this machine to a cluster.
    pub fn run(self) -> std::result::Result<(), Error> {
        let text = match self.token {
            Some(dash) if dash == "-" => Some(read_line()?),
            text => text,
        };
        let invalid = || {
            let reason = "invalid or incomplete join token; `synod admin join-token create --machines` prints one";
            Error::BadArgument(reason.into())
        };
        let token = text.map(|text| Token::parse(&text).ok_or_else(invalid)).transpose()?;
        let intent =
            if self.rejoin { Intent::Rejoin { free_vote: self.free_vote } } else { Intent::Join };
        if let Some(outcome) = set_up(&self.options, intent, token)? {
            self.options.print_outcome(&outcome);
        }
        Ok(())
    }
}

pub(crate) fn read_line() -> Result<String> {
    synod_cli_base::input::read_line().map_err(system::io_error("read", "standard input"))
}

pub(crate) fn ask_yes_or_no(question: &str) -> Result<bool> {
    synod_cli_base::input::confirm(question).map_err(system::io_error("read", "standard input"))
}

impl Consent {
    pub(crate) fn mode(&self, is_json: bool) -> Mode {
        Mode { dry_run: self.dry_run, yes: self.yes, is_json }
    }
}

impl Mode {
    /// Returns whether somebody is there to answer optional questions.
    pub fn may_ask(self) -> bool {
        !self.is_json && Confirmation::of(self.yes) == Confirmation::Ask
    }

    pub fn print(self, report: &(impl Serialize + Display)) {
        if self.is_json {
            println!("{}", serde_json::json!(report));
        } else {
            report.to_string().lines().for_each(|text| line!("{text}"));
        }
    }

    /// Gets the user's consent to the plan that was printed.
    pub fn confirm(self) -> Result {
        match Confirmation::of(self.yes) {
            Confirmation::Given => Ok(()),
            Confirmation::Ask => ask_yes_or_no("Continue?")?.then_some(()).ok_or(Error::Declined),
            Confirmation::Unattended => Err(Error::Unconfirmed),
        }
    }
}

impl Options {
    fn mode(&self) -> Mode {
        self.consent.mode(self.output == Format::Json)
    }

    fn print_outcome(&self, outcome: &Outcome) {
        if self.output == Format::Text {
            println!();
        }
        self.mode().print(outcome);
    }

    /// Returns what the machine is to become. An earlier run's choices are the defaults.
    fn goal(&self, intent: Intent, token: Option<&Token>) -> Result<Machine> {
        let mut claim = inspect::claim()?;
        let mut is_founder = matches!(intent, Intent::Found | Intent::Restore);
        if let (Some(claim), Some(identity)) = (&mut claim, inspect::worker_identity()?) {
            let rejoins = matches!(intent, Intent::Rejoin { .. });
            is_founder |= rejoins && claim.is_founder;
            if self.address.is_none() && inspect::check_address(claim.address).is_err() {
                claim.address = inspect::source_address(&identity.endpoints)
                    .or_else(|_| inspect::source_address(&inspect::BEYOND_DEFAULT_ROUTE))?;
            }
        }
        let address = match (self.address.or(claim.as_ref().map(|claim| claim.address)), token) {
            (Some(address), _) => address,
            (None, Some(token)) => inspect::source_address(token.endpoints())?,
            (None, None) => inspect::source_address(&inspect::BEYOND_DEFAULT_ROUTE)?,
        };
        inspect::check_address(address)?;
        let name = self.name.clone().or(claim.map(|claim| claim.name));
        let name = name.or_else(|| self.default_name.clone()).unwrap_or_else(inspect::host_name);
        validate_name("--name", &name).map_err(Error::BadArgument)?;
        Ok(Machine { name, address, is_founder })
    }
}

/// Returns `None` after a dry run.
fn set_up(options: &Options, intent: Intent, token: Option<Token>) -> Result<Option<Outcome>> {
    let _lock = system::take_machine()?;
    let mode = options.mode();
    let returning =
        match matches!(intent, Intent::Rejoin { .. }) && inspect::worker_identity()?.is_some() {
            true => Some(Returning { has_node: inspect::has_entries(NODE_DIR, &[])? }),
            false => None,
        };
    let mut setup =
        Setup { machine: options.goal(intent, token.as_ref())?, token, returning, members: None };
    system::block_on(async {
        let mut facts = inspect::facts(setup.machine.address)?;
        let stage = founder::stage()?;
        if intent != Intent::Restore && stage.is_some_and(|stage| stage < Stage::Loaded) {
            let advice =
                "has begun a restore: repeat `synod init --from-backup`, with this machine first";
            return Err(Error::AlreadySetUp(advice.into()));
        }
        facts.is_restoring = intent == Intent::Restore && stage < Some(Stage::Founded);
        let (is_member, steps) = prepare(&setup, &facts, intent, mode.dry_run).await?;
        let mut plan = Plan::new(&setup.machine, is_member, &steps, mode.dry_run);
        plan.warnings.extend((facts.binary == Binary::Other).then(|| {
            "it keeps another build of Synod than this one, until you run `synod upgrade`".into()
        }));
        mode.print(&plan);
        if mode.dry_run {
            return Ok(None);
        }
        if steps.iter().any(Step::is_change) {
            mode.confirm()?;
        }
        carry_out(&mut setup, steps.into()).await?;
        conclude(setup).await.map(Some)
    })?
}

/// Returns whether the machine will be a member, and the steps that it needs.
async fn prepare(
    setup: &Setup,
    facts: &Facts,
    intent: Intent,
    dry_run: bool,
) -> Result<(bool, Vec<Step>)> {
    let goal = &setup.machine;
    let identity = inspect::worker_identity()?.filter(|_| facts.claim().is_some());
    if identity.as_ref().is_some_and(Identity::is_revoked) {
        return Err(Error::Removed);
    }
    if let Some(token) = &setup.token
        && facts.claim().is_some()
        && !token.is_for(&inspect::cluster_ca()?)
    {
        return Err(Error::AlreadySetUp("has joined another cluster than the token's".into()));
    }
    let preview =
        async |token: &Token| setup.applicant().preview(token).await.map_err(Error::Cluster);
    let no_token = || {
        let reason = "pass the token that `synod init` or `synod admin join-token create --machines` printed";
        Err(Error::BadArgument(reason.into()))
    };
    if let (Some(identity), Intent::Rejoin { free_vote }) = (&identity, intent) {
        let is_member = match &setup.token {
            Some(token) => preview(token).await?,
            // A member creates its own token.
            None if facts.is_member() || dry_run => facts.is_member() || free_vote,
            None => return no_token(),
        };
        let certificates = inspect::certificates(identity).await?;
        return Ok((is_member, plan::rejoin::plan(facts, certificates, goal, is_member)?));
    }
    plan::check(facts, goal)?;
    if identity.is_some_and(|identity| identity.has_expired()) {
        return Err(Error::AlreadySetUp(format!("has an expired certificate: {ADD_AGAIN}")));
    }
    let is_member = match &setup.token {
        _ if facts.is_enrolled => facts.is_member(),
        Some(token) => preview(token).await?,
        None if goal.is_founder || dry_run => true,
        None => return no_token(),
    };
    Ok((is_member, plan::plan(facts, goal, is_member)?))
}

async fn carry_out(setup: &mut Setup, mut steps: VecDeque<Step>) -> Result {
    while let Some(step) = steps.pop_front() {
        note(&format!("{}: {step}", setup.machine.name));
        setup.apply(&step).await.map_err(|e| e.during(&step))?;
        if step == Step::Enroll {
            // Another machine may have taken the last vote since the plan was made.
            let facts = inspect::facts(setup.machine.address)?;
            steps = plan::plan(&facts, &setup.machine, facts.is_member())?.into();
        }
    }
    Ok(())
}

async fn conclude(setup: Setup) -> Result<Outcome> {
    let mut join = None;
    if let Some(members) =
        setup.members.as_ref().filter(|_| setup.machine.is_founder && setup.returning.is_none())
    {
        // The token is used up as soon as the cluster has all its members.
        let missing = VOTERS.saturating_sub(members.voters.len() + members.learners.len());
        join = Some(setup.create_token(missing.max(1) as u32, TOKEN_TTL_S, Vec::new()).await?);
    }
    if setup.members.as_ref().is_some_and(|members| members.voters.len() >= VOTERS) {
        setup.await_copies().await?;
    }
    let Machine { name, address, .. } = setup.machine;
    let has_backups = system::exists(BACKUP_SETTINGS_FILE)?;
    Ok(Outcome { name, address, members: setup.members, join, has_backups })
}
