//! Evidence from inside tasks: their processes, their accept queues, and the commands run in them.

use crate::activity::{Activity, Measure};
use crate::causes::PROMPT_MS;
use synod_diagnose::{Evidence, EvidenceKind};
use synod_diagnose_ranker::{Unit, surprise};
use synod_formats::format_age;
use synod_jobs::digest::{CommandRun, ProgramUsage, TaskDigest};

/// The copy of a volume pauses its program for less than this.
const STOPPED_MS_MIN: u64 = 11_000;
/// At night, harm is noticed up to this long after its cause.
pub(crate) const LEAD_MS: u64 = 3 * PROMPT_MS;
/// After this many requests without harm, a command that has ended is an unlikely cause.
const HEALTHY_REQUESTS: f64 = 10.0;
/// A resource's use has risen if it has by this factor, and by these amounts.
const RISE_FACTOR: f64 = 1.5;
const CORES_RISE_MIN: f64 = 0.1;
const BYTES_RISE_MIN: f64 = 64e6;
/// A program is named for this share of its service's rise in CPU use.
const CORES_SHARE_MIN: f64 = 0.3;
/// From this share of the limit on, the largest program is named even without a rise.
const FULL_SHARE: f64 = 0.85;

/// The nodes' latest digests.
#[derive(Default)]
pub(crate) struct Interior {
    pub tasks: Vec<TaskDigest>,
    pub commands: Vec<CommandRun>,
}

impl Interior {
    fn programs(&self, service: &str) -> Vec<&ProgramUsage> {
        self.tasks
            .iter()
            .filter(|task| task.job == service)
            .flat_map(|task| &task.programs)
            .collect()
    }

    /// Describes a process that a signal has stopped within the last `age_ms_max`.
    pub fn stopped(&self, service: &str, age_ms_max: u64) -> Option<Evidence> {
        let ages = STOPPED_MS_MIN..=age_ms_max;
        let program =
            self.programs(service).into_iter().find(|one| ages.contains(&one.stopped_ms))?;
        let rest = format!("was stopped by a signal {} ago", format_age(program.stopped_ms));
        let fact =
            Evidence::quoting(EvidenceKind::Outage, "a process", service, &program.name, &rest);
        Some(fact.with_label("a stopped process"))
    }

    /// Names the programs behind an unusual use of the CPU or of memory.
    pub fn consumers(&self, service: &str, activity: &Activity) -> Vec<Evidence> {
        let risen = |measure, rise_min: f64| {
            let values = activity.compare(service, measure);
            values.filter(|(usual, now)| *now >= RISE_FACTOR * usual + rise_min)
        };
        let describe = |program: &ProgramUsage, amount: String, usual: String| {
            let others = match program.processes {
                0 | 1 => String::new(),
                count => format!(" together with {} more of that name", count - 1),
            };
            let rest = format!("uses {amount}{others}, and all of {service} usually {usual}");
            Evidence::quoting(EvidenceKind::Behaviour, "a process", service, &program.name, &rest)
        };
        let programs = self.programs(service);
        let mut found = Vec::new();
        if let Some((usual, now)) = risen(Measure::Cores, CORES_RISE_MIN)
            && let Some(top) = programs.iter().copied().max_by(|a, b| a.cores.total_cmp(&b.cores))
            && top.cores >= CORES_SHARE_MIN * (now - usual)
        {
            let fact = describe(top, format!("{:.2} cores", top.cores), format!("{usual:.2}"));
            found.push(fact.with_surprise(surprise(now / usual)).with_label("a busy process"));
        }
        let has_risen = risen(Measure::Memory, BYTES_RISE_MIN).is_some();
        let limit = activity.latest(service, Measure::MemoryLimit);
        if let Some((usual, now)) = activity.compare(service, Measure::Memory)
            && let Some(top) = programs.iter().copied().max_by_key(|one| one.resident_bytes)
        {
            let copies = programs.iter().filter(|one| one.name == top.name);
            let bytes: f64 = copies.map(|one| one.resident_bytes as f64).sum();
            let amount = format!("{} of resident memory", Unit::Bytes.format(bytes));
            // The rise may be in the page cache, or in other programs.
            if has_risen && bytes > usual {
                let fact = describe(top, amount, Unit::Bytes.format(usual));
                found.push(
                    fact.with_surprise(surprise(now / usual)).with_label("a growing process"),
                );
            } else if limit > 0.0 && now >= FULL_SHARE * limit {
                let rest = format!("uses {amount}, and {service} is close to its memory limit");
                let kind = EvidenceKind::Context;
                found.push(Evidence::quoting(kind, "a process", service, &top.name, &rest));
            }
        }
        found
    }

