//! Checks the paths between machines, their firewalls and their clocks, before any machine is changed.

mod firewall;
mod probe;
mod verdict;

pub(crate) use probe::run as probe;

use crate::command::{Mode, ask_yes_or_no};
use crate::error::{Error, Result};
use crate::report::{Plan, PlannedStep};
use crate::ssh::{Host, Session};
use crate::{context, machine_list};
use clap::Args;
use probe::{Arrivals, Request};
use synod_cli_base::{line, note};
use synod_jobs_client::now_ms;
use verdict::{Clock, Observation, Station, Verdict};

/// The option of the commands that set up machines through SSH.
#[derive(Args, Clone, Copy)]
pub struct FirewallArgs {
    /// Where ufw or firewalld is in the way, admit the other machines to the cluster's ports, and everybody to 80
    /// and 443 [default: ask at a terminal]
    #[arg(long)]
    pub open_firewall: bool,
}

/// A machine that takes part.
struct Participant<'a> {
    host: &'a Host,
    /// The plan of a machine that the command sets up.
    plan: Option<Plan>,
}

/// The checks of one command, and the rules that the user has accepted.
pub struct Preflight<'a> {
    participants: Vec<Participant<'a>>,
    rules: Vec<(&'a Host, String)>,
    /// The object store's port, if the command founds the cluster.
    s3_port: Option<u16>,
}

/// Starts a machine's probe, and reads its clock.
fn meet<'a>(Participant { host, plan }: &Participant<'a>) -> Result<(Session<'a>, Observation)> {
    let address = plan.as_ref().map(|plan| format!(" --address {}", plan.address));
    let mut session = host.start(&format!("init --probe{}", address.unwrap_or_default()))?;
    let mut station: Station = session.receive()?;
    if let Some(plan) = plan {
        (station.name, station.is_member) = (plan.name.clone(), plan.member);
    }
    let asked_ms = now_ms();
    session.send(&Request::Clock)?;
    let time_ms = session.receive()?;
    let clock = Clock::new(asked_ms, time_ms, now_ms());
    let is_subject = plan.is_some();
    Ok((session, Observation { station, is_subject, clock, arrivals: Arrivals::default() }))
}

/// Lists the commands that would open the firewalls.
fn describe_rules(all: &[Observation], verdicts: &[Verdict]) -> String {
    let machines = all.iter().zip(verdicts).filter(|(_, verdict)| !verdict.rules.is_empty());
    let describe = |(one, verdict): (&Observation, &Verdict)| {
        format!("\n  on {}: {}", one.station.name, verdict.rules.join(" && "))
    };
    machines.map(describe).collect()
}

fn blocked(all: &[Observation], verdicts: &[Verdict], state: &str) -> Error {
    let paths = verdicts.iter().flat_map(|verdict| &verdict.blocked);
    let paths: String = paths.map(|path| format!("\n  {path}")).collect();
    let mut rules = describe_rules(all, verdicts);
    if !rules.is_empty() {
        rules = format!("\nFor ufw and firewalld, use --open-firewall, or run as root:{rules}");
    }
    Error::Unfit(format!(
        "{state}, because the machines cannot reach each other:{paths}{rules}\n{}\n\
         If they share another network, choose its addresses with USER@HOST=IP",
        verdict::cloud_rules(all)
    ))
}

/// Logs in to the cluster's machines, except those with these names. Also returns what that leaves
/// unchecked, and why.
pub fn known_machines(except: &[&str]) -> Result<(Vec<Host>, Vec<String>)> {
    let known = context::selected_hosts()?;
    let mut hosts = Vec::new();
    let mut gaps = Vec::new();
    gaps.extend(known.is_empty().then(|| {
        "the cluster's machines are not checked, because their SSH destinations are unknown"
            .to_owned()
    }));
    for (name, destination) in known.iter().filter(|(name, _)| !except.contains(&name.as_str())) {
        match Host::connect_quickly(destination) {
            Ok(host) if host.can_probe() => hosts.push(host),
            Ok(_) => {
                gaps.push(format!("{name} is not checked, because Synod is not installed there"))
            }
            Err(e) => gaps.push(format!("{name} is not checked: {e}")),
        }
    }
    Ok((hosts, gaps))
}

/// `synod doctor --ssh`. It fails if it finds anything, or cannot check a machine.
pub fn check_machines(is_json: bool) -> std::result::Result<(), Error> {
    context::refresh_machines(false)?;

    let (hosts, mut findings) = known_machines(&[])?;
    for name in context::machines_without_destination()? {
        findings.push(machine_list::describe_missing(&name));
    }

    let participants = hosts.iter().map(|host| Participant { host, plan: None }).collect();
    let mut all = Preflight { participants, rules: Vec::new(), s3_port: None }.observe()?;
    all.iter_mut().for_each(|one| one.is_subject = true);
    let verdicts = verdict::judge(&all);
    let rules = describe_rules(&all, &verdicts);
    let names = all.iter().map(|one| &*one.station.name);
    let is_blocked = verdicts.iter().any(|v| !v.blocked.is_empty());
    let names = Vec::from_iter(names);
    for Verdict { blocked, wrong_clock, warnings, .. } in verdicts {
        findings.extend(blocked.into_iter().chain(wrong_clock).chain(warnings));
    }
    match is_json {
        true => println!("{}", serde_json::json!({ "checked": names, "findings": findings })),
        false if findings.is_empty() => {
            line!("The TCP paths, firewalls and clocks of {} are in order.", names.join(", "))
        }
        false => findings.iter().for_each(|finding| line!("{finding}")),
    }
    let mut advice = "the machines need attention".to_owned();
    advice.extend((!rules.is_empty()).then(|| format!("\nRun these commands as root:{rules}")));
    advice.extend(is_blocked.then(|| format!("\n{}", verdict::cloud_rules(&all))));
    if findings.is_empty() { Ok(()) } else { Err(Error::Unfit(advice)) }
}

