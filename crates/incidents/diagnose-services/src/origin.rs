//! Chooses the service or the host at which a case begins.
//!
//! **Invariant**: the origin is the subject of the strongest lead, in the order of [`Evidence::rank`].

use crate::case::Case;
use crate::detect::HarmKind;
use crate::evidence::errors::Quote;
use crate::messages::{is_failed_call, is_failed_http_call};
use crate::round::Scene;
use std::collections::BTreeSet;
use synod_diagnose::{Evidence, EvidenceKind, is_outside};
use synod_diagnose_comparison::{Explanation, LEAD_MS, PIECES_MIN};

/// A shorter message is contained in another by chance.
const QUOTE_BYTES_MIN: usize = 16;

/// Returns a sign that the harm of a service comes from its peer. It has no words if other facts say so.
fn trace(service: &str, peer: &str, words: impl Into<String>) -> Evidence {
    Evidence::new(EvidenceKind::Trace, service, words).pointing_to(peer)
}

struct Search<'a> {
    case: &'a Case,
    scene: &'a Scene<'a>,
    errors: &'a [Quote],
}

impl Search<'_> {
    /// Returns the messages that a service has logged too often for chance.
    fn messages(&self, service: &str) -> Vec<&str> {
        let own = self.errors.iter().filter(|quote| quote.error.service == service);
        let frequent = own.filter(|quote| quote.error.count as f64 >= PIECES_MIN);
        frequent.map(|quote| quote.error.message.as_str()).collect()
    }

    /// Returns whether a message has a peer's host, or its name within its application, as a word.
    fn names(&self, message: &str, peer: &str) -> bool {
        let prefix = self.scene.application(peer).map(|application| format!("{application}-"));
        let name = match peer.rsplit_once(':') {
            Some((host, _)) => host,
            None => prefix.and_then(|prefix| peer.strip_prefix(&prefix)).unwrap_or(peer),
        };

        let message = message.to_lowercase();
        message.match_indices(name).any(|(start, _)| {
            !message[..start].ends_with(char::is_alphanumeric)
                && !message[start + name.len()..].starts_with(char::is_alphanumeric)
        })
    }

    /// Returns whether a service calls no other, and its own requests or queries fail or are slow.
    fn is_failing_leaf(&self, service: &str) -> bool {
        let graph = self.scene.graph;
        self.case.affects(service)
            && graph.callees(service).is_empty()
            && !graph.callers(service).is_empty()
    }

    /// Finds the only peer that is measured to fail. That is current, whereas quoted errors may belong
    /// to an earlier fault.
    fn failing(&self, service: &str) -> Option<Evidence> {
        let mut peers = self.scene.graph.callees(service);
        peers.retain(|peer| self.is_failing_leaf(peer));
        let [peer] = peers[..] else { return None };

        // A service that has multiplied its calls may have caused that.
        let mut deviations = self.scene.deviations(service).iter();
        deviations.all(|fact| fact.kind != EvidenceKind::Demand).then(|| trace(service, peer, ""))
    }

    /// Finds the peer that a service's errors come from.
    fn blamed(&self, service: &str) -> Option<Evidence> {
        let graph = self.scene.graph;
        let own = self.messages(service);
        let peers = graph.callees(service);
        let has_failed_calls = own.iter().any(|message| is_failed_call(message));

        for &peer in &peers {
            let theirs = self.messages(peer);
            let is_repeated = |message: &&str| {
                let text = message.split_once(": ").map_or(*message, |(_, text)| text);
                text.len() >= QUOTE_BYTES_MIN && own.iter().any(|own| own.contains(text))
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
            if is_proxy && !theirs.is_empty() && !graph.callees(peer).is_empty() {
                return Some(trace(service, peer, ""));
            }
        }

        let is_named = |peer: &&&str| {
            // Another caller's client may name the peer, if this one's does not.
            let mut messages = graph.callers(peer).into_iter().flat_map(|name| self.messages(name));
            let has_changed =
                is_outside(peer) || has_failed_calls || self.scene.suspect(peer).is_some();
            !own.is_empty() && has_changed && messages.any(|message| self.names(message, peer))
        };
        if let Some(peer) = peers.iter().find(is_named) {
            return Some(trace(service, peer, format!("the errors of its callers name {peer}")));
        }

        // Its HTTP calls to other services are counted, and would make those affected.
        let is_explained = peers.iter().any(|peer| self.case.affects(peer));
        let [host] = Vec::from_iter(peers.iter().filter(|peer| is_outside(peer)))[..] else {
            return None;
        };
        (!is_explained && own.iter().any(|message| is_failed_http_call(message))).then(|| {
            let reason = format!("{host} is the only outside host that it is known to call");
            trace(service, host, format!("calls of {service} fail, and {reason}"))
        })
    }

    /// Follows the errors from a service down the calls, and returns the last step.
    fn follow(&self, start: &str) -> Option<Evidence> {
        let mut seen = BTreeSet::from([start.to_owned()]);
        let mut last: Option<Evidence> = None;
        loop {
            let service = last.as_ref().map_or(start, |step| &step.subject);
            match self.failing(service).or_else(|| self.blamed(service)) {
                Some(step) if seen.insert(step.subject.clone()) => last = Some(step),
                _ => return last,
            }
        }
    }

    /// Finds a service that was released just before the harm, unless the suspect was too.
    fn released(&self, suspect: &str) -> Option<Evidence> {
        let Scene { graph, jobs, .. } = self.scene;
        // Rolling one service back must not pass the blame to the next.
        let is_released = |name: &&str| {
            let mut releases = jobs.get(*name).into_iter().flat_map(|job| job.releases_ms());
            releases.any(|at_ms| self.case.onset(LEAD_MS).contains(&at_ms))
        };

        let mut chain = graph.upstream(suspect);
        chain.extend(graph.downstream(suspect));
        // A worker gets its work from the services with which it shares a queue.
        if graph.callers(suspect).is_empty() {
            chain.extend(graph.callees(suspect).iter().flat_map(|queue| graph.callers(queue)));
        }

        // If a whole application was released, the measurements must tell its services apart.
        let released = Vec::from_iter(chain.into_iter().filter(is_released));
        let fails_itself = self.case.affects(suspect)
            && (!self.messages(suspect).is_empty() || self.is_failing_leaf(suspect));
        let with_errors =
            released.iter().find(|name| !fails_itself && !self.messages(name).is_empty());

        let name = with_errors.or(released.first().filter(|_| released.len() == 1))?;
        (!is_released(&suspect)).then(|| Evidence::new(EvidenceKind::Release, name, ""))
    }

    /// Returns the service at which to begin if the comparison has found nothing. Harm travels up the
    /// calls, so the lowest service is the likeliest.
    fn start(&self) -> &str {
        let Case { harms, ranked, .. } = self.case;
        let depth = |service: &str| self.scene.graph.downstream(service).len();

        let lost = harms.iter().find(|harm| matches!(harm.kind, HarmKind::Down | HarmKind::Kills));
        let lowest = harms.iter().min_by_key(|harm| (depth(&harm.service), harm.kind));
        let start =
            lost.map(|harm| &harm.service).or(ranked.as_ref()).or(lowest.map(|harm| &harm.service));
        start.map_or(self.case.entry(), String::as_str)
    }
}

