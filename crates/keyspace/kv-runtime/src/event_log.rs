//! Logs cell events as a message plus structured fields with the standard names
//! (`docs/reference/logs.md`).

use synod_base::NodeId;
use synod_consensus::Event;
use synod_kv_replica::CellEvent;

/// The structured fields of an event.
#[derive(Default)]
struct EventFields<'a> {
    peer: Option<NodeId>,
    leader: Option<NodeId>,
    member: Option<NodeId>,
    term: Option<u64>,
    index: Option<u64>,
    revision: Option<i64>,
    count: Option<u64>,
    silence_ms: Option<u64>,
    stalled_ms: Option<u64>,
    took_ms: Option<u64>,
    error: Option<&'a str>,
}

/// Logs an event.
pub(crate) fn log(event: &CellEvent) {
    let fields = match event {
        CellEvent::Consensus(event) => consensus_fields(event),
        event => cell_fields(event),
    };
    tracing::info!(
        target: "synod::event",
        event = name(event),
        peer = fields.peer.map(tracing::field::display),
        leader = fields.leader.map(tracing::field::display),
        member = fields.member.map(tracing::field::display),
        term = fields.term,
        index = fields.index,
        revision = fields.revision,
        count = fields.count,
        silence_ms = fields.silence_ms,
        stalled_ms = fields.stalled_ms,
        took_ms = fields.took_ms,
        error = fields.error,
        "{event}"
    );
}

/// Returns the event's name in snake case, such as `became_leader` for `BecameLeader`.
fn name(event: &CellEvent) -> String {
    let text = match event {
        CellEvent::Consensus(event) => format!("{event:?}"),
        event => format!("{event:?}"),
    };
    let mut name = String::new();
    for c in text.chars().take_while(char::is_ascii_alphanumeric) {
        if c.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(c.to_ascii_lowercase());
    }
    name
}

fn consensus_fields(event: &Event) -> EventFields<'_> {
    let mut fields = EventFields::default();
    match event {
        Event::Campaigned { term, .. }
        | Event::CampaignLost { term, .. }
        | Event::StoodDown { term, .. } => fields.term = Some(*term),
        Event::BecameLeader { term, index } => {
            (fields.term, fields.index) = (Some(*term), Some(*index));
        }
        Event::VoteGranted { to, term } | Event::VoteRefused { to, term, .. } => {
            (fields.peer, fields.term) = (Some(*to), Some(*term));
        }
        Event::FollowsLeader { leader, term } | Event::EpochEntered { leader, epoch: term } => {
            (fields.leader, fields.term) = (Some(*leader), Some(*term));
        }
        Event::LeaderLost { leader, silent_ms } => {
            (fields.leader, fields.silence_ms) = (Some(*leader), Some(*silent_ms));
        }
        Event::Starved { gap_ms: ms, .. } | Event::DiskStalled { age_ms: ms, .. } => {
            fields.stalled_ms = Some(*ms);
        }
        Event::TransferStarted { to, .. }
        | Event::TransferDone { to }
        | Event::SnapshotNeeded { to, .. } => fields.peer = Some(*to),
        Event::TransferAborted { to, lag: behind } => {
            (fields.peer, fields.count) = (Some(*to), Some(*behind));
        }
        Event::SnapshotAdopted { index, .. }
        | Event::SnapshotStale { index, .. }
        | Event::MembersChanged { index, .. }
        | Event::HistoryTaken { upto: index } => fields.index = Some(*index),
        Event::LogTruncated { from, leader, .. } => {
            (fields.index, fields.leader) = (Some(*from), Some(*leader));
        }
        Event::HistoryBehind { newest, last, term } => {
            fields.term = Some(*term);
            (fields.peer, fields.index) = (Some(*newest), Some(*last));
        }
        Event::Synchronised { to: peer, after: index, .. }
        | Event::Borrowed { from: peer, upto: index } => {
            (fields.peer, fields.index) = (Some(*peer), Some(*index));
        }
        Event::ReadsRefused { count, .. } => fields.count = Some(*count as u64),
        Event::Recovered { term, from, .. } => {
            (fields.term, fields.index) = (Some(*term), Some(*from));
        }
        Event::BadMessage { from, problem } => {
            fields.peer = Some(*from);
            fields.error = Some(problem);
        }
        Event::DiskRecovered | Event::Overloaded { .. } => {}
    }
    fields
}

fn cell_fields(event: &CellEvent) -> EventFields<'_> {
    let mut fields = EventFields::default();
    match event {
        CellEvent::SnapshotStarted { to, index } => {
            (fields.peer, fields.index) = (Some(*to), Some(*index));
        }
        CellEvent::SnapshotEnded { to, installed } => {
            (fields.peer, fields.index) = (Some(*to), *installed);
        }
        CellEvent::SnapshotInstalled { from, index, revision } => {
            fields.revision = Some(*revision);
            (fields.peer, fields.index) = (Some(*from), Some(*index));
        }
        CellEvent::SnapshotRefused { from, reason } => {
            fields.peer = Some(*from);
            fields.error = Some(reason);
        }
        CellEvent::LeasesExpired { count } => fields.count = Some(*count as u64),
        CellEvent::AlarmProposed { member, .. } | CellEvent::AutoPromoted { member, .. } => {
            fields.member = Some(*member);
        }
        CellEvent::PeerSuspected { peer, silence_ms, .. }
        | CellEvent::PeerHeard { peer, silence_ms } => {
            (fields.peer, fields.silence_ms) = (Some(*peer), Some(*silence_ms));
        }
        CellEvent::Slowed { ended_ms, .. } => fields.stalled_ms = *ended_ms,
        CellEvent::AppliedApart { index, took_ms } => {
            (fields.index, fields.took_ms) = (Some(*index), Some(*took_ms));
        }
        CellEvent::Consensus(_) | CellEvent::RequestTimedOut { .. } => {}
    }
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_is_named_after_its_variant() {
        let became_leader = CellEvent::Consensus(Event::BecameLeader { term: 2, index: 7 });
        assert_eq!(name(&became_leader), "became_leader");
        assert_eq!(name(&CellEvent::Consensus(Event::DiskRecovered)), "disk_recovered");
        assert_eq!(name(&CellEvent::LeasesExpired { count: 1 }), "leases_expired");
    }
}