impl<'a> Preflight<'a> {
    /// Checks the `new` machines, which have these plans, against each other and the `existing` ones.
    /// The plans get the warnings, and the rules that [`Preflight::open_firewalls`] will add.
    pub fn check(
        (new, plans): (&'a [Host], &mut [Plan]),
        existing: &'a [Host],
        s3_port: Option<u16>,
        FirewallArgs { open_firewall }: FirewallArgs,
        mode: Mode,
    ) -> Result<Preflight<'a>> {
        let new = new.iter().zip(plans.iter().cloned().map(Some));
        let all = new.chain(existing.iter().map(|host| (host, None)));
        let participants = all.map(|(host, plan)| Participant { host, plan }).collect();
        let mut preflight = Preflight { participants, rules: Vec::new(), s3_port };
        let all = preflight.observe()?;
        let verdicts = verdict::judge(&all);
        if let Some(reason) = verdicts.iter().find_map(|verdict| verdict.wrong_clock.as_ref()) {
            return Err(Error::Unfit(format!("nothing was changed, because {reason}")));
        }
        let is_hopeless =
            verdicts.iter().any(|one| !one.blocked.is_empty() && one.rules.is_empty());
        let rules = describe_rules(&all, &verdicts);
        let asks = !rules.is_empty() && !is_hopeless && mode.may_ask() && !mode.dry_run;
        let opens = open_firewall
            || asks && {
                note(&format!("firewalls are in the way, and these commands open them:{rules}"));
                ask_yes_or_no("Add the commands to the plan?")?
            };
        if is_hopeless || !opens && verdicts.iter().any(|verdict| !verdict.blocked.is_empty()) {
            return Err(blocked(&all, &verdicts, "nothing was changed"));
        }
        // Consent to the plan covers the rules, so those of existing machines are in the last plan.
        for (index, Verdict { rules, mut warnings, .. }) in verdicts.into_iter().enumerate().rev() {
            let name = &all[index].station.name;
            let plan = &mut plans[index.min(plans.len() - 1)];
            if opens {
                let step =
                    |rule| PlannedStep::new("open_firewall", format!("on {name}, run `{rule}`"));
                plan.steps.splice(0..0, rules.iter().map(step));
                let host = preflight.participants[index].host;
                preflight.rules.splice(0..0, rules.into_iter().map(|rule| (host, rule)));
            } else if !rules.is_empty() {
                warnings
                    .push(format!("--open-firewall would run `{}` on {name}", rules.join(" && ")));
            }
            plan.warnings.extend(warnings);
        }
        Ok(preflight)
    }

    fn observe(&self) -> Result<Vec<Observation>> {
        note("check the paths between the machines, their firewalls and their clocks");
        let met = self.participants.iter().map(meet).collect::<Result<Vec<_>>>()?;
        let (mut sessions, mut all): (Vec<_>, Vec<_>) = met.into_iter().unzip();
        verdict::share_s3_port(&mut all, self.s3_port);
        for (session, Observation { station: from, .. }) in sessions.iter_mut().zip(&all) {
            let others = all.iter().map(|to| &to.station).filter(|to| to.address != from.address);
            let tcp = others.clone().flat_map(|to| from.targets(to)).collect();
            session.send(&Request::Call { tcp, peers: others.map(|to| to.address).collect() })?;
        }
        for (session, one) in sessions.iter_mut().zip(&mut all) {
            one.arrivals = session.receive()?;
        }
        Ok(all)
    }

    /// Adds the rules of the plan, and checks that they are enough.
    pub fn open_firewalls(self) -> Result {
        if self.rules.is_empty() {
            return Ok(());
        }
        for (host, rule) in &self.rules {
            note(&format!("{}: {rule}", host.destination));
            let added = host.as_root(rule, &format!("run `{rule}`"), "");
            added.map_err(|e| e.during("open the firewalls"))?;
        }
        let all = self.observe()?;
        let mut verdicts = verdict::judge(&all);
        // The same rules would not help a second time.
        verdicts.iter_mut().for_each(|verdict| verdict.rules.clear());
        match verdicts.iter().all(|verdict| verdict.blocked.is_empty()) {
            true => Ok(()),
            false => Err(blocked(&all, &verdicts, "only the firewalls' rules were added")),
        }
    }
}
