//! The plan and the outcome, as text and as JSON.

use crate::layout::{BACKUP_KEY_FILE, CLUSTER_FILE, Machine, Service};
use crate::plan::{Step, is_public};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;
use synod_join::messages::{Members, NewToken, TokenScope, VOTERS};

/// The steps that a machine needs.
#[derive(Serialize, Deserialize, Clone)]
pub struct Plan {
    pub name: String,
    pub address: IpAddr,
    /// Whether the machine runs a node, and so has the cluster file.
    pub member: bool,
    pub dry_run: bool,
    pub steps: Vec<PlannedStep>,
    pub warnings: Vec<String>,
}

#[derive(Serialize, Deserialize, Clone)]
pub struct PlannedStep {
    pub action: String,
    pub description: String,
}

impl PlannedStep {
    pub fn new(action: &str, description: impl ToString) -> PlannedStep {
        PlannedStep { action: action.into(), description: description.to_string() }
    }
}

/// Writes the lines that follow a plan's heading.
pub fn write_steps(
    f: &mut fmt::Formatter<'_>,
    steps: &[PlannedStep],
    warnings: &[String],
) -> fmt::Result {
    steps.iter().try_for_each(|step| write!(f, "\n  {}", step.description))?;
    warnings.iter().try_for_each(|warning| write!(f, "\nWarning: {warning}."))
}

impl Plan {
    pub fn new(machine: &Machine, member: bool, steps: &[Step], dry_run: bool) -> Plan {
        let Machine { name, address, .. } = machine.clone();
        let describe = |step: &Step| PlannedStep::new(step.action(), step);
        let warning = is_public(address).then(|| {
            format!(
                "{address} is a public address, so the ports that Compose files publish, and those of \
                 programs outside containers, are open to the Internet"
            )
        });
        let steps = steps.iter().map(describe).collect();
        let warnings = warning.into_iter().collect();
        Plan { name, address, member, dry_run, steps, warnings }
    }

    pub fn has(&self, step: &Step) -> bool {
        self.steps.iter().any(|planned| planned.action == step.action())
    }

    /// Turns the plan of a joining member into that of a machine that comes too late for a vote.
    pub fn leave_out_node(&mut self) {
        let node_steps =
            [Step::WriteUnit(Service::Node), Step::Start(Service::Node), Step::Promote];
        self.steps
            .retain(|step| node_steps.iter().all(|other| other.to_string() != step.description));
        self.member = false;
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = if self.member { "a node, " } else { "" };
        write!(
            f,
            "{} at {} will run {node}a container worker and a balancer:",
            self.name, self.address
        )?;
        write_steps(f, &self.steps, &self.warnings)
    }
}

/// The state of a machine that is set up.
#[derive(Serialize, Deserialize)]
pub struct Outcome {
    pub name: String,
    pub address: IpAddr,
    /// The cluster's members, if the machine is one of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub members: Option<Members>,
    /// The token for the next machines, after `synod init`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub join: Option<NewToken>,
    /// Whether the machine has the settings of `synod init --backup-to`.
    #[serde(default, rename = "backups")]
    pub has_backups: bool,
}

/// Says how many failures the cluster survives, and what would improve that.
pub fn describe_members(Members { voters, learners }: &Members) -> String {
    let count = voters.len();
    let names = voters.join(", ");
    match learners.first() {
        _ if count >= VOTERS => {
            format!("The cluster has {count} voters ({names}), and survives the loss of a machine.")
        }
        Some(learner) if count == 1 => format!(
            "The cluster stops if it loses {names}, its only voter. {learner} keeps a copy of the keys, \
             and gets its vote when a third machine joins."
        ),
        _ => format!(
            "The cluster stops if it loses a voter ({names}). With three machines, it survives the loss of one."
        ),
    }
}

/// The advice that ends `synod init`.
pub struct Advice<'a> {
    /// Where the reader finds the cluster file.
    pub machine: &'a str,
    /// The command that runs another as root on that machine, unless it is this one.
    pub ssh: Option<String>,
    /// The context with which this computer reaches the cluster.
    pub context: Option<&'a str>,
    pub has_backups: bool,
    pub recovery_file: Option<std::path::PathBuf>,
}

impl Advice<'_> {
    /// Says which secrets the reader must keep.
    fn write_keys(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(path) = &self.recovery_file {
            return writeln!(
                f,
                "Keep a copy of this recovery file in a safe place, such as a password manager:\n\n    {}\n\n\
                 If you lose all machines, `synod init --from-backup` brings everything back with it.\n\
                 Whoever has it controls the cluster and its backups.\n",
                path.display()
            );
        }
        let machine = self.machine;
        writeln!(
            f,
            "Keep a copy of {CLUSTER_FILE} from {machine} in a safe place outside the cluster.\n\
             Whoever has it controls the cluster, and you cannot restore its secrets without it."
        )?;
        if self.has_backups {
            writeln!(f, "Keep a copy of {BACKUP_KEY_FILE} too: no backup can be read without it.")?;
        }
        if let Some(ssh) = &self.ssh {
            let key = if self.has_backups { " backup.key" } else { "" };
            // The reader may hold the only keys to an earlier cluster's backups, under the same names.
            let dir = format!("~/synod-keys/{machine}-{}", synod_jobs_client::now_ms() / 1_000);
            let pack = format!("{ssh} tar -cC /etc/synod cluster.pem{key}");
            writeln!(f, "\n    mkdir -p {dir} && {pack} | tar -xkC {dir}\n")?;
        }
        Ok(())
    }
}

impl fmt::Display for Advice<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let machine = self.machine;
        self.write_keys(f)?;
        f.write_str(match self.has_backups {
            true => "Backups run every night, and `synod backup create` makes one at once.\n",
            false => "To schedule backups, run this command again with --backup-to. Until then, or until `synod backup decline`, `synod doctor` fails if there are volumes.\n",
        })?;
        f.write_str(
            "`synod notify list` shows who gets alerts, and `synod notify add` adds a receiver.\n",
        )?;
        f.write_str("`synod console host NAME` gives the console a host name, so that alerts link to it.\n\n")?;
        match self.context {
            Some(name) => write!(
                f,
                "You are logged in, with the context {name}. Next, run `synod deploy compose.yaml`."
            ),
            None => write!(f, "Next, run `synod deploy compose.yaml` as root on {machine}."),
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} runs containers, and serves ports 80 and 443.", self.name)?;
        match &self.members {
            Some(members) => f.write_str(&describe_members(members))?,
            None => f.write_str(
                "It has no vote and no cluster file, so run `synod` commands on a voting machine.",
            )?,
        }
        let Some(NewToken { token, info }) = &self.join else { return Ok(()) };
        let machines =
            if info.uses == 1 { "the next machine" } else { "each of the next two machines" };
        write!(
            f,
            "\n\nWithin an hour, run this as root on {machines}:\n\n    synod join {token}\n\n"
        )?;
        f.write_str(match info.scope {
            TokenScope::Member => "Keep the token secret: it grants full access to the cluster.",
            _ => {
                "Keep the token secret: it gives a machine tasks, their secrets and the HTTPS keys."
            }
        })?;
        write!(
            f,
            "\n`synod admin join-token create --machines` prints another.\n\n{}",
            Advice {
                machine: "this machine",
                ssh: None,
                context: None,
                recovery_file: None,
                has_backups: self.has_backups
            }
        )
    }
}
