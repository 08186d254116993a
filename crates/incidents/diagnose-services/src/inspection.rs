//! Gathers the evidence that the ranker does not score. It goes into the verdicts, or is listed as a
//! notice for a service that has none.

use crate::activity::{Activity, Measure};
use crate::causes::{GRADUAL_MS, Jobs, describe_release};
use crate::conclusion::{Harm, HarmKind};
use crate::demand::{Demand, Groups, MEMORY_ROUNDS, count_large_pages};
use crate::interior::{Interior, LEAD_MS};
use crate::placement::{Facts, has_own_error};
use crate::ranking::Reader;
use crate::service_signals::{CALLER, LOGGED_ERRORS, SERVICE};
use crate::statements::{STATEMENT_CALLS, STATEMENT_SECONDS};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use synod_diagnose::{
    Evidence, EvidenceKind, Facet, MonitorFindings, ServiceVerdict, TRAFFIC_WINDOW_MS, Tally,
    TrafficDigest,
};
use synod_diagnose_databases::DatabaseDigest;
use synod_diagnose_ranker::{HOLD_MS_MAX, ROUND_MS};
use synod_formats::format_age;
use synod_jobs::DEFAULT_APPLICATION;
use synod_jobs::digest::NodeDigest;
use synod_jobs::logs::ErrorExample;

/// Maximum services whose demand is remembered.
const SERVICES_MAX: usize = 500;
/// Maximum notices about one service, and the number beyond which only lost pages are listed.
const NOTICES_MAX: usize = 3;
const LISTED_MAX: usize = 150;
/// A job fails again and again from this many failures on.
const FAILURES_MIN: usize = 2;

/// The state between rounds.
#[derive(Default)]
pub(crate) struct Inspector {
    pub traffic: Vec<TrafficDigest>,
    interior: Interior,
    conditions: crate::conditions::Conditions,
    databases: Vec<DatabaseDigest>,
    demand: BTreeMap<String, Demand>,
    /// Each service's notices, and the time since which it has had any.
    notices: BTreeMap<String, (u64, Vec<Evidence>)>,
    /// The services whose pages or statements have become worse.
    regressed: BTreeSet<String>,
    harmed_since: BTreeMap<String, u64>,
    /// The period of each service's latest incident.
    incidents_ms: BTreeMap<String, RangeInclusive<u64>>,
    /// A failed request that has logged an error, by the error's service and ID. Both sides are samples,
    /// so a match is kept throughout an incident.
    joined: BTreeMap<(String, String), Evidence>,
}

/// The jobs without an application have nothing to do with each other.
fn are_siblings(jobs: &Jobs, one: &str, other: &str) -> bool {
    let application = |name: &str| jobs.get(name).map(|job| job.application.as_str());
    let own = application(one).filter(|name| *name != DEFAULT_APPLICATION);
    one == other || own.is_some() && own == application(other)
}

/// Describes the new errors that recur too slowly for a burst, as those of a periodic task do.
fn recurring_errors(reader: &mut Reader<'_>, examples: &[ErrorExample]) -> Vec<Evidence> {
    if examples.is_empty() {
        return Vec::new();
    }
    let [earlier, recent] = ["[13m] offset 2m", "[2m]"]
        .map(|window| format!("sum by ({SERVICE}, error) (changes({LOGGED_ERRORS}{window}))"));
    let known = format!("sum by ({SERVICE}, error) ({LOGGED_ERRORS} offset 30m)");
    let rows = reader.query(&format!("({earlier} >= 1) + ({recent} >= 1) >= 3 unless {known}"));
    let found = rows.iter().filter_map(|(labels, count)| {
        let service = labels.get(SERVICE);
        let id = labels.get("error");
        let error = examples.iter().find(|one| one.service == service && one.id == id)?;
        let rest = format!("has recurred on {count} occasions in 15 min");
        (!crate::noise::is_refusal(&error.message)).then(|| {
            Evidence::quoting(
                EvidenceKind::Context,
                "a logged error",
                service,
                &error.message,
                &rest,
            )
        })
    });
    found.collect()
}

