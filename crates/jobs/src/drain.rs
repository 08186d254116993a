//! Node drains. A draining node gets no new tasks, its service instances stop once their
//! replacements run, and its batch tasks run to completion.

use crate::decide::{Step, leaves};
use crate::records::encode;
use crate::view::Place;
use crate::{Job, Jobs, Leave, Refused, View, keys, now_ms};
use serde::{Deserialize, Serialize};
use synod_client::Change;
use synod_schedule::{Constraint, Request, State, Test, Why, plan, why};

/// The pseudo job name that marks a preemption as a drain. Older releases know no other stop
/// reason.
pub(crate) const DRAINED: &str = "~drain";
/// The attribute added to a draining node's offer.
const ATTRIBUTE: (&str, &str) = ("drained", "yes");

/// A request to drain a node.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Drain {
    /// The start of the drain, Unix time, ms.
    pub since_ms: u64,
    /// Whether to also preempt batch tasks, which then restart elsewhere.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub now: bool,
}

/// Returns the attribute that marks a draining node.
pub(crate) fn attribute() -> (String, String) {
    (ATTRIBUTE.0.into(), ATTRIBUTE.1.into())
}

/// Returns the constraint that excludes draining nodes.
pub(crate) fn elsewhere() -> Constraint {
    let (attribute, value) = attribute();
    Constraint { attribute, test: Test::IsNot, value }
}

/// Preempts batch tasks on nodes drained with `now`.
pub(crate) fn steps(view: &View) -> Vec<Step> {
    let hurries = |node: &str| view.drains.get(node).is_some_and(|drain| drain.now);
    let batch = |job: &str| view.jobs.get(job).is_some_and(|known| !known.record.job.stays);
    let asked = view.grants.iter().filter(|((node, job, _), grant)| {
        grant.record.leave.is_none() && hurries(node) && batch(job)
    });
    let why = || Leave::Preempted { by: DRAINED.into() };
    asked.map(|(place, grant)| leaves(place, grant, why())).collect()
}

impl View {
    /// Whether this is an instance of a `once` service on a drained node. It has to stop before its
    /// replacement starts, so it must not stop unless the replacement has room.
    fn stops_to_move(&self, (node, job, _): &Place) -> bool {
        let once = |job: &Job| job.stays && job.once;
        self.drains.contains_key(node)
            && self.jobs.get(job).is_some_and(|known| once(&known.record.job))
    }

    /// Whether such an instance is stopping. They move one at a time, or two could count on the same room.
    pub(crate) fn is_moving_one(&self) -> bool {
        let mut grants = self.grants.iter();
        grants.any(|(place, grant)| grant.record.leave.is_some() && self.stops_to_move(place))
    }

    /// The scheduler's state once an instance has stopped, and the request for its replacement.
    fn after_stop(&self, (_, job, task): &Place, now_ms: u64) -> Option<(State, Request)> {
        let known = self.jobs.get(job)?;
        let mut state = self.state(now_ms);
        state.running.retain(|other| other.grant || other.job != *job || other.task != *task);
        Some((state, self.request(&known.record.job, vec![*task], known.modified.unsigned_abs())))
    }

    /// Whether an instance would get another place if it stopped now, without taking the room of a task
    /// that is about to start.
    pub(crate) fn has_room_elsewhere(&self, place: &Place, now_ms: u64) -> bool {
        let Some((mut state, request)) = self.after_stop(place, now_ms) else { return false };
        let (own, others) = (state.waiting.len(), plan(&state, usize::MAX).places.len());
        state.waiting.push(request);
        let plan = plan(&state, usize::MAX);
        let placed = plan.places.iter().any(|place| place.request == own);
        let preempts = plan.preemptions.iter().any(|preemption| preemption.request == own);
        (placed || preempts) && plan.places.len() >= others + usize::from(placed)
    }

    /// Why an instance of a `once` service keeps running on a drained node, if there is no room elsewhere.
    pub fn why_not_moved(&self, job: &str, now_ms: u64) -> Option<Why> {
        let (place, _) = self.grants.iter().find(|(place, grant)| {
            place.1 == job
                && grant.record.leave.is_none()
                && self.stops_to_move(place)
                && !self.has_room_elsewhere(place, now_ms)
        })?;
        let (mut state, request) = self.after_stop(place, now_ms)?;
        state.waiting.push(request.clone());
        why(&state, &request)
    }

    /// Lists what still runs on a node: tasks as `job/number`, and reservations by owner.
    pub fn left_on(&self, node: &str) -> Vec<String> {
        let tasks = self.grants.keys().filter(|(at, ..)| at == node);
        let tasks = tasks.map(|(_, job, task)| format!("{job}/{task}"));
        let held = self.held.values().filter(|held| held.record.node == node);
        tasks.chain(held.map(|held| format!("{:?}", held.record.owner))).collect()
    }
}

impl Jobs {
    /// Starts draining a node, or with `None` makes it schedulable again.
    pub async fn drain(&self, node: &str, drain: Option<Drain>) -> Result<(), Refused> {
        let view = self.view().await?;
        let known =
            view.offers.contains_key(node) || drain.is_none() && view.drains.contains_key(node);
        if !known {
            return Err(Refused::Bad(format!(
                "no node {node:?} takes jobs; `synod job nodes` shows those that do"
            )));
        }
        let key = keys::drain(node);
        self.set(match drain {
            Some(drain) => Change::Put(key, encode(&Drain { since_ms: now_ms(), ..drain }), 0),
            None => Change::Delete(key),
        })
        .await
    }
}
