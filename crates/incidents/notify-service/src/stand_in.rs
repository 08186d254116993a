//! Every member's loop, which watches the quorum, exchanges notes with the other members, and sends
//! in place of a leader when `synod_notify::StandIn` says so.

use crate::round::Round;
use crate::sender::{Observer, steady_clock};
use crate::store::StoredReceiver;
use crate::{Service, lock};
use bytes::Bytes;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use synod_kv_runtime::DialFailure;
use synod_kv_state::MemberInfo;
use synod_notify::api::REPORT_PATH;
use synod_notify::{Ledger, Mandate, NodeReport, Notes, Outbox, Peer, PeerState, StandIn, Tracker};

/// The file in the data directory that has the notes. It holds no URL and no program output.
const NOTES_FILE: &str = "notifications.json";
/// The interval between rounds with a quorum, and without one.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
const ACTIVE_INTERVAL: Duration = Duration::from_secs(1);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn load_notes(data_dir: &Path) -> Notes {
    let json = std::fs::read(data_dir.join(NOTES_FILE)).unwrap_or_default();
    serde_json::from_slice(&json).unwrap_or_default()
}

fn write_notes(path: &Path, notes: &Notes) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut file = std::fs::File::create(&temporary)?;
    file.write_all(&serde_json::to_vec(notes)?)?;
    file.sync_all()?;
    std::fs::rename(temporary, path)
}

pub(crate) async fn watch(service: Arc<Service>) {
    let handle = service.store.0.handle();
    let clock = steady_clock();
    let mut stand_in = StandIn::default();
    let mut observer = Observer::new();
    let mut tracker = None;
    let mut outboxes = BTreeMap::<i64, Outbox>::new();
    let mut interval = ACTIVE_INTERVAL;
    loop {
        tokio::time::sleep(std::mem::replace(&mut interval, IDLE_INTERVAL)).await;
        let Ok(receivers) = service.active_receivers() else { continue };
        service.transport.set_receivers(&receivers);
        // A cluster without receivers pays for no barrier.
        let has_quorum = handle.leader().is_some()
            && (receivers.is_empty()
                || matches!(
                    tokio::time::timeout(BARRIER_TIMEOUT, handle.barrier()).await,
                    Ok(Ok(()))
                ));
        let can_send = receivers.iter().any(|stored| stored.receiver.is_ok());
        {
            let mut report = lock(&service.report);
            (report.has_quorum, report.can_send) = (has_quorum, can_send);
        }
        let is_needed = !receivers.is_empty() && (!has_quorum || handle.is_leader());
        let members = if is_needed { service.poll_members().await } else { Vec::new() };
        let wants_ledgers = is_needed || !lock(&service.report).notes.is_empty();
        let wanted = if wants_ledgers { &receivers[..] } else { &[] };
        let Some(ledgers) = service.review_ledgers(wanted, has_quorum).await else { continue };
        if has_quorum || !is_needed {
            (stand_in, outboxes, tracker) = Default::default();
            continue;
        }
        interval = ACTIVE_INTERVAL;
        let Some(mandate) = stand_in.decide(handle.id().0, &members, clock()) else {
            (outboxes, tracker) = Default::default();
            continue;
        };
        let Some(observation) = observer.observe(&service).await else { continue };
        let tracker = tracker.get_or_insert_with(|| {
            // Without the records, the ledgers still keep most messages from being repeated.
            let mut tracker = Tracker::default();
            tracker.adopt(service.store.open_incidents().unwrap_or_default(), observation.now_ms);
            tracker
        });
        let round = Round::stand_in(tracker, observation);
        for (created, ledger) in ledgers {
            outboxes.entry(created).or_insert_with(|| Outbox::new(ledger, clock()));
        }
        let rounds = outboxes.iter_mut().filter_map(|(created, outbox)| {
            let stored = receivers.iter().find(|stored| stored.created == *created)?;
            Some(service.stand_in(stored, outbox, (&mandate, &round), clock))
        });
        join_all(Vec::from_iter(rounds)).await;
    }
}