impl Inspector {
    /// Takes the latest digests. Those in the format of another release are skipped.
    pub fn receive(&mut self, traffic: &[String], tasks: &[String]) {
        self.traffic = traffic.iter().filter_map(|text| serde_json::from_str(text).ok()).collect();
        self.interior = Interior::default();
        let answers = traffic.iter().filter_map(|text| serde_json::from_str(text).ok()).collect();
        self.conditions = crate::conditions::Conditions { digests: Vec::new(), answers };
        self.databases.clear();
        for text in tasks {
            match serde_json::from_str::<NodeDigest>(text) {
                Ok(NodeDigest::Task(task)) => self.interior.tasks.push(task),
                Ok(NodeDigest::Command(run)) => self.interior.commands.push(run),
                Ok(NodeDigest::Conditions(one)) => self.conditions.digests.push(one),
                Err(_) => self.databases.extend(serde_json::from_str(text).ok()),
            }
        }
    }

    /// Returns each service's requests at all balancers, and its statements.
    fn read_groups(&self, reader: &mut Reader<'_>) -> BTreeMap<String, Groups> {
        let mut all = BTreeMap::<String, Groups>::new();
        for digest in &self.traffic {
            let groups = all.entry(digest.service.clone()).or_default();
            for (facet, name, tally) in &digest.rows {
                let sum = groups.entry((*facet, name.clone())).or_default();
                *sum = sum.combine(*tally, |sum, more| sum + more);
            }
        }
        for metric in [STATEMENT_CALLS, STATEMENT_SECONDS] {
            let increase = format!("increase({metric}[{}s])", TRAFFIC_WINDOW_MS / 1_000);
            let query = format!("sum by ({CALLER}, statement) ({increase}) > 0");
            for (labels, value) in reader.query(&query) {
                let groups = all.entry(labels.get(CALLER).to_owned()).or_default();
                let sum = groups
                    .entry((Facet::Statement, labels.get("statement").to_owned()))
                    .or_default();
                match metric {
                    STATEMENT_CALLS => sum.requests = value,
                    _ => sum.ms = value * 1e3,
                }
            }
        }
        all
    }

    /// Runs a round, and returns the harm that only the digests show.
    pub fn observe(
        &mut self,
        reader: &mut Reader<'_>,
        activity: &Activity,
        examples: &[ErrorExample],
    ) -> Vec<Harm> {
        let mut groups = self.read_groups(reader);
        let now_ms = reader.at_ms;
        self.forget_investigations(activity, now_ms);

        for service in groups.keys() {
            if self.demand.len() < SERVICES_MAX {
                self.demand.entry(service.clone()).or_default();
            }
        }
        let regressed = std::mem::take(&mut self.regressed);
        self.demand.retain(|service, demand| {
            let hold = activity.held.contains(service).then_some(HOLD_MS_MAX / ROUND_MS);
            let hold = hold.or(regressed.contains(service).then_some(MEMORY_ROUNDS));
            let mut now = groups.remove(service).unwrap_or_default();
            if crate::comparison::usage(activity, service, &[])
                .is_some_and(|usage| usage.is_costlier())
            {
                count_large_pages(&mut now);
            }
            demand.observe(now, hold)
        });
        let mut found = Vec::<Evidence>::new();
        let mut harms = Vec::<Harm>::new();
        for service in BTreeSet::from_iter(self.interior.tasks.iter().map(|task| &task.job)) {
            found.extend(self.interior.stopped(service, u64::MAX));
            found.extend(self.interior.queue(service));
            let consumers = self.interior.consumers(service, activity).into_iter();
            found.extend(consumers.filter(|fact| fact.kind.is_cause()));
        }
        for (service, demand) in &self.demand {
            let worse = [Facet::Statement, Facet::Page]
                .map(|facet| demand.regressions(service, facet, false));
            let worse = worse.concat();
            self.regressed.extend((!worse.is_empty()).then(|| service.clone()));
            found.extend(demand.lost.describe(service));
            found.extend(demand.surges(service).into_iter().chain(worse));
            let mut add = |kind: HarmKind, age_ms: u64, description: String| {
                // It had to fill a window before it was first seen.
                let began_ms = now_ms.saturating_sub(age_ms + TRAFFIC_WINDOW_MS / 2);
                let since_ms = self.harmed_since.get(service).copied().unwrap_or(began_ms);
                harms.push(Harm { kind, service: service.clone(), since_ms, description });
            };
            if let Some(age_ms) = demand.lost.harm_age_ms() {
                add(
                    HarmKind::LostPages,
                    age_ms,
                    format!("visitors of {service} get no content from pages that had some"),
                );
            } else if let Some((age_ms, description)) = demand.sparse_slowness(service) {
                add(HarmKind::Slowness, age_ms, description);
            }
        }
        self.harmed_since =
            harms.iter().map(|harm| (harm.service.clone(), harm.since_ms)).collect();
        found.extend(recurring_errors(reader, examples));
        let known = std::mem::take(&mut self.notices);
        for fact in found {
            let since_ms = known.get(&fact.subject).map_or(now_ms, |(since_ms, _)| *since_ms);
            self.notices.entry(fact.subject.clone()).or_insert((since_ms, Vec::new())).1.push(fact);
        }
        self.join(examples, activity);
        harms
    }

