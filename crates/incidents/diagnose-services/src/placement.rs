//! Chooses a verdict's origin. The ranker's choice stands unless there is a lead: a fact that it cannot
//! weigh, such as what the errors say, who waits for whom, or what was stopped or released.
//!
//! **Invariant**: the origin is the subject of the strongest lead, in the order of [`Evidence::rank`].

use crate::activity::{Activity, Measure};
use crate::causes::{Jobs, Onset, PROMPT_MS};
use crate::periods::Periods;
use std::collections::{BTreeMap, BTreeSet};
use synod_diagnose::{Evidence, EvidenceKind, QuotedError, ServiceVerdict, is_outside};
use synod_diagnose_comparison::{Explanation, LeadingError};
use synod_diagnose_ranker::CallGraph;

/// Rarer errors do not move the origin.
const ERRORS_MIN: u64 = 3;
/// A shorter message is contained in another by chance.
const QUOTE_BYTES_MIN: usize = 16;
/// How runtimes and HTTP clients say that the other end of a call has failed. The look-ups and
/// connections of a plain process are not recorded, so only its errors show their failures.
const CALL_FAILURES: [&str; 20] = [
    "connection refused",
    "connection reset",
    "connection closed",
    "closed connection",
    "econn",
    "etimedout",
    "timed out",
    "deadline exceeded",
    "unreachable",
    "no route to host",
    "name resolution",
    "service not known",
    "no such host",
    "certificate verify",
    "httperror",
    "http error",
    "urlerror",
    "bad gateway",
    "service unavailable",
    "too many requests",
];
/// Those of them that only an HTTP client reports.
const HTTP_FAILURES: [&str; 3] = ["http", "urlerror", "urlopen"];
const MEMORY: &str = "memory";
/// How databases say that a caller's credentials are wrong.
const BAD_CREDENTIALS: [&str; 4] =
    ["authentication failed", "access denied for", "wrongpass", "noauth"];
/// How servers say that they accept no more connections.
const NO_CONNECTIONS: [&str; 4] =
    ["too many connections", "too many clients", "connection slots", "max number of clients"];

/// What is known besides the verdict.
pub(crate) struct Facts<'a> {
    pub graph: &'a CallGraph<'a>,
    pub jobs: &'a Jobs,
    pub activity: &'a Activity,
    /// The strongest deviations of each service.
    pub deviations: &'a BTreeMap<String, Vec<Evidence>>,
    pub periods: &'a Periods,
    pub now_ms: u64,
}

/// Returns a sign that the harm of a service comes from its peer. It has no words if other facts say so.
fn trace(service: &str, peer: &str, words: impl Into<String>) -> Evidence {
    Evidence::new(EvidenceKind::Trace, service, words).pointing_to(peer)
}

fn says(error: &QuotedError, phrases: &[&str]) -> bool {
    let message = error.message.to_lowercase();
    phrases.iter().any(|phrase| message.contains(phrase))
}

fn errors_of<'v>(verdict: &'v ServiceVerdict, service: &str) -> Vec<&'v QuotedError> {
    verdict.errors.iter().filter(|e| e.service == service && e.count >= ERRORS_MIN).collect()
}

/// Returns whether an error is about the other end of a call, and not about the program's own code.
pub(crate) fn is_about_peer(message: &str) -> bool {
    let message = message.to_lowercase();
    let mut phrases = CALL_FAILURES.iter().chain(&BAD_CREDENTIALS).chain(&NO_CONNECTIONS);
    phrases.any(|phrase| message.contains(phrase))
}

/// Returns whether the origin logs an error that is not about the other end of a call.
pub(crate) fn has_own_error(verdict: &ServiceVerdict) -> bool {
    errors_of(verdict, &verdict.origin).into_iter().any(|error| !says(error, &CALL_FAILURES))
}