    /// Describes the connections that a service has yet to accept. Its workers may wait for another.
    pub fn queue(&self, service: &str) -> Option<Evidence> {
        let tasks = self.tasks.iter().filter(|task| task.job == service);
        let length: u64 = tasks.map(|task| u64::from(task.backlog)).sum();
        (length > 1).then(|| {
            let line = format!("{length} connections wait in the accept queue of {service}, so none of its workers is free");
            Evidence::new(EvidenceKind::Context, service, line)
        })
    }

    /// Describes the last command before an incident of a site that usually gets `rate` requests a second.
    pub fn command_before_harm(&self, service: &str, since_ms: u64, rate: f64) -> Option<Evidence> {
        let within = |window_ms| self.command(service, ("the incident", since_ms), window_ms);
        let evidence = within(LEAD_MS)?;
        let healthy_ms = (HEALTHY_REQUESTS * 1e3 / rate).min(LEAD_MS as f64) as u64;
        let is_recent = within(PROMPT_MS + healthy_ms).is_some();

        Some(match evidence.kind {
            EvidenceKind::Change if is_recent => evidence.with_label("a command before it"),
            _ => Evidence { kind: EvidenceKind::Context, ..evidence },
        })
    }

    /// Describes the last command that ran in a service within `window_ms`
    /// before `event`. One that began later is somebody's investigation.
    pub fn command(
        &self,
        service: &str,
        (event, at_ms): (&str, u64),
        window_ms: u64,
    ) -> Option<Evidence> {
        let is_near = |run: &&CommandRun| {
            run.job == service
                && run.began_ms <= at_ms
                && run.ended_ms.is_none_or(|ms| ms >= at_ms.saturating_sub(window_ms))
        };
        let run =
            self.commands.iter().filter(is_near).max_by_key(|run| (!run.is_own, run.began_ms))?;
        let user = match &run.user {
            _ if run.is_own => " by Synod, for a backup or a restore,".to_owned(),
            Some(user) => format!(" by {user}"),
            None => String::new(),
        };
        let state = if run.ended_ms.is_none() { ", and is still running" } else { "" };
        let age = format_age(at_ms - run.began_ms);
        let rest = format!("was started{user} {age} before {event}{state}");
        // A forgotten shell precedes everything, and so does a regular backup.
        let kind = if at_ms - run.began_ms <= window_ms && !run.is_own {
            EvidenceKind::Change
        } else {
            EvidenceKind::Context
        };
        let fact =
            Evidence::quoting(kind, "a command in an instance", service, &run.program, &rest);
        Some(fact.since(run.began_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_that_healthy_traffic_has_followed_does_not_lead() {
        let kind = |ended_ms, rate| {
            let job = "web".into();
            let program = "sh".into();
            let commands =
                vec![CommandRun { job, program, user: None, is_own: false, began_ms: 0, ended_ms }];
            let interior = Interior { commands, ..Interior::default() };
            interior.command_before_harm("web", 120_000, rate).unwrap().kind
        };
        assert_eq!(kind(Some(1_000), 1.0), EvidenceKind::Context);
        assert_eq!([kind(Some(1_000), 0.0), kind(None, 1.0)], [EvidenceKind::Change; 2]);
    }

    #[test]
    fn backup_is_only_context_and_hides_nobodys_command() {
        let run = |is_own, began_ms| CommandRun {
            job: "db".into(),
            program: "sh".into(),
            user: None,
            is_own,
            began_ms,
            ended_ms: None,
        };
        let found = |commands| {
            let interior = Interior { commands, ..Interior::default() };
            let evidence = interior.command("db", ("the error", 9), 100).unwrap();
            (evidence.since_ms.unwrap(), evidence.kind)
        };

        assert_eq!(found(vec![run(true, 2)]), (2, EvidenceKind::Context));
        assert_eq!(found(vec![run(false, 1), run(true, 2)]), (1, EvidenceKind::Change));
    }

    #[test]
    fn process_is_not_named_for_memory_that_it_does_not_hold() {
        let mut activity = Activity::default();
        for bytes in std::iter::repeat_n(2e8, 20).chain([5e8]) {
            let values = [(Measure::Cores, 0.0), (Measure::Memory, bytes)];
            activity.observe(&values.map(|(one, value)| (("db".to_owned(), one), value)).into());
        }
        let lines = |resident_bytes| {
            let programs = vec![ProgramUsage { resident_bytes, ..ProgramUsage::default() }];
            let tasks = vec![TaskDigest { job: "db".into(), programs, backlog: 0 }];
            Interior { tasks, ..Interior::default() }.consumers("db", &activity).len()
        };
        assert_eq!([180_000_000, 450_000_000].map(lines), [0, 1]);
    }
}