    /// Leaves out the commands that people have run during an incident, so that the next is not blamed
    /// on them.
    fn forget_investigations(&mut self, activity: &Activity, now_ms: u64) {
        self.incidents_ms.retain(|_, period| now_ms < period.end() + GRADUAL_MS);
        self.interior.commands.retain(|run| {
            let period = self.incidents_ms.get(&run.job);
            let is_within = |ms| period.is_some_and(|period| period.contains(&ms));
            !(is_within(run.began_ms) && run.ended_ms.is_some_and(is_within))
        });

        for service in &activity.held {
            let period = self.incidents_ms.entry(service.clone()).or_insert(now_ms..=now_ms);
            *period = *period.start()..=now_ms;
        }
    }

    /// Matches the request IDs in logged errors with those of failed requests.
    fn join(&mut self, examples: &[ErrorExample], activity: &Activity) {
        let mut failures = BTreeMap::new();
        for digest in &self.traffic {
            for (id, page, status) in &digest.failures {
                failures.insert(id.as_str(), (&digest.service, page, status));
            }
        }
        let mut known = std::mem::take(&mut self.joined);
        for error in examples {
            let key = (error.service.clone(), error.id.clone());
            let kept = known.remove(&key).filter(|_| activity.held.contains(&error.service));
            let new = error.request_ids.iter().find_map(|id| {
                let (service, page, status) = *failures.get(id.as_str())?;
                let rest = format!(
                    "answered the request {id} with {status}, and {} logged the error {} for that request",
                    error.service, error.id
                );
                Some(Evidence::quoting(EvidenceKind::Page, "a page", service, page, &rest))
            });
            self.joined.extend(kept.or(new).map(|evidence| (key, evidence)));
        }
    }

    /// Returns the latest requests to a page at all balancers.
    pub fn page(&self, service: &str, page: &str) -> Tally {
        let own = self.traffic.iter().filter(|one| one.service == service);
        let rows =
            own.flat_map(|one| &one.rows).filter(|row| row.0 == Facet::Page && row.1 == page);
        rows.fold(Tally::default(), |sum, row| sum.combine(row.2, |sum, more| sum + more))
    }

    pub fn lost_page(&self, service: &str) -> Option<&String> {
        self.demand.get(service)?.lost.foremost()
    }

    pub fn has_notices(&self) -> bool {
        !self.notices.is_empty()
    }

