//! Corrects a verdict's origin with facts that the ranker cannot weigh: what the errors say, who waits
//! for whom, and what was stopped or released.

use crate::activity::{Activity, Measure};
use crate::causes::{Jobs, Onset, PROMPT_MS};
use crate::service_signals::DEMAND_SIGNAL;
use std::collections::{BTreeMap, BTreeSet};
use synod_diagnose::{QuotedError, ServiceVerdict, Suspect, is_outside};
use synod_diagnose_ranker::CallGraph;

/// Rarer errors do not move the origin.
const ERRORS_MIN: u64 = 3;
/// A shorter message is contained in another by chance.
const QUOTE_BYTES_MIN: usize = 16;
/// A service waits for a peer if this many more than twice the usual connections do.
const WAITING_MIN: f64 = 0.75;
/// A service that uses this many cores, and three times as many as usual, is itself the bottleneck.
const BUSY_CORES: f64 = 0.5;
/// How runtimes and HTTP clients say that the other end of a call has failed.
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

/// What is known besides the verdict.
pub(crate) struct Facts<'a> {
    pub graph: &'a CallGraph<'a>,
    pub jobs: &'a Jobs,
    pub activity: &'a Activity,
    /// The strongest deviations of each service.
    pub deviations: &'a BTreeMap<String, Vec<String>>,
    pub now_ms: u64,
}

/// A better origin, and the reason for it. The reason is empty if other lines give it.
type Move = (String, String);

fn says(error: &QuotedError, phrases: &[&str]) -> bool {
    let message = error.message.to_lowercase();
    phrases.iter().any(|phrase| message.contains(phrase))
}

fn errors_of<'v>(verdict: &'v ServiceVerdict, service: &str) -> Vec<&'v QuotedError> {
    verdict.errors.iter().filter(|e| e.service == service && e.count >= ERRORS_MIN).collect()
}

