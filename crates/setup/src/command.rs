//! The command lines of `synod init` and `synod join`, and the course of a run on this machine.

use crate::apply::Setup;
use crate::error::{Error, Result};
use crate::layout::Machine;
use crate::plan::{self, Step};
use crate::report::{Outcome, Plan};
use crate::{inspect, ssh, system};
use clap::{Args, ValueEnum};
use serde::Serialize;
use std::collections::VecDeque;
use std::fmt::Display;
use std::io::IsTerminal;
use std::net::IpAddr;
use synod_jobs_placement::validate_name;
use synod_join::machine::Token;
use synod_join::messages::VOTERS;
use synod_supervisor::{line, note};

/// The lifetime of the token that `synod init` prints.
const TOKEN_TTL_S: u64 = 3_600;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    /// Human-readable text
    Text,
    /// JSON, one value per line
    Json,
}

/// The options of both commands.
#[derive(Args)]
pub(crate) struct Options {
    /// Name of this machine; must be unique in the cluster [default: the host name]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Address at which the other machines reach this one; prefer a private network [default: the
    /// address of the route to the cluster, or of the default route]
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// Check the machine and show the plan, but change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Carry out the plan without asking
    #[arg(short, long)]
    yes: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Text)]
    output: Format,
}

/// Arguments of `synod init`.
#[derive(Args)]
pub struct InitArgs {
    /// Set up these machines through `ssh` instead of this one. The first three become voters
    #[arg(value_name = "USER@HOST", conflicts_with_all = ["name", "address"])]
    hosts: Vec<String>,
    #[command(flatten)]
    options: Options,
}

/// Arguments of `synod join`.
#[derive(Args)]
pub struct JoinArgs {
    /// Token from `synod init` or `synod join-token create --machines`, or - to read it from standard
    /// input. Without a token, --dry-run checks only this machine
    #[arg(env = "SYNOD_JOIN", hide_env_values = true)]
    token: Option<String>,
    #[command(flatten)]
    options: Options,
}

impl InitArgs {
    /// Founds a cluster.
    pub fn run(self) -> std::result::Result<(), Error> {
        if self.hosts.is_empty() {
            set_up(&self.options, true, None)
        } else {
            ssh::run(&self.hosts, &self.options)
        }
    }
}

impl JoinArgs {
    /// Adds this machine to a cluster.
    pub fn run(self) -> std::result::Result<(), Error> {
        let text = match self.token {
            Some(dash) if dash == "-" => Some(read_line()?),
            text => text,
        };
        let invalid = || {
            let reason =
                "invalid or incomplete join token; `synod join-token create --machines` prints one";
            Error::BadArgument(reason.into())
        };
        let token = text.map(|text| Token::parse(&text).ok_or_else(invalid)).transpose()?;
        set_up(&self.options, false, token)
    }
}

fn read_line() -> Result<String> {
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).map_err(system::io_error("read", "standard input"))?;
    Ok(line)
}

impl Options {
    pub fn is_json(&self) -> bool {
        self.output == Format::Json
    }

    pub fn print(&self, report: &(impl Serialize + Display)) {
        if self.is_json() {
            println!("{}", serde_json::json!(report));
        } else {
            report.to_string().lines().for_each(|text| line!("{text}"));
        }
    }

    /// Gets the user's consent to the plan that was printed.
    pub fn confirm(&self) -> Result {
        if self.yes {
            return Ok(());
        }
        if !std::io::stdin().is_terminal() {
            return Err(Error::Unconfirmed);
        }
        eprint!("Continue? [y/N] ");
        let answer = read_line()?.trim().to_ascii_lowercase();
        if answer == "y" || answer == "yes" { Ok(()) } else { Err(Error::Declined) }
    }

    /// Returns what the machine is to become. An earlier run's choices are the defaults.
    fn goal(&self, is_founder: bool, token: Option<&Token>) -> Result<Machine> {
        let claim = inspect::claim()?;
        let address = match (self.address.or(claim.as_ref().map(|claim| claim.address)), token) {
            (Some(address), _) => address,
            (None, Some(token)) => inspect::source_address(token.endpoints())?,
            (None, None) => inspect::source_address(&inspect::BEYOND_DEFAULT_ROUTE)?,
        };
        inspect::check_address(address)?;
        let name =
            self.name.clone().or(claim.map(|claim| claim.name)).unwrap_or_else(inspect::host_name);
        validate_name("--name", &name).map_err(Error::BadArgument)?;
        Ok(Machine { name, address, is_founder })
    }
}

fn set_up(options: &Options, is_founder: bool, token: Option<Token>) -> Result {
    inspect::check_access()?;
    let _lock = (!options.dry_run).then(system::lock).transpose()?;
    // The services run as other users, and must be able to enter the directories.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let mut setup =
        Setup { machine: options.goal(is_founder, token.as_ref())?, token, members: None };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(system::io_error("start", "a runtime"))?.block_on(async {
        let (is_member, steps) = prepare(&setup, options.dry_run).await?;
        options.print(&Plan::new(&setup.machine, is_member, &steps, options.dry_run));
        if options.dry_run {
            return Ok(());
        }
        if steps.iter().any(Step::is_change) {
            options.confirm()?;
        }
        carry_out(&mut setup, steps.into()).await?;
        let outcome = conclude(setup).await?;
        if !options.is_json() {
            println!();
        }
        options.print(&outcome);
        Ok(())
    })
}

/// Returns whether the machine will be a member, and the steps that it needs.
async fn prepare(setup: &Setup, dry_run: bool) -> Result<(bool, Vec<Step>)> {
    let (goal, facts) = (&setup.machine, inspect::facts(setup.machine.address)?);
    plan::check(&facts, goal)?;
    let is_member = match &setup.token {
        Some(token) if facts.claim().is_some() && !token.is_for(&inspect::cluster_ca()?) => {
            return Err(Error::AlreadySetUp("has joined another cluster than the token's".into()));
        }
        _ if facts.is_enrolled => facts.is_member(),
        Some(token) => setup.applicant().preview(token).await.map_err(Error::Cluster)?,
        None if goal.is_founder || dry_run => true,
        None => {
            let reason =
                "pass the token that `synod init` or `synod join-token create --machines` printed";
            return Err(Error::BadArgument(reason.into()));
        }
    };
    Ok((is_member, plan::plan(&facts, goal, is_member)?))
}

async fn carry_out(setup: &mut Setup, mut steps: VecDeque<Step>) -> Result {
    while let Some(step) = steps.pop_front() {
        note(&format!("{}: {step}", setup.machine.name));
        let incomplete =
            |cause| Error::Incomplete { step: step.to_string(), cause: Box::new(cause) };
        setup.apply(&step).await.map_err(incomplete)?;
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
    if let Some(members) = setup.members.as_ref().filter(|_| setup.machine.is_founder) {
        // The token is used up as soon as the cluster has all its members.
        let missing = VOTERS.saturating_sub(members.voters.len() + members.learners.len());
        join = Some(setup.create_token(missing.max(1) as u32, TOKEN_TTL_S, Vec::new()).await?);
    }
    let Machine { name, address, .. } = setup.machine;
    Ok(Outcome { name, address, members: setup.members, join })
}