    /// Completes the verdicts, and lists the notices about the services that are in none. There is
    /// evidence against the `implicated` services already.
    pub fn report(
        &self,
        found: &mut MonitorFindings,
        facts: &Facts<'_>,
        implicated: &BTreeSet<String>,
    ) {
        for verdict in &mut found.verdicts {
            self.complete(verdict, facts, implicated);
        }
        for (service, (since_ms, notices)) in &self.notices {
            let is_live =
                facts.jobs.get(service).is_none_or(|job| job.is_service && !job.is_stopped);
            let is_told = |verdict: &ServiceVerdict| {
                verdict.involves(service)
                    || notices.iter().all(|notice| {
                        verdict.facts.iter().any(|fact| fact.to_string() == notice.to_string())
                    })
            };
            if !is_live || found.verdicts.iter().filter(|one| !one.is_inquiry).any(is_told) {
                continue;
            }
            if self.demand.get(service).is_some_and(|one| !one.lost.describe(service).is_empty()) {
                found.lost_pages.insert(service.clone());
            } else if found.anomalies.len() >= LISTED_MAX {
                continue;
            }
            let mut change = self.change_before(service, *since_ms, facts.jobs);
            for notice in notices.iter().take(NOTICES_MAX).cloned() {
                found.anomalies.push(match change.take() {
                    Some(change) => notice.followed_by(change),
                    None => notice,
                });
            }
        }
    }

    /// Describes the last release, job or command of a service's application before `at_ms`.
    fn change_before(&self, service: &str, at_ms: u64, jobs: &Jobs) -> Option<Evidence> {
        let window = at_ms.saturating_sub(GRADUAL_MS)..=at_ms;
        let mut changes = Vec::new();
        for (name, job) in jobs.iter().filter(|(name, _)| are_siblings(jobs, service, name)) {
            changes.extend(self.interior.command(name, ("that", at_ms), GRADUAL_MS));

            // A frequent schedule precedes everything.
            if let Some(ms) =
                job.began_ms.filter(|ms| window.contains(ms) && job.period_ms.is_none())
            {
                let when = format!("{} before that", format_age(at_ms - ms));
                changes.push(match job.is_service {
                    true => describe_release(name, job, &when),
                    false => Evidence::new(
                        EvidenceKind::Change,
                        name,
                        format!("the job {name} began {when}"),
                    )
                    .since(ms),
                });
            }
        }
        changes.into_iter().max_by_key(|change| change.since_ms)
    }

    /// Describes a process of a service that a signal has stopped since shortly before an incident.
    fn frozen_in(
        &self,
        service: &str,
        verdict: &ServiceVerdict,
        facts: &Facts<'_>,
    ) -> Option<Evidence> {
        let age_ms_max = facts.now_ms.saturating_sub(verdict.since_ms) + LEAD_MS;
        let fact = self.interior.stopped(service, age_ms_max)?;
        Some(fact.with_remedy(facts.restart_advice(service)))
    }

    fn surveyed(&self, service: &str, verdict: &ServiceVerdict, now_ms: u64) -> Vec<Evidence> {
        crate::databases::describe(&self.databases, service, verdict.since_ms, now_ms)
    }

    /// Finds such a process, or what holds up a database, in the ranker's origin or else in a service that
    /// the harmed ones need.
    pub fn frozen(&self, verdict: &ServiceVerdict, facts: &Facts<'_>) -> Option<Evidence> {
        let involved = [&verdict.origin].into_iter().chain(&verdict.affected);
        let below = involved.flat_map(|name| facts.graph.downstream(name));
        let mut names = [verdict.origin.as_str()].into_iter().chain(below);
        names.find_map(|name| {
            // A limit that a database reports without a time may have been near for months.
            let mut known = self.surveyed(name, verdict, facts.now_ms).into_iter();
            let is_hold_up =
                |fact: &Evidence| fact.kind == EvidenceKind::Obstacle && fact.since_ms.is_some();
            self.frozen_in(name, verdict, facts).or_else(|| known.find(is_hold_up))
        })
    }