/// Returns the origin, and any sign of it that no other fact has. `obstacles` may be about any of the
/// case's services.
pub(crate) fn choose(
    case: &Case,
    scene: &Scene<'_>,
    (errors, explanation): (&[Quote], &Explanation),
    obstacles: &[Evidence],
) -> (String, Option<Evidence>) {
    let search = Search { case, scene, errors };
    let start = explanation.origin.as_deref().unwrap_or(search.start());

    // Calls that are not recorded show only in errors, which lead on from where the comparison ends.
    let is_explained = explanation.origin.is_some()
        && case.is_slow()
        && explanation.facts.iter().any(|fact| fact.kind.is_cause());
    let trail = search.follow(start).filter(|_| !is_explained);
    let end = trail.as_ref().map_or(start, |step| &step.subject);

    // A limit without a start may have been near for months. A service that runs into an obstacle
    // may itself be a victim of one that it calls.
    let is_lead = |fact: &&Evidence| match fact.kind {
        EvidenceKind::Outage => true,
        EvidenceKind::Obstacle => {
            let is_above = scene.graph.downstream(&fact.subject).contains(end);
            fact.since_ms.is_some() && (!is_above || !fact.peers.is_empty())
        }
        _ => false,
    };
    let mut leads = Vec::from_iter(obstacles.iter().filter(is_lead).cloned());
    leads.push(trace(end, end, ""));
    Evidence::rank(&mut leads, None, case.since_ms);

    leads.extend(search.released(&leads[0].subject));
    Evidence::rank(&mut leads, None, case.since_ms);

    (leads.swap_remove(0).subject, trail.filter(|step| !step.words.is_empty()))
}