impl Service {
    /// Asks every member for its report, and copies its notes.
    pub(crate) async fn poll_members(&self) -> Vec<Peer> {
        let handle = self.store.0.handle();
        let members = self.members();
        let reports = join_all(Vec::from_iter(members.iter().map(|one| self.report_of(one)))).await;
        let status = handle.status();
        let failures = handle.silent_peers();
        let peer = |(member, report): (MemberInfo, Option<NodeReport>)| Peer {
            id: member.id.0,
            is_voter: status.consensus.membership.voters.contains(&member.id),
            state: match (report, failures.get(&member.id)) {
                (Some(report), _) => PeerState::Answered(report),
                (None, Some(DialFailure::Refused)) => PeerState::Stopped,
                (None, _) => PeerState::Unreachable,
            },
            name: member.name,
        };
        let peers: Vec<Peer> = members.into_iter().zip(reports).map(peer).collect();
        let mut own = lock(&self.report);
        peers.iter().filter_map(Peer::report).for_each(|report| own.notes.merge(&report.notes));
        peers
    }

    pub(crate) fn members(&self) -> Vec<MemberInfo> {
        self.store.0.handle().published().members().values().cloned().collect()
    }

    pub(crate) async fn fetch_from(&self, member: &MemberInfo, path: &str) -> Option<Bytes> {
        let url = member.client_urls.first()?.trim_end_matches('/');
        (self.config.fetch)(format!("{url}{path}")).await
    }

    pub(crate) async fn report_of(&self, member: &MemberInfo) -> Option<NodeReport> {
        if member.id == self.store.0.handle().id() {
            return Some(lock(&self.report).clone());
        }
        serde_json::from_slice(&self.fetch_from(member, REPORT_PATH).await?).ok()
    }

    /// Reads the ledgers, by the receiver's revision. Drops the notes that they have taken in, and
    /// publishes the receivers that keep failing.
    async fn review_ledgers(
        &self,
        receivers: &[StoredReceiver],
        has_quorum: bool,
    ) -> Option<BTreeMap<i64, Ledger>> {
        let mut ledgers = BTreeMap::new();
        let mut failing = Vec::new();
        for stored in receivers {
            let ledger = self.store.ledger(&stored.name).ok()?;
            if ledger.keeps_failing() && self.store.0.handle().is_leader() {
                failing.push(stored.name.clone());
            }
            ledgers.insert(stored.created, ledger);
        }
        *lock(&self.config.failing.0) = failing;
        // A replica that is behind may not know a note's receiver yet.
        if has_quorum && !ledgers.is_empty() {
            lock(&self.report).notes.prune(&ledgers);
        }
        self.save_notes().await;
        Some(ledgers)
    }

    /// Writes the notes if they have changed. A failure holds up no message.
    async fn save_notes(&self) {
        let mut saved = self.saved_notes.lock().await;
        let notes = lock(&self.report).notes.clone();
        if notes == *saved {
            return;
        }
        saved.clone_from(&notes);
        let path = self.store.0.handle().data_dir().join(NOTES_FILE);
        let written = synod_task::spawn_blocking(move || write_notes(&path, &notes)).await;
        if let Ok(Err(e)) = written {
            tracing::warn!(error = %e, "cannot record the notifications sent without a quorum");
        }
    }

    /// Sends one receiver the message that is due, if any.
    async fn stand_in(
        &self,
        stored: &StoredReceiver,
        outbox: &mut Outbox,
        (mandate, round): (&Mandate, &Round),
        clock: impl Fn() -> u64,
    ) {
        let StoredReceiver { name, created, receiver, .. } = stored;
        // The silence of a heartbeat is what reports the lost quorum to its monitor.
        let Some(receiver) = receiver.as_ref().ok().filter(|one| one.heartbeat_s().is_none())
        else {
            return;
        };
        outbox.pace_for(receiver.format);
        outbox.absorb(&lock(&self.report).notes, *created, clock());
        let live = mandate.select(round.findings(name, receiver), receiver.application.is_some());
        let findings = round.silence(live, receiver);
        self.transport.count_silenced(name, receiver, outbox.observe(&findings, clock()));
        let Some(message) = outbox.due(clock()).cloned() else { return };
        let result = self.transport.deliver(name, receiver, &message).await;
        let is_done = !result.as_ref().is_err_and(|failure| !failure.is_rejected);
        outbox.record(result, clock());
        if is_done {
            let own_id = self.store.0.handle().id().0;
            lock(&self.report).notes.add(own_id, *created, outbox.ledger(), &message);
            self.save_notes().await;
        }
    }
}