    fn complete(
        &self,
        verdict: &mut ServiceVerdict,
        facts: &Facts<'_>,
        implicated: &BTreeSet<String>,
    ) {
        let mut found = Vec::new();
        let key = |service: &str, id: &str| (service.to_owned(), id.to_owned());
        let joined = verdict.errors.iter().find_map(|error| {
            let request = self.joined.get(&key(&error.service, &error.id))?;
            are_siblings(facts.jobs, &request.subject, &error.service).then(|| request.clone())
        });
        found.extend(joined);
        let involved = BTreeSet::from_iter(verdict.affected.iter().chain([&verdict.origin]));
        let rates =
            involved.iter().filter_map(|one| facts.activity.compare(one, Measure::Requests));
        let rate = rates.map(|(usual, _)| usual).fold(0.0, f64::max);
        let is_near =
            |name: &&String| involved.iter().any(|one| are_siblings(facts.jobs, one, name));
        let near = verdict.related.iter().filter(is_near).chain(involved.iter().copied());
        let mut requests = Vec::new();
        for name in BTreeSet::from_iter(near) {
            found.extend(self.frozen_in(name, verdict, facts));
            found.extend(self.surveyed(name, verdict, facts.now_ms));
            let demand = self.demand.get(name).filter(|_| involved.contains(name));
            requests.extend(demand.into_iter().flat_map(|one| one.surges(name)));
            requests.extend(demand.and_then(|demand| demand.long_requests(name)));
            requests.extend(demand.filter(|_| verdict.is_slow).and_then(|one| one.newcomer(name)));
            found.extend(self.interior.consumers(name, facts.activity));
            found.extend(self.interior.command_before_harm(name, verdict.since_ms, rate));
            found.extend(self.interior.queue(name));
            found.extend(demand.into_iter().flat_map(|one| one.lost.describe(name)));
            found.extend(
                demand.into_iter().flat_map(|one| one.regressions(name, Facet::Page, true)),
            );
            if let Some(job) = facts.jobs.get(name).filter(|job| job.failures >= FAILURES_MIN) {
                let line = format!("the last {} runs of the job {name} have failed", job.failures);
                found.push(Evidence::new(EvidenceKind::Context, name, line));
            }
            if facts.jobs.get(name).is_some_and(|job| job.is_retried) {
                let line = format!("a task of the job {name} fails and is retried again and again");
                found.push(Evidence::new(EvidenceKind::Context, name, line));
            }
        }
        doubt(verdict, &[&found[..], &requests[..]].concat(), facts, implicated);

        // Requests are seen where they enter, and are a load on everything below that.
        for fact in requests.iter_mut().filter(|_| verdict.is_slow) {
            if facts.graph.downstream(&fact.subject).contains(verdict.origin.as_str()) {
                fact.subject.clone_from(&verdict.origin);
            }
        }
        found.splice(..0, requests);

        let mut used = Vec::from_iter(facts.graph.downstream(&verdict.origin));
        used.retain(|name| are_siblings(facts.jobs, name, &verdict.origin));
        self.conditions.attach(verdict, &used, facts.jobs, facts.now_ms);
        verdict.add(found);
        if verdict.is_slow {
            crate::databases::explain_statements(&self.databases, &mut verdict.facts);
        }

        let has_queue = self.interior.queue(&verdict.origin).is_some();
        verdict.add(crate::capacity::examine(verdict, facts, has_queue));
    }
}

