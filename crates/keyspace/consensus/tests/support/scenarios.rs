//! The explorer's scripted starting states and their search bounds.

use super::explorer::{Act, Bounds, Scenario, Script};
use synod_consensus::{Protocol, Role};

const ALL: [u8; 3] = [0, 1, 2];

fn bounds(time_outs: u32, crashes: u32, proposals: u32) -> Bounds {
    Bounds { time_outs, crashes, proposals }
}

/// Returns all scenarios for a protocol.
pub fn for_protocol(protocol: Protocol) -> Vec<Scenario> {
    // Zab's elections take more messages, so its states multiply at a smaller depth.
    let zab = protocol == Protocol::Zab;
    let pick_depth = |others: usize, zabs: usize| if zab { zabs } else { others };
    let mut scenarios = Vec::new();
    let mut add = |name, bounds, depth, script: &Script| {
        scenarios.push(Scenario { name, protocol, bounds, depth, script: script.acts.clone() });
    };
    add("nothing yet", bounds(3, 1, 0), pick_depth(6, 5), &Script::new(protocol));
    add("a leader", bounds(2, 1, 2), pick_depth(6, 5), &with_leader(protocol));
    add("two stand for one ballot", bounds(0, 1, 1), pick_depth(9, 7), &rivals(protocol));
    add(
        "an entry in flight while another stands",
        bounds(0, 1, 0),
        pick_depth(9, 6),
        &in_flight(protocol),
    );
    match protocol {
        Protocol::Raft => {
            add("figure 8, an old entry in flight", bounds(0, 1, 1), 9, &figure_8());
            add("a change half done", bounds(0, 1, 0), 8, &shrinking(protocol));
        }
        // A membership change takes effect 1,024 slots later, beyond the search depth.
        Protocol::Paxos => {}
        Protocol::Zab => {
            add("a change half done", bounds(0, 0, 0), 6, &shrinking(protocol));
            add("an epoch that another wants too", bounds(0, 0, 0), 9, &wanted_twice());
        }
    }
    scenarios
}

/// Member 0 is the leader, and all members know it.
fn with_leader(protocol: Protocol) -> Script {
    let mut script = Script::new(protocol);
    script.act(Act::TimeOut(0)).among(&ALL);
    script
}

/// Members 0 and 2 both request member 1's vote in the same ballot.
fn rivals(protocol: Protocol) -> Script {
    let mut script = Script::new(protocol);
    script.become_candidate(0, 1).become_candidate(2, 1).lose(0, 2);
    script
}

/// The leader has an undelivered proposal. Member 2 requests member 1's vote for the next ballot.
fn in_flight(protocol: Protocol) -> Script {
    let mut script = with_leader(protocol);
    script.act(Act::Propose(0)).act(Act::Crash(1)).become_candidate(2, 1).lose(0, 2);
    script
}

/// Figure 8 (Ongaro and Ousterhout): member 0 resends an entry from its first term in a later term,
/// while member 2, which has a newer entry, requests a vote.
fn figure_8() -> Script {
    let mut script = with_leader(Protocol::Raft);
    script.act(Act::Propose(0)).act(Act::Persist(0)).lose(0, 1).lose(0, 2);
    script.act(Act::Crash(1)).lead(2, 1).act(Act::Persist(2)).lose(2, 1).lose(2, 0);
    // Member 0 learns of the later term and wins the next one.
    script.act(Act::TimeOut(0)).among(&[0, 1]).lead(0, 1).act(Act::Persist(0));
    probe_follower(&mut script);
    // Member 2 learns of that term too.
    script.act(Act::Lose(0, 2)).act(Act::TimeOut(2)).deliver(2, 1).deliver(1, 2);
    script.act(Act::Crash(1)).become_candidate(2, 1).lose(0, 2);
    script
}

/// A lagging follower rejects the leader's first append, and the leader backs up.
fn probe_follower(script: &mut Script) {
    script.deliver(0, 1).deliver(1, 0);
}

/// The leader has an undelivered proposal to become the only member. Member 2 campaigns.
fn shrinking(protocol: Protocol) -> Script {
    let mut script = with_leader(protocol);
    script.act(Act::Shrink(0)).lose(0, 1).lose(0, 2).act(Act::Crash(1));
    match protocol {
        Protocol::Zab => script.nearly_lead(2, 1, 5),
        _ => script.become_candidate(2, 1),
    };
    script
}

/// Member 0 leads an epoch with the support of member 1, which has since crashed. Member 2 requests
/// the same epoch.
fn wanted_twice() -> Script {
    let mut script = rivals(Protocol::Zab);
    script.until(&[0, 1], 0, Role::Leader).lose(0, 1).act(Act::Crash(1));
    script
}