/// Puts the errors that account for the present failures before the others of their services, whose
/// fault may have been repaired.
fn prefer_errors(verdict: &mut ServiceVerdict, leading: &[LeadingError]) {
    for LeadingError { service, id, share } in leading {
        let is_leading = |error: &QuotedError| error.service == *service && error.id == *id;
        let Some(index) = verdict.errors.iter().position(is_leading) else { continue };
        let message = verdict.errors[index].message.clone();
        if crate::errors::repeats_status(&message) {
            continue;
        }

        let first = verdict.errors.iter().position(|error| error.service == *service);
        verdict.errors.swap(index, first.unwrap_or(index));

        let is_own =
            |fact: &&mut Evidence| fact.kind == EvidenceKind::Error && fact.is_owned_by(service);
        for fact in verdict.facts.iter_mut().filter(is_own) {
            if fact.quote == message {
                // The harm that it causes may have begun after the incident.
                fact.since_ms = fact.since_ms.min(Some(verdict.since_ms));
                fact.surprise = fact.surprise.max(Evidence::NEW * share);
            } else {
                fact.surprise /= 2.0;
            }
        }
    }
}

impl Facts<'_> {
    pub fn deviations_of(&self, service: &str) -> &[Evidence] {
        self.deviations.get(service).map_or(&[], Vec::as_slice)
    }

    fn deviates(&self, service: &str, kind: EvidenceKind) -> bool {
        self.deviations_of(service).iter().any(|fact| fact.kind == kind)
    }

    pub fn restart_advice(&self, service: &str) -> String {
        crate::causes::restart_advice(self.jobs, service)
    }

    /// Returns whether two services are of different applications, neither depends on the other, and
    /// nothing is wrong with a dependency of both.
    pub fn are_strangers(&self, one: &str, other: &str) -> bool {
        let jobs = self.jobs.get(one).zip(self.jobs.get(other));
        let [ours, theirs] = [one, other].map(|name| self.graph.downstream(name));
        let is_faulty = |peer: &&str| {
            self.deviations.contains_key(*peer)
                || self.activity.absent_ms(peer).is_some_and(|ms| ms > 0)
        };
        jobs.is_some_and(|(a, b)| a.application != b.application)
            && !ours.contains(other)
            && !theirs.contains(one)
            && !ours.intersection(&theirs).any(is_faulty)
    }

    /// Returns whether an error has a peer's host, or its name within its application, as a word.
    fn names(&self, error: &QuotedError, peer: &str) -> bool {
        let application = self.jobs.get(peer).map(|job| format!("{}-", job.application));
        let name = match peer.rsplit_once(':') {
            Some((host, _)) => host,
            None => application.and_then(|prefix| peer.strip_prefix(&prefix)).unwrap_or(peer),
        };
        let message = error.message.to_lowercase();
        message.match_indices(name).any(|(start, _)| {
            !message[..start].ends_with(char::is_alphanumeric)
                && !message[start + name.len()..].starts_with(char::is_alphanumeric)
        })
    }

    /// Finds a dependency that was stopped just before the harm.
    fn stopped(&self, verdict: &ServiceVerdict, onset: Onset) -> Option<Evidence> {
        let mut below = verdict
            .affected
            .iter()
            .flat_map(|name| self.graph.downstream(name).into_iter().chain([name.as_str()]));
        let is_recent = |absent_ms| self.now_ms + 2 * PROMPT_MS >= onset.began_ms + absent_ms;
        let name = below.find(|name| {
            self.jobs.get(*name).is_some_and(|job| job.is_service && job.is_stopped)
                && self.activity.absent_ms(name).is_some_and(is_recent)
        })?;
        Some(
            Evidence::new(EvidenceKind::Outage, name, format!("{name} was stopped"))
                .with_label("a stopped service"),
        )
    }

    /// Names a second candidate, and the command that tells it from the origin.
    pub fn add_rival(&self, verdict: &mut ServiceVerdict, rival: &str) {
        let origin = verdict.origin.as_str();
        let is_caller = self.graph.callees(origin).contains(&rival);
        let (caller, peer) = if is_caller { (origin, rival) } else { (rival, origin) };

        let job = self.jobs.get(caller);
        let target = job.map(|job| synod_advice::service(&job.application, caller));
        let remedy = format!(
            "watch {}: if connections keep waiting for {peer}, the problem is there, and otherwise in {caller}",
            synod_advice::top(target.as_deref().unwrap_or(caller))
        );

        let fact = Evidence::new(EvidenceKind::Rival, origin, "").pointing_to(rival);
        verdict.facts.push(fact.with_remedy(remedy));
        verdict.add_candidate(rival);
        verdict.is_probable = false;
    }

    /// Returns whether a service calls no other, and its own requests or queries fail or are slow.
    fn is_failing_leaf(&self, verdict: &ServiceVerdict, service: &str) -> bool {
        verdict.affected.iter().any(|name| name == service)
            && self.graph.callees(service).is_empty()
            && !self.graph.callers(service).is_empty()
    }

    /// Finds the only peer that is measured to fail. That is current, whereas quoted errors may belong
    /// to an earlier fault.
    fn failing(&self, verdict: &ServiceVerdict, service: &str) -> Option<Evidence> {
        let mut peers = self.graph.callees(service);
        peers.retain(|peer| self.is_failing_leaf(verdict, peer));
        let [peer] = peers[..] else { return None };
        // A service that has multiplied its calls may have caused that.
        (!self.deviates(service, EvidenceKind::Demand)).then(|| trace(service, peer, ""))
    }

    /// Finds the peer that a service's errors come from.
    fn blamed(&self, verdict: &ServiceVerdict, service: &str) -> Option<Evidence> {
        let own = errors_of(verdict, service);
        let peers = self.graph.callees(service);
        let has_failed_calls = own.iter().any(|error| says(error, &CALL_FAILURES));
        for &peer in &peers {
            let theirs = errors_of(verdict, peer);
            let is_repeated = |error: &&QuotedError| {
                let text = error.message.split_once(": ").map_or(&*error.message, |(_, text)| text);
                text.len() >= QUOTE_BYTES_MIN && own.iter().any(|own| own.message.contains(text))
            };
            if theirs.iter().any(is_repeated) {
                return Some(trace(
                    service,
                    peer,
                    format!("{service} logs the same error as {peer}"),
                ));
            }
            // A proxy passes errors on, and logs only that its calls have failed.
            let is_proxy = peers.len() == 1 && (own.is_empty() || has_failed_calls);
            if is_proxy && !theirs.is_empty() && !self.graph.callees(peer).is_empty() {
                return Some(trace(service, peer, ""));
            }
        }
        let is_named = |peer: &&&str| {
            // Another caller's client may name the peer, if this one's does not.
            let callers = self.graph.callers(peer);
            let mut errors = verdict.errors.iter().filter(|e| callers.contains(&&*e.service));
            let has_changed =
                is_outside(peer) || has_failed_calls || self.deviations.contains_key(**peer);
            !own.is_empty() && has_changed && errors.any(|error| self.names(error, peer))
        };
        if let Some(peer) = peers.iter().find(is_named) {
            return Some(trace(service, peer, format!("the errors of its callers name {peer}")));
        }
        // A client passes on its server's complaint, often without the server's name.
        let is_full = |name: &str| {
            // A program may export a metric of its memory.
            self.deviates(name, EvidenceKind::Memory)
                || self.deviations_of(name).iter().any(|fact| fact.quote.contains(MEMORY))
        };
        if own.iter().any(|error| says(error, &[MEMORY]))
            && !is_full(service)
            && !verdict.has_fact(EvidenceKind::MemoryKills)
            && let Some(peer) = peers.iter().find(|peer| is_full(peer))
        {
            let reason = format!(
                "the errors of {service} are about memory, and only that of {peer} is unusual"
            );
            return Some(trace(service, peer, reason));
        }
        let hosts: Vec<&str> = peers.into_iter().filter(|peer| is_outside(peer)).collect();
        let has_surged = |host: &&&str| {
            let open = self.activity.compare(service, Measure::OpenTo((**host).into()));
            !own.is_empty() && open.is_some_and(|(usual, now)| now >= 3.0 * (usual + 1.0))
        };
        if let Some(host) = hosts.iter().find(has_surged) {
            let reason = format!(
                "the connections of {service} to {host} have multiplied since its errors began"
            );
            return Some(trace(service, host, reason));
        }
        let [host] = hosts[..] else { return None };
        let is_http =
            |error: &&QuotedError| says(error, &CALL_FAILURES) && says(error, &HTTP_FAILURES);
        // Its HTTP calls to other services are counted, and would make those affected.
        let is_explained =
            self.graph.callees(service).iter().any(|peer| verdict.involves(peer) && *peer != host);
        (own.iter().any(is_http) && !is_explained).then(|| {
            trace(service, host, format!("calls of {service} fail, and {host} is the only outside host that it is known to call"))
        })
    }

    /// Finds the only caller whose credentials the origin rejects.
    fn rejected(&self, verdict: &ServiceVerdict, origin: &str) -> Option<Evidence> {
        let is_rejected =
            |name: &&str| errors_of(verdict, name).iter().any(|e| says(e, &BAD_CREDENTIALS));
        let callers: Vec<&str> =
            self.graph.callers(origin).into_iter().filter(is_rejected).collect();
        let [caller] = callers[..] else { return None };

        let words = format!("{origin} rejects the credentials of {caller}, and of no other caller");
        let remedy = format!("give {caller} the user and password that its database has now");
        let fact = Evidence::new(EvidenceKind::Obstacle, caller, words).naming(origin);
        Some(fact.with_label("rejected credentials").with_remedy(remedy))
    }

    /// Finds the caller that has taken most connections of a server that has none left, and leaves them idle.
    fn hoarder(&self, verdict: &ServiceVerdict, server: &str) -> Option<Evidence> {
        if !verdict.errors.iter().any(|error| says(error, &NO_CONNECTIONS)) {
            return None;
        }

        let callers = self.graph.callers(server);
        let open = |caller: &str| self.activity.latest(caller, Measure::OpenTo(server.into()));
        let total: f64 = callers.iter().map(|caller| open(caller)).sum();

        callers.into_iter().find_map(|caller| {
            let (usual, now) = self.activity.compare(caller, Measure::OpenTo(server.into()))?;
            let idle = now - self.activity.latest(caller, Measure::WaitingFor(server.into()));
            let (job, theirs) = self.jobs.get(caller).zip(self.jobs.get(server))?;
            let is_sibling = job.is_service && job.application == theirs.application;
            if !is_sibling || idle <= total / 2.0 || now < 2.0 * (usual + 1.0) {
                return None;
            }

            let words = format!(
                "{caller} holds {now:.0} of the {total:.0} connections to {server}, usually {usual:.0}, and leaves none for others"
            );
            let fact = Evidence::new(EvidenceKind::Obstacle, caller, words).naming(server);
            Some(fact.with_label("leaked connections").with_remedy(self.restart_advice(caller)))
        })
    }

    /// Finds a service that was released just before the harm, unless the origin was too.
    fn released(&self, verdict: &ServiceVerdict, origin: &str, onset: Onset) -> Option<Evidence> {
        // Rolling one service back must not pass the blame to the next.
        let is_released = |name: &&str| {
            self.jobs
                .get(*name)
                .is_some_and(|job| job.is_service && onset.follows_any(job, PROMPT_MS))
        };
        let mut chain = self.graph.upstream(origin);
        chain.extend(self.graph.downstream(origin));
        // A worker gets its work from the services with which it shares a queue.
        if self.graph.callers(origin).is_empty() {
            chain.extend(
                self.graph.callees(origin).iter().flat_map(|queue| self.graph.callers(queue)),
            );
        }
        // If a whole application was released, the measurements must tell its services apart.
        let released: Vec<&str> = chain.into_iter().filter(is_released).collect();
        let fails_itself = verdict.affected.iter().any(|name| name == origin)
            && (!errors_of(verdict, origin).is_empty() || self.is_failing_leaf(verdict, origin));
        let with_errors =
            released.iter().find(|name| !fails_itself && !errors_of(verdict, name).is_empty());
        let name = with_errors.or(released.first().filter(|_| released.len() == 1))?;
        (!is_released(&origin)).then(|| Evidence::new(EvidenceKind::Release, name, ""))
    }

    /// Follows the errors from a service down the calls, and returns the last step.
    fn follow(&self, verdict: &ServiceVerdict, start: &String) -> Option<Evidence> {
        let mut seen = BTreeSet::from([start.clone()]);
        let mut last: Option<Evidence> = None;
        loop {
            let service = last.as_ref().map_or(start, |step| &step.subject);
            let step = self.failing(verdict, service).or_else(|| self.blamed(verdict, service));

            match step {
                Some(step) if seen.insert(step.subject.clone()) => last = Some(step),
                _ => return last,
            }
        }
    }

    /// Moves the verdict's origin to the strongest lead. The traffic has evidence against `accused`, and
    /// `frozen` is a process that a signal has stopped.
    pub fn place(
        &self,
        verdict: &mut ServiceVerdict,
        onset: Onset,
        accused: Option<String>,
        frozen: Option<Evidence>,
    ) {
        let Explanation { origin: compared, facts: explanation, errors } = self.explain(verdict);

        // Calls that are not recorded show only in errors, which lead on from where the comparison ends.
        let is_explained = verdict.is_slow && explanation.iter().any(|fact| fact.kind.is_cause());
        let further = self.follow(verdict, compared.as_ref().unwrap_or(&verdict.origin));
        let trail = match &compared {
            Some(origin) if is_explained || further.is_none() => Some(trace(origin, origin, "")),
            _ => further,
        };
        let end = trail.as_ref().map_or(&verdict.origin, |step| &step.subject).clone();

        // A service that is accused may itself be a victim of one that it calls.
        let accused = accused.filter(|name| !self.graph.downstream(name).contains(end.as_str()));
        let suspect = accused.as_ref().unwrap_or(&end);

        let leads = [
            self.stopped(verdict, onset),
            frozen,
            self.released(verdict, suspect, onset),
            self.rejected(verdict, suspect),
            self.hoarder(verdict, suspect),
            accused.as_ref().map(|name| Evidence::new(EvidenceKind::Obstacle, name, "")),
            trail,
        ];
        let mut leads = Vec::from_iter(leads.into_iter().flatten());
        Evidence::rank(&mut leads, None, verdict.since_ms);

        if let Some(strongest) = leads.first() {
            self.move_origin(verdict, &strongest.subject);
        }
        verdict.add(leads.into_iter().filter(|lead| !lead.words.is_empty()));
        verdict.add(explanation);

        prefer_errors(verdict, &errors);
        self.pass_on_errors(verdict);

        if is_outside(&verdict.origin) {
            let words = format!("anything inside {}", verdict.origin);
            verdict.facts.retain(|fact| fact.kind != EvidenceKind::BlindSpot);
            verdict.facts.push(Evidence::new(EvidenceKind::BlindSpot, &verdict.origin, words));
        }
    }

    /// Counts the errors of an origin's callers as its own, if it has none and calls nobody. Only they
    /// say how it fails.
    fn pass_on_errors(&self, verdict: &mut ServiceVerdict) {
        let origin = &verdict.origin;
        let has_errors = verdict.errors.iter().any(|error| error.service == *origin);

        // A caller's timeouts say nothing new about a service that is measured to be slow.
        let is_measured = verdict.is_slow && !is_outside(origin);
        if has_errors || is_measured || !self.graph.callees(origin).is_empty() {
            return;
        }

        let callers = self.graph.callers(origin);
        for fact in &mut verdict.facts {
            if fact.kind == EvidenceKind::Error && callers.iter().any(|name| fact.is_owned_by(name))
            {
                fact.subject.clone_from(origin);
            }
        }
    }

    fn move_origin(&self, verdict: &mut ServiceVerdict, origin: &str) {
        if verdict.origin == origin {
            return;
        }

        verdict.origin = origin.into();
        verdict.is_probable = false;
        verdict.candidates.retain(|name| name != origin);
        verdict.candidates.insert(0, origin.into());
        verdict.related.insert(origin.into());
        verdict.errors.sort_by_key(|error| error.service != origin);
        verdict.add(self.deviations_of(origin).to_vec());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::causes::JobFacts;

    const HOST: &str = "api.example.com:443";
    const NOW_MS: u64 = 1_000_000;

    #[derive(Default)]
    struct Shop {
        jobs: Jobs,
        activity: Activity,
        deviations: BTreeMap<String, Vec<Evidence>>,
        /// Besides nginx.
        affected: Vec<String>,
    }

    impl Shop {
        fn released(mut self, name: &str, ago_s: u64) -> Shop {
            let began_ms = Some(NOW_MS - ago_s * 1_000);
            self.jobs.insert(
                name.into(),
                JobFacts { is_service: true, began_ms, ..JobFacts::default() },
            );
            self
        }

        /// Adds rounds with web's cores, and its connections that wait for db.
        fn measured(mut self, rounds: usize, cores: f64, waiting: f64) -> Shop {
            let values = [(Measure::Cores, cores), (Measure::WaitingFor("db".into()), waiting)];
            let values = values.map(|(measure, value)| (("web".to_owned(), measure), value)).into();
            (0..rounds).for_each(|_| self.activity.observe(&values));
            self
        }

        fn origin(&self, ranked: &str, errors: &[(&str, &str)]) -> String {
            self.verdict("", ranked, errors).origin
        }

        fn verdict(&self, summary: &str, ranked: &str, errors: &[(&str, &str)]) -> ServiceVerdict {
            let calls = ["web", "worker"].map(|from| ["db", "redis", HOST].map(|to| (from, to)));
            let graph = CallGraph::new(calls.into_iter().flatten().chain([("nginx", "web")]));
            let error = |&(service, message): &(&str, &str)| QuotedError {
                service: service.into(),
                message: message.into(),
                count: 9,
                ..QuotedError::default()
            };
            let mut verdict = ServiceVerdict {
                origin: ranked.into(),
                headline: summary.into(),
                since_ms: NOW_MS,
                is_slow: !summary.is_empty(),
                affected: [self.affected.clone(), vec!["nginx".into()]].concat(),
                errors: errors.iter().map(error).collect(),
                ..ServiceVerdict::default()
            };
            let Shop { jobs, activity, deviations, .. } = self;
            let facts = Facts {
                graph: &graph,
                jobs,
                activity,
                deviations,
                periods: &Periods::new(),
                now_ms: NOW_MS,
            };
            facts.place(&mut verdict, Onset { noticed_ms: NOW_MS, began_ms: NOW_MS }, None, None);
            verdict
        }
    }

    #[test]
    fn errors_lead_to_the_peer_that_they_come_from() {
        let mut shop = Shop::default();
        let passed_on = [
            ("web", "DataError: the sequence is used up"),
            ("db", "ERROR: the sequence is used up"),
        ];
        assert_eq!(shop.origin("nginx", &passed_on), "db");
        assert_eq!(shop.origin("web", &[("web", "KeyError: 'id'"), passed_on[1]]), "web");
        assert_eq!(shop.origin("web", &[("web", "bad reply of api.example.com")]), HOST);
        assert_eq!(shop.origin("worker", &[("worker", "HTTPError: HTTP Error 503")]), HOST);
        assert_eq!(shop.origin("web", &[("web", "redis:6379: Connection refused")]), "redis");
        assert_eq!(shop.origin("web", &[("web", "lookup redis: no such host")]), "redis");
        let named = [("web", "redis.exceptions.ResponseError")];
        assert_eq!(shop.origin("web", &named), "web", "redis looks as usual");
        shop.deviations
            .insert("redis".into(), vec![Evidence::new(EvidenceKind::Memory, "redis", "")]);
        assert_eq!(shop.origin("web", &named), "redis");
        let unnamed = [("web", "out of memory")];
        assert_eq!(shop.origin("web", &unnamed), "redis");
        shop.deviations.insert("web".into(), vec![Evidence::new(EvidenceKind::Memory, "web", "")]);
        assert_eq!(shop.origin("web", &unnamed), "web");
    }

    #[test]
    fn peer_that_fails_now_outranks_the_errors_of_an_earlier_fault() {
        let mut shop = Shop::default().released("web", 20).released("worker", 20);
        shop.affected.push("redis".into());
        let earlier = ["web", "db"].map(|name| (name, "ERROR: the transaction is read-only"));
        assert_eq!(shop.origin("web", &earlier), "redis");
    }

    #[test]
    fn caller_is_the_origin_if_only_its_credentials_are_rejected() {
        let [db, web, worker] =
            ["db", "web", "worker"].map(|name| (name, "FATAL: password authentication failed"));
        assert_eq!(Shop::default().origin("db", &[db, web]), "web");
        assert_eq!(Shop::default().origin("db", &[db, web, worker]), "db");
    }

    #[test]
    fn only_a_prompt_release_moves_the_origin() {
        assert_eq!(Shop::default().released("web", 20).origin("db", &[]), "web");
        assert_eq!(Shop::default().released("web", 20).origin("worker", &[]), "web");
        assert_eq!(Shop::default().released("web", 200).origin("db", &[]), "db");
        assert_eq!(Shop::default().released("worker", 20).origin("web", &[]), "web");
        assert_eq!(Shop::default().released("web", 20).released("db", 20).origin("db", &[]), "db");
        let both = Shop::default().released("web", 20).released("worker", 20);
        assert_eq!([both.origin("db", &[]), both.origin("db", &[("web", "x")])], ["db", "web"]);
    }

    #[test]
    fn rollback_does_not_pass_the_blame_on() {
        let mut shop = Shop::default().released("web", 20).released("worker", 20);
        let worker = shop.jobs.get_mut("worker").unwrap();
        worker.earlier_ms.extend(worker.began_ms.replace(NOW_MS + 40_000));
        assert_eq!(shop.origin("worker", &[("worker", "KeyError")]), "worker");
    }

    #[test]
    fn rollback_is_not_blamed_for_the_next_fault() {
        let mut shop = Shop::default().released("worker", 50);
        assert_eq!(shop.origin("redis", &[]), "worker");
        shop.jobs.values_mut().for_each(|job| job.is_return = true);
        assert_eq!(shop.origin("redis", &[]), "redis");
    }

    #[test]
    fn slowness_begins_where_most_of_the_extra_time_goes() {
        let origin = |ranked, usually_waiting, cores, waiting| {
            let mut shop =
                Shop::default().measured(20, 0.05, usually_waiting).measured(2, cores, waiting);
            shop.affected.push("web".into());
            shop.verdict("Requests to web are slow", ranked, &[]).origin
        };

        assert_eq!(origin("web", 0.1, 0.01, 4.0), "db");
        assert_eq!(origin("db", 0.1, 0.9, 0.3), "web");
        assert_eq!(origin("web", 4.0, 0.01, 4.0), "web", "it always waits");
    }

    #[test]
    fn stopped_dependency_is_the_origin() {
        let mut shop = Shop::default().measured(9, 0.05, 0.0).released("web", 900);
        assert_eq!(shop.origin("nginx", &[]), "nginx");
        shop.jobs.values_mut().for_each(|job| job.is_stopped = true);
        assert_eq!(shop.origin("nginx", &[]), "web");
    }
}