impl Facts<'_> {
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
    fn stopped(&self, verdict: &ServiceVerdict, onset: Onset) -> Option<Move> {
        let mut below = verdict
            .affected
            .iter()
            .flat_map(|name| self.graph.downstream(name).into_iter().chain([name.as_str()]));
        let is_recent = |absent_ms| self.now_ms + 2 * PROMPT_MS >= onset.began_ms + absent_ms;
        let name = below.find(|name| {
            self.jobs.get(*name).is_some_and(|job| job.is_service && job.is_stopped)
                && self.activity.absent_ms(name).is_some_and(is_recent)
        })?;
        Some((name.into(), format!("{name} was stopped")))
    }

    /// Finds the peer for which unusually many of a service's connections wait.
    fn awaited(&self, service: &str) -> Option<Move> {
        let (usual_cores, cores) = self.activity.compare(service, Measure::Cores)?;
        // A service that has multiplied its calls waits for the peer that it overloads.
        if self.is_demanding(service) || cores >= BUSY_CORES.max(3.0 * usual_cores) {
            return None;
        }
        let waits = self.graph.callees(service).into_iter().filter_map(|peer| {
            let (usual, now) = self.activity.compare(service, Measure::WaitingFor(peer.into()))?;
            (now >= 2.0 * usual + WAITING_MIN).then_some((peer, now - usual))
        });
        let (peer, _) = waits.max_by(|a, b| a.1.total_cmp(&b.1))?;
        Some((peer.into(), format!("{service} waits for responses of {peer}")))
    }

    /// Returns whether a service calls no other, and its own requests or queries fail or are slow.
    fn is_failing_leaf(&self, verdict: &ServiceVerdict, service: &str) -> bool {
        verdict.affected.iter().any(|name| name == service)
            && self.graph.callees(service).is_empty()
            && !self.graph.callers(service).is_empty()
    }

    /// Finds the only peer that is measured to fail. That is current, whereas quoted errors may belong
    /// to an earlier fault.
    fn failing(&self, verdict: &ServiceVerdict, service: &str) -> Option<Move> {
        let mut peers = self.graph.callees(service);
        peers.retain(|peer| self.is_failing_leaf(verdict, peer));
        let [peer] = peers[..] else { return None };
        // A service that has multiplied its calls may have caused that.
        (!self.is_demanding(service)).then(|| (peer.into(), String::new()))
    }

    fn is_demanding(&self, service: &str) -> bool {
        self.deviations
            .get(service)
            .into_iter()
            .flatten()
            .any(|line| line.starts_with(DEMAND_SIGNAL))
    }

    /// Finds the peer that a service's errors come from.
    fn blamed(&self, verdict: &ServiceVerdict, service: &str) -> Option<Move> {
        let (own, peers) = (errors_of(verdict, service), self.graph.callees(service));
        let has_failed_calls = own.iter().any(|error| says(error, &CALL_FAILURES));
        for &peer in &peers {
            let theirs = errors_of(verdict, peer);
            let is_repeated = |error: &&QuotedError| {
                let text = error.message.split_once(": ").map_or(&*error.message, |(_, text)| text);
                text.len() >= QUOTE_BYTES_MIN && own.iter().any(|own| own.message.contains(text))
            };
            if theirs.iter().any(is_repeated) {
                return Some((peer.into(), format!("{service} logs the same error as {peer}")));
            }
            // A proxy passes errors on, and logs only that its calls have failed.
            let is_proxy = peers.len() == 1 && (own.is_empty() || has_failed_calls);
            if is_proxy && !theirs.is_empty() && !self.graph.callees(peer).is_empty() {
                return Some((peer.into(), String::new()));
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
            return Some(((*peer).into(), format!("the errors of its callers name {peer}")));
        }
        // A client passes on its server's complaint, often without the server's name.
        let is_full = |name: &str| {
            self.deviations.get(name).into_iter().flatten().any(|line| line.contains(MEMORY))
        };
        if own.iter().any(|error| says(error, &[MEMORY]))
            && !is_full(service)
            && !verdict.impact.contains(MEMORY)
            && let Some(peer) = peers.iter().find(|peer| is_full(peer))
        {
            let reason = format!(
                "the errors of {service} are about memory, and only that of {peer} is unusual"
            );
            return Some(((*peer).into(), reason));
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
            return Some(((*host).into(), reason));
        }
        let [host] = hosts[..] else { return None };
        let is_http =
            |error: &&QuotedError| says(error, &CALL_FAILURES) && says(error, &HTTP_FAILURES);
        // Its HTTP calls to other services are counted, and would make those affected.
        let is_explained =
            self.graph.callees(service).iter().any(|peer| verdict.involves(peer) && *peer != host);
        (own.iter().any(is_http) && !is_explained).then(|| {
            (host.into(), format!("calls of {service} fail, and {host} is the only outside host that it is known to call"))
        })
    }

    /// Finds the only caller whose credentials the origin rejects.
    fn rejected(&self, verdict: &ServiceVerdict, origin: &str) -> Option<Move> {
        let is_rejected =
            |name: &&str| errors_of(verdict, name).iter().any(|e| says(e, &BAD_CREDENTIALS));
        let callers: Vec<&str> =
            self.graph.callers(origin).into_iter().filter(is_rejected).collect();
        let [caller] = callers[..] else { return None };
        Some((
            caller.into(),
            format!("{origin} rejects the credentials of {caller}, and of no other caller"),
        ))
    }

    /// Finds a service that was released just before the harm, unless the origin was too.
    fn released(&self, verdict: &ServiceVerdict, origin: &str, onset: Onset) -> Option<String> {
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
        (!is_released(&origin)).then(|| (*name).into())
    }

    /// Moves the verdict's origin to where the facts point.
    pub fn place(&self, verdict: &mut ServiceVerdict, onset: Onset) {
        let mut best = (verdict.origin.clone(), String::new());
        if let Some(stopped) = self.stopped(verdict, onset) {
            best = stopped;
        } else {
            let mut seen = BTreeSet::from([best.0.clone()]);
            while let Some(next) = self
                .failing(verdict, &best.0)
                .or_else(|| self.awaited(&best.0))
                .or_else(|| self.blamed(verdict, &best.0))
                && seen.insert(next.0.clone())
            {
                best = next;
            }
            let caller = self.rejected(verdict, &best.0);
            if let Some((caller, _)) = &caller {
                verdict.undo =
                    format!("give {caller} the user and password that its database has now");
            }
            // The way in which a release fails is still worth telling.
            let released = || Some((self.released(verdict, &best.0, onset)?, best.1.clone()));
            best = caller.or_else(released).unwrap_or(best);
        }
        let (origin, reason) = best;
        if origin != verdict.origin {
            self.move_origin(verdict, origin);
        }
        verdict.evidence.splice(..0, (!reason.is_empty()).then_some(reason));
        if is_outside(&verdict.origin) {
            verdict.blind_spots = vec![format!("anything inside {}", verdict.origin)];
        }
    }

    fn move_origin(&self, verdict: &mut ServiceVerdict, origin: String) {
        let evidence = self.deviations.get(&origin).cloned().unwrap_or_default();
        let former = std::mem::replace(&mut verdict.origin, origin.clone());
        verdict.runners_up.retain(|line| !line.starts_with(&format!("{origin}: ")));
        let strongest = self.deviations.get(&former).and_then(|lines| lines.first());
        verdict.runners_up.splice(..0, strongest.map(|line| format!("{former}: {line}")));
        verdict.runners_up.truncate(2);
        verdict.blind_spots.retain(|line| !line.split(' ').any(|word| word == former));
        let harm = verdict.summary.split(". ").next().unwrap_or_default();
        verdict.summary = format!("{harm}. The problem may begin at {origin}");
        verdict.is_probable = false;
        let known = verdict.suspects.iter().position(|suspect| suspect.service == origin);
        let suspect = known.map(|index| verdict.suspects.remove(index));
        let new = || Suspect { service: origin.clone(), impact: None, evidence: evidence.clone() };
        verdict.suspects.insert(0, suspect.unwrap_or_else(new));
        verdict.errors.sort_by_key(|error| error.service != origin);
        verdict.evidence = evidence;
        verdict.related.insert(origin);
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
        deviations: BTreeMap<String, Vec<String>>,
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
                affected: [vec!["nginx".into()], self.affected.clone()].concat(),
                errors: errors.iter().map(error).collect(),
                ..ServiceVerdict::default()
            };
            let Shop { jobs, activity, deviations, .. } = self;
            let facts = Facts { graph: &graph, jobs, activity, deviations, now_ms: NOW_MS };
            facts.place(&mut verdict, Onset { noticed_ms: NOW_MS, began_ms: NOW_MS });
            verdict.origin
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
        let named = [("web", "redis.exceptions.ResponseError")];
        assert_eq!(shop.origin("web", &named), "web", "redis looks as usual");
        shop.deviations.insert("redis".into(), vec!["memory".into()]);
        assert_eq!(shop.origin("web", &named), "redis");
        let unnamed = [("web", "out of memory")];
        assert_eq!(shop.origin("web", &unnamed), "redis");
        shop.deviations.insert("web".into(), vec!["memory".into()]);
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
    fn service_that_waits_is_a_victim_unless_it_is_busy_or_always_waits() {
        let origin = |usual, cores| {
            Shop::default().measured(20, 0.05, usual).measured(2, cores, 4.0).origin("web", &[])
        };
        assert_eq!([origin(0.1, 0.01), origin(0.1, 0.9), origin(4.0, 0.01)], ["db", "web", "web"]);
    }

    #[test]
    fn stopped_dependency_is_the_origin() {
        let mut shop = Shop::default().measured(9, 0.05, 0.0).released("web", 900);
        assert_eq!(shop.origin("nginx", &[]), "nginx");
        shop.jobs.values_mut().for_each(|job| job.is_stopped = true);
        assert_eq!(shop.origin("nginx", &[]), "web");
    }
}