/// Weakens a verdict that has only symptoms against its origin.
fn doubt(
    verdict: &mut ServiceVerdict,
    found: &[Evidence],
    facts: &Facts<'_>,
    implicated: &BTreeSet<String>,
) {
    let origin = verdict.origin.clone();
    let is_cause = |fact: &Evidence| fact.kind.is_cause() && fact.subject == origin;
    if implicated.contains(&origin) || found.iter().any(is_cause) {
        return;
    }
    let leads =
        found.iter().filter(|fact| fact.kind.is_cause() || fact.kind == EvidenceKind::Change);
    let suspected = BTreeSet::from_iter(leads.map(|fact| fact.subject.as_str()));
    let points_away = !suspected.is_empty() && !suspected.contains(origin.as_str());
    let has_evidence = has_own_error(verdict) || facts.is_busy(verdict);
    // With advice, it names a change or a second candidate already.
    let has_advice = verdict.facts.iter().any(|fact| !fact.remedy.is_empty());
    let needs_rival = verdict.is_slow && points_away && !has_evidence && !has_advice;
    match facts.graph.callees(&origin).into_iter().find(|peer| suspected.contains(*peer)) {
        Some(peer) if needs_rival => facts.add_rival(verdict, peer),
        _ => verdict.is_probable &= has_evidence && !points_away,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::causes::{JobFacts, Onset};
    use synod_diagnose::QuotedError;
    use synod_diagnose_ranker::CallGraph;
    use synod_jobs::digest::{CommandRun, ProgramUsage, TaskDigest};
    use synod_promql::{Matcher, Series, SeriesSource};

    /// Returns the report on a shop whose web calls db, and which has a further `job`.
    fn report(
        inspector: &Inspector,
        job: JobFacts,
        verdicts: Vec<ServiceVerdict>,
    ) -> MonitorFindings {
        let mut jobs = Jobs::from([("web", "shop"), ("db", "shop"), ("wiki", "other")].map(
            |(name, application)| {
                (
                    name.to_owned(),
                    JobFacts {
                        application: application.into(),
                        is_service: true,
                        ..JobFacts::default()
                    },
                )
            },
        ));
        jobs.insert("mail".into(), JobFacts { application: "shop".into(), ..job });
        let graph = CallGraph::new([("web", "db")]);
        let activity = Activity::default();
        let deviations = BTreeMap::new();
        let facts = Facts {
            graph: &graph,
            jobs: &jobs,
            activity: &activity,
            deviations: &deviations,
            periods: &Default::default(),
            now_ms: 930_000,
        };
        let mut found = MonitorFindings { verdicts, ..MonitorFindings::default() };
        for verdict in &mut found.verdicts {
            if let Some(frozen) = inspector.frozen(verdict, &facts) {
                let onset = Onset { noticed_ms: verdict.since_ms, began_ms: verdict.since_ms };
                facts.place(verdict, onset, None, Some(frozen));
            }
        }
        inspector.report(&mut found, &facts, &BTreeSet::new());
        found
    }

    /// Completes a verdict on web, which has been slow for 30 s.
    fn completed(interior: Interior, job: JobFacts, error: Option<&str>) -> ServiceVerdict {
        let quote = |message: &str| QuotedError {
            service: "web".into(),
            message: message.into(),
            count: 9,
            ..QuotedError::default()
        };
        let verdict = ServiceVerdict {
            origin: "web".into(),
            affected: vec!["web".into()],
            related: ["web", "db", "wiki", "mail"].map(String::from).into(),
            errors: Vec::from_iter(error.map(quote)),
            is_probable: true,
            is_slow: true,
            since_ms: 900_000,
            ..ServiceVerdict::default()
        };
        report(&Inspector { interior, ..Inspector::default() }, job, vec![verdict])
            .verdicts
            .remove(0)
    }

    fn verdict(interior: Interior) -> ServiceVerdict {
        completed(interior, JobFacts::default(), None)
    }

    struct NoSeries;

    impl SeriesSource for NoSeries {
        fn select(&self, _: &[Matcher], _: i64, _: i64) -> Result<Vec<Series>, String> {
            Ok(Vec::new())
        }
    }

    /// Returns the report after some `rounds` with a changed page. The job mail came just before them.
    fn after_change(rounds: u64, change: fn(Tally) -> Tally) -> MonitorFindings {
        let usual = Tally { requests: 9.0, served: 9.0, bytes: 9e3, ms: 180.0, ..Tally::default() };
        let mut inspector = Inspector::default();
        for round in 0..30 + rounds {
            let tally = if round < 30 { usual } else { change(usual) };
            let rows =
                vec![(Facet::All, String::new(), tally), (Facet::Page, "GET /cart".into(), tally)];
            inspector.traffic =
                vec![TrafficDigest { service: "web".into(), rows, failures: Vec::new() }];
            let mut reader = Reader::new(&NoSeries, round * 10_000);
            assert!(inspector.observe(&mut reader, &Activity::default(), &[]).is_empty());
        }
        report(&inspector, JobFacts { began_ms: Some(280_000), ..JobFacts::default() }, Vec::new())
    }

    #[test]
    fn regression_is_listed_with_its_change_until_it_is_usual() {
        let slower = |usual: Tally| Tally { ms: 1_800.0, ..usual };
        let found = after_change(100, slower);
        let expected = "a page of web (GET /cart) takes 200 ms, usually 20 ms; the job mail began 20 s before that";
        assert_eq!((&*found.anomalies[0].to_string(), found.lost_pages.len()), (expected, 0));
        assert!(after_change(400, slower).is_empty());
        let blank = after_change(9, |usual| Tally { blank: 9.0, bytes: 0.0, ..usual });
        assert!(blank.lost_pages.contains("web"), "{blank:?}");
    }

    #[test]
    fn origin_is_probable_only_with_evidence_against_it() {
        let errors = [None, Some("Read timed out"), Some("KeyError")];
        let found = errors
            .map(|error| completed(Interior::default(), JobFacts::default(), error).is_probable);
        assert_eq!(found, [false, false, true]);
    }

    #[test]
    fn job_that_keeps_failing_is_named() {
        let lines = |failures, is_retried| {
            completed(
                Interior::default(),
                JobFacts { failures, is_retried, ..JobFacts::default() },
                None,
            )
            .sentences()
            .evidence
        };
        assert!(lines(1, false).is_empty());
        assert_eq!(lines(2, false), ["the last 2 runs of the job mail have failed"]);
        assert_eq!(lines(0, true), ["a task of the job mail fails and is retried again and again"]);
    }

    #[test]
    fn only_a_process_that_stopped_with_the_incident_moves_the_origin() {
        let origin = |stopped_ms| {
            let programs = vec![ProgramUsage { stopped_ms, ..ProgramUsage::default() }];
            let tasks = vec![TaskDigest { job: "db".into(), programs, backlog: 0 }];
            verdict(Interior { tasks, ..Interior::default() }).origin
        };
        assert_eq!([4_000, 50_000, 800_000].map(origin), ["web", "db", "web"]);
    }

    #[test]
    fn command_in_a_dependency_makes_it_a_second_candidate() {
        let after = |job: &str, began_ms| {
            let job = job.into();
            let program = "mysql".into();
            let ended_ms = Some(began_ms);
            let commands =
                vec![CommandRun { job, program, user: None, is_own: false, began_ms, ended_ms }];
            verdict(Interior { commands, ..Interior::default() })
        };
        let found = after("db", 880_000);
        assert!(
            !found.is_probable && found.sentences().summary.ends_with("at web or at db"),
            "{found:?}"
        );
        let expected =
            "a command in an instance of db (mysql) was started 20 s before the incident";
        assert_eq!(found.sentences().evidence, [expected]);
        assert!(!after("web", 880_000).is_probable, "a command proves nothing");
        for unrelated in [after("db", 100_000), after("db", 910_000), after("wiki", 880_000)] {
            assert!(
                unrelated.sentences().undo.is_empty() && unrelated.sentences().evidence.is_empty(),
                "{unrelated:?}"
            );
        }
    }

    #[test]
    fn large_page_is_slow_only_if_the_service_works_for_it() {
        let harms = |busy_cores: f64| {
            let mut inspector = Inspector::default();
            let mut activity = Activity::default();
            let mut found = Vec::new();
            for round in 0..37 {
                let (cores, bytes, ms) =
                    if round < 30 { (0.01, 6e4, 300.0) } else { (busy_cores, 2e7, 3e4) };
                activity.observe(&[(("web".to_owned(), Measure::Cores), cores)].into());
                let tally = Tally { requests: 6.0, served: 6.0, bytes, ms, ..Tally::default() };
                let rows =
                    vec![(Facet::All, String::new(), tally), (Facet::Page, "GET /a".into(), tally)];
                inspector.traffic =
                    vec![TrafficDigest { service: "web".into(), rows, ..TrafficDigest::default() }];
                let mut reader = Reader::new(&NoSeries, round * 10_000);
                found = inspector.observe(&mut reader, &activity, &[]);
            }
            found.len()
        };
        assert_eq!([0.02, 0.6].map(harms), [0, 1]);
    }
}
