//! Seeded fault simulation of automatic failover, with the real scheduler. Machines are cut off, freeze and
//! die, copies stall, leaders change, transactions arrive late, and users add and remove the setting.
//!
//! Checks that only the recorded directory acknowledges writes, that a failover loses no more than it may
//! and says, that no directory is used again, and that the service returns in time.

use crate::model::scheduling::decide::Transaction;
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::tests::rollout::World;
use crate::model::tests::standby::{data, deployed, service};
use crate::model::volumes::standby::StandbyReport;
use crate::model::volumes::standby::failover::{FailoverWatch, LEASE_MS, Obstacle};
use crate::{
    Isolation, Job, JobSnapshot, NodeOffer, NodeRecord, VolumeId, VolumeRecord, VolumeSize,
};
use std::collections::{BTreeMap, BTreeSet};
use synod_base::Rng;

const SESSION_TTL_MS: u64 = 6_000;
const MAX_LOSS_MS: u64 = 40_000;
const SEEDS: u64 = 3;

/// A bug injected to prove that a check can fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    ShortWait,
    LeaseCountsFromAnswer,
    ArmedWithoutEvidence,
    IgnoresStrays,
    IgnoresMaxLoss,
    SwitchesBeforePromotion,
    UnconditionalWrites,
    ForgetsEachRound,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Health {
    #[default]
    Healthy,
    /// The agent is cut off or stopped, and clients still reach the tasks.
    Cut,
    Frozen,
    Dead,
}

struct Writer {
    dir: u64,
    /// The end of its lease, if it has a fence.
    until_ms: Option<u64>,
    /// The start of a successful read whose answer is on its way.
    renewal_ms: Option<u64>,
}

#[derive(Default)]
struct Node {
    health: Health,
    session: i64,
    heard_ms: u64,
    offer: NodeOffer,
    /// By the tokens of their grants.
    writers: BTreeMap<i64, Writer>,
    copies: BTreeMap<u64, StandbyReport>,
    /// Whether a task without a fence that has lost its grant is still stopping.
    is_slow_to_stop: bool,
    is_older_release: bool,
}

impl Node {
    fn run_tasks(&mut self, name: &str, view: &JobSnapshot, now: u64) {
        let own = view.grants.iter().filter(|((node, ..), _)| node == name);
        let tokens = BTreeSet::from_iter(own.map(|(_, grant)| grant.created));
        self.writers.retain(|token, writer| {
            tokens.contains(token) || self.is_slow_to_stop && writer.until_ms.is_none()
        });

        let strays = self.writers.keys().filter(|token| !tokens.contains(token)).count();
        self.offer.unfenced_strays = (!self.is_older_release).then_some(strays);

        for token in tokens {
            let dir = view.volumes[&data()].record.created_ms;
            let until_ms = view.jobs["web"].record.job.has_failover().then_some(0);
            let new = Writer { dir, until_ms, renewal_ms: None };
            self.writers.entry(token).or_insert(new).renewal_ms = Some(now);
        }
    }

    /// `source` is the node that gives copies now.
    fn keep_standbys(&mut self, name: &str, view: &JobSnapshot, source: Option<&str>, now: u64) {
        self.copies.retain(|id, _| view.standbys.contains_key(id));
        for (&id, stored) in view.standbys.iter().filter(|(_, one)| one.record.node == name) {
            let copy = self.copies.entry(id).or_default();
            (copy.id, copy.is_deleted) = (id, stored.record.is_retired);
            copy.is_promoted = stored.record.is_promoting();
            copy.is_sealed |= copy.is_promoted;
            if !copy.is_sealed
                && source.is_some_and(|at| view.is_assigned(at, &stored.record.volumes[0]))
            {
                copy.copied_ms = Some(now);
            }
        }
        self.offer.standbys = self.copies.values().cloned().collect();
        let sizes = view.volumes.iter().map(|(key, stored)| VolumeSize {
            volume: VolumeId::new(key, &stored.record),
            application: String::new(),
            bytes: 1,
        });
        self.offer.volume_sizes = sizes.collect();
    }
}

fn spec(has_failover: bool) -> Job {
    let mut job = service(Some(5_000));
    job.volumes[0].max_loss_ms = has_failover.then_some(MAX_LOSS_MS);
    job
}

fn ensure(holds: bool, invariant: &'static str) -> Checked {
    holds.then_some(()).ok_or(invariant)
}

/// The error is the violated invariant.
type Checked = Result<(), &'static str>;

struct Cluster {
    world: World,
    nodes: BTreeMap<String, Node>,
    watch: FailoverWatch,
    bug: Option<Bug>,
    are_copies_stalled: bool,
    are_writes_delayed: bool,
    in_flight: Vec<Transaction>,
    volume: VolumeRecord,
    orphans: BTreeSet<u64>,
    acknowledged_ms: u64,
}

impl Cluster {
    fn new(bug: Option<Bug>) -> Cluster {
        let world = deployed();
        let view = world.keys.snapshot();
        let nodes = view.offers.iter().map(|(name, offer)| {
            let (session, offer) = (offer.session, offer.record.clone());
            (name.clone(), Node { session, offer, ..Node::default() })
        });
        Cluster {
            world,
            nodes: nodes.collect(),
            watch: FailoverWatch::default(),
            bug,
            are_copies_stalled: false,
            are_writes_delayed: false,
            in_flight: Vec::new(),
            volume: view.volumes[&data()].record.clone(),
            orphans: BTreeSet::new(),
            acknowledged_ms: 0,
        }
    }

    /// Lets the tasks answer. After a thaw, they do so before their agent can stop them.
    fn serve(&mut self) -> Checked {
        let (now, is_late) = (self.world.now, self.bug == Some(Bug::LeaseCountsFromAnswer));
        let awake = self.nodes.values_mut().filter(|node| node.health != Health::Frozen);
        for writer in awake.flat_map(|node| node.writers.values_mut()) {
            if let Some((sent_ms, until_ms)) =
                writer.renewal_ms.take().zip(writer.until_ms.as_mut())
            {
                *until_ms = LEASE_MS + if is_late { now } else { sent_ms };
            }
            if writer.until_ms.is_none_or(|until_ms| now < until_ms) {
                ensure(writer.dir == self.volume.created_ms, "one writer")?;
                self.acknowledged_ms = now;
            }
        }
        Ok(())
    }

    fn step_agents(&mut self) {
        let (view, now, home) = (self.world.keys.snapshot(), self.world.now, &self.volume.node);
        let gives_copies = !self.are_copies_stalled && self.nodes[home].health == Health::Healthy;
        for (name, node) in &mut self.nodes {
            if node.health != Health::Healthy {
                if now >= node.heard_ms + SESSION_TTL_MS {
                    self.world.keys.end_session(node.session);
                }
                continue;
            }
            node.heard_ms = now;
            node.run_tasks(name, &view, now);
            node.keep_standbys(name, &view, gives_copies.then_some(home.as_str()), now);
            let stored = view.offers.get(name).map(|stored| &stored.record);
            node.session += if stored.is_none() { 10 } else { 0 };
            if stored != Some(&node.offer) {
                let record = NodeRecord::new(&node.offer, node.session, now);
                self.world.keys.put(keys::node(name), encode(&record), 0);
                self.world.keys.put(keys::offer(name), encode(&node.offer), node.session);
            }
        }
    }

    fn decide(&mut self) {
        let (mut view, now) = (self.world.keys.snapshot(), self.world.now);
        let upkeep = view.standby_upkeep(now);
        match self.bug {
            Some(Bug::ForgetsEachRound) => self.watch = FailoverWatch::default(),
            Some(Bug::IgnoresMaxLoss) => {
                let mount = &mut view.jobs.get_mut("web").unwrap().record.job.volumes[0];
                mount.max_loss_ms = mount.max_loss_ms.and(Some(u64::MAX));
            }
            Some(Bug::ArmedWithoutEvidence) => {
                let all = view.standbys.values_mut();
                for stored in all.filter(|one| !view.offers.contains_key(&one.record.source)) {
                    stored.record.armed.get_or_insert_default();
                }
            }
            Some(Bug::IgnoresStrays) => {
                for offer in view.offers.values_mut() {
                    offer.record.unfenced_strays = Some(0);
                }
            }
            Some(Bug::SwitchesBeforePromotion) => {
                let reports = view.offers.values_mut().flat_map(|one| &mut one.record.standbys);
                reports.for_each(|report| report.is_promoted = true);
            }
            _ => {}
        }
        // Even without a bug, the leader's clock runs 5% fast.
        let percent = if self.bug == Some(Bug::ShortWait) { 900 } else { 105 };
        for mut txn in self.watch.round(&view, now, now * percent / 100) {
            if self.bug == Some(Bug::UnconditionalWrites) {
                txn.conditions.truncate(1);
            }
            self.in_flight.push(txn);
        }
        self.in_flight.extend(upkeep);
    }

    fn check_switch(&mut self) -> Checked {
        let view = self.world.keys.snapshot();
        let old = std::mem::replace(&mut self.volume, view.volumes[&data()].record.clone());
        let new = &self.volume;
        ensure(view.volumes.values().all(|one| one.record.node == new.node), "whole group")?;
        if old.created_ms == new.created_ms {
            return Ok(());
        }
        ensure(view.grants.is_empty(), "one writer")?;
        let copy = self.nodes[&new.node].copies.get(&new.created_ms).filter(|copy| copy.is_sealed);
        let copied_ms = copy.and_then(|copy| copy.copied_ms).ok_or("data exists")?;
        ensure(self.acknowledged_ms <= copied_ms + MAX_LOSS_MS, "bounded loss")?;
        let told = new.last_failover.as_ref().ok_or("loss is told")?;
        ensure(
            told.copied_ms <= copied_ms && self.acknowledged_ms <= told.fenced_ms,
            "loss is told",
        )?;
        self.orphans.insert(old.created_ms);
        let is_named = (&told.from, told.orphan_ms) == (&old.node, old.created_ms);
        ensure(
            is_named && !new.removing && !self.orphans.contains(&new.created_ms),
            "old data kept",
        )
    }

    fn run(&mut self, seconds: u64) -> Checked {
        let faulty = self.nodes.iter().filter(|(_, node)| node.health != Health::Healthy);
        self.world.unreachable = faulty.map(|(name, _)| name.clone()).collect();

        for _ in 0..seconds {
            // The scheduler's step adds the rest of a second.
            self.world.now += 800;
            self.world.step();
            self.serve()?;
            self.step_agents();
            self.decide();
            if !self.are_writes_delayed {
                for txn in std::mem::take(&mut self.in_flight) {
                    self.world.keys.write(&txn.conditions, txn.changes);
                }
                self.check_switch()?;
            }
        }
        Ok(())
    }

    fn strike(&mut self, node: &str, health: Health) {
        let node = self.nodes.get_mut(node).unwrap();
        node.health = health;
        node.writers.retain(|_, _| health != Health::Dead);
    }

    fn deploy(&mut self, has_failover: bool) {
        if self.world.record().job.has_failover() != has_failover {
            self.world.deploy(&spec(has_failover), false);
        }
    }

    /// Gives the volumes new directories, and begins a rollout that does not end.
    fn restore_and_release(&mut self) {
        let created_ms = self.world.now;
        for (key, stored) in self.world.keys.snapshot().volumes {
            let record = VolumeRecord { created_ms, ..stored.record };
            self.world.keys.put(keys::volume(&key.0, key.1), encode(&record), 0);
        }

        self.volume.created_ms = created_ms;
        self.nodes.values_mut().for_each(|node| node.writers.clear());
        self.world.deploy(&Job { command: vec!["sick".into()], ..spec(true) }, false);
    }

    fn problem(&self) -> Option<String> {
        let mut statuses = self.world.keys.snapshot().standby_statuses(self.world.now);
        statuses.remove(&data()).unwrap().failover.unwrap().problem
    }

    /// Ends all faults, and waits until the service answers and could fail over.
    fn heal(&mut self) -> Checked {
        self.nodes.values_mut().for_each(|node| node.health = Health::Healthy);
        self.run(3)?;
        (self.are_copies_stalled, self.are_writes_delayed) = (false, false);
        for _ in 0..30 {
            self.deploy(true);
            self.run(3)?;
            let statuses = self.world.keys.snapshot().standby_statuses(self.world.now);
            let is_ready = statuses[&data()].failover.as_ref().is_some_and(|one| one.is_ready);
            if is_ready && self.acknowledged_ms == self.world.now {
                return Ok(());
            }
        }
        Err("liveness")
    }

    /// Runs until a promotion has been asked for, and returns the standby's node.
    fn run_to_promotion(&mut self) -> Result<String, &'static str> {
        for _ in 0..25 {
            self.run(1)?;
            let mut standbys = self.world.keys.snapshot().standbys.into_values();
            if let Some(stored) = standbys.find(|stored| stored.record.is_promoting()) {
                return Ok(stored.record.node);
            }
        }
        Err("liveness")
    }

    fn random_faults(&mut self, rng: &mut Rng) -> Checked {
        for _ in 0..10 {
            let node = format!("n{}", rng.below(3));
            match rng.below(8) {
                0 => self.watch = FailoverWatch::default(),
                1 => self.are_copies_stalled ^= true,
                2 => self.are_writes_delayed ^= true,
                3 => self.strike(&node, FAULTS[rng.below(3) as usize]),
                4 => self.strike(&node, Health::Healthy),
                _ => {}
            }
            self.run(1 + rng.below(8))?;
        }
        Ok(())
    }

    fn play(&mut self, episode: Episode, fault: Health, rng: &mut Rng) -> Checked {
        self.are_copies_stalled = episode == Episode::OldCopy;
        self.deploy(episode != Episode::LateSetting);
        self.run(if episode == Episode::OldCopy { 45 } else { 4 })?;
        let home = self.volume.node.clone();
        self.strike(&home, fault);
        match episode {
            Episode::Loss => {
                self.run(27)?;
                ensure(
                    self.volume.node != home && self.acknowledged_ms == self.world.now,
                    "liveness",
                )
            }
            Episode::Blip => {
                self.run(1 + rng.below(18))?;
                self.heal()?;
                ensure(self.volume.node == home, "no needless failover")
            }
            Episode::OldCopy | Episode::LateSetting => {
                self.deploy(true);
                self.run(27)
            }
            Episode::LateSwitch => {
                self.run_to_promotion()?;
                self.are_writes_delayed = true;
                self.run(2)
            }
            Episode::SecondLoss => {
                let holder = self.run_to_promotion()?;
                self.strike(&holder, fault);
                self.run(1 + rng.below(10))
            }
            Episode::Random => self.random_faults(rng),
        }
    }
}

const FAULTS: [Health; 3] = [Health::Cut, Health::Frozen, Health::Dead];

/// What surrounds a fault of the volume's machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Episode {
    Loss,
    Blip,
    OldCopy,
    /// The user adds `failover` when an instance without a fence is already out of reach.
    LateSetting,
    /// The machine returns while the switch is on its way.
    LateSwitch,
    /// The standby's machine fails as it is asked to promote.
    SecondLoss,
    Random,
}

fn simulate(seed: u64, episodes: &[Episode], bug: Option<Bug>) -> Checked {
    let (rng, mut cluster) = (&mut Rng::new(seed), Cluster::new(bug));
    cluster.heal()?;
    for episode in episodes {
        println!("seed {seed}: {episode:?}");
        cluster.play(*episode, FAULTS[seed as usize % FAULTS.len()], rng)?;
        cluster.heal()?;
    }
    Ok(())
}

fn check_seeds(seeds: std::ops::Range<u64>) {
    use Episode::*;
    let episodes = [Loss, Blip, OldCopy, Loss, LateSwitch, SecondLoss, LateSetting, Random, Random];
    for seed in seeds {
        assert_eq!(simulate(seed, &episodes, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn failover_keeps_its_invariants_under_faults() {
    check_seeds(0..SEEDS);
}

#[test]
#[ignore = "takes minutes; `cargo xtask test --all planted-services` runs it"]
fn failover_keeps_its_invariants_with_many_seeds() {
    check_seeds(SEEDS..60);
}

#[test]
fn planted_failover_bugs_are_found() {
    for (bug, episode, invariant) in [
        (Bug::ShortWait, Episode::Loss, "one writer"),
        (Bug::LeaseCountsFromAnswer, Episode::Loss, "one writer"),
        (Bug::ArmedWithoutEvidence, Episode::LateSetting, "loss is told"),
        (Bug::IgnoresMaxLoss, Episode::OldCopy, "bounded loss"),
        (Bug::SwitchesBeforePromotion, Episode::SecondLoss, "data exists"),
        (Bug::UnconditionalWrites, Episode::LateSwitch, "one writer"),
        (Bug::ForgetsEachRound, Episode::Loss, "liveness"),
    ] {
        let found = (0..SEEDS).find_map(|seed| simulate(seed, &[episode], Some(bug)).err());
        assert_eq!(found, Some(invariant), "{bug:?}");
    }
}

#[test]
fn task_without_a_fence_waits_until_the_standby_is_disarmed() {
    let mut cluster = Cluster::new(None);
    cluster.heal().unwrap();
    let is_placeable = |cluster: &Cluster, has_failover| {
        let (mut view, mut tasks) = (cluster.world.keys.snapshot(), vec![0]);
        view.grants.clear();
        view.retain_placeable(&spec(has_failover), &mut tasks);
        !tasks.is_empty()
    };
    assert!(is_placeable(&cluster, true) && !is_placeable(&cluster, false));
    cluster.deploy(false);
    cluster.run(3).unwrap();
    assert!(is_placeable(&cluster, false));
}

#[test]
fn first_copy_after_a_restore_takes_over_during_a_rollout() {
    for fault in FAULTS {
        let mut cluster = Cluster::new(None);
        cluster.heal().unwrap();
        cluster.restore_and_release();
        cluster.run(2).unwrap();
        assert!(cluster.world.record().rollout.in_progress);

        // The scheduler is lost with the machine, so no further round sees its offer.
        let home = cluster.volume.node.clone();
        cluster.strike(&home, fault);
        cluster.world.keys.end_session(cluster.nodes[&home].session);
        cluster.watch = FailoverWatch::default();
        cluster.run(27).unwrap();

        assert_ne!(cluster.volume.node, home, "{:?}", cluster.problem());
        assert_eq!(cluster.acknowledged_ms, cluster.world.now);
    }
}

#[test]
fn node_of_an_older_release_is_trusted_only_after_the_rollout() {
    let mut cluster = Cluster::new(None);
    cluster.nodes.values_mut().for_each(|node| node.is_older_release = true);
    cluster.heal().unwrap();

    cluster.restore_and_release();
    cluster.run(5).unwrap();
    assert_eq!(cluster.problem(), Some(Obstacle::Unconfirmed.to_string()));

    cluster.world.deploy(&spec(true), false);
    cluster.heal().unwrap();
}

#[test]
fn instance_that_outlives_its_grant_without_a_fence_prevents_a_failover() {
    let play = |bug| -> Checked {
        let mut cluster = Cluster::new(bug);
        cluster.run(4)?;

        let home = cluster.volume.node.clone();
        cluster.nodes.get_mut(&home).unwrap().is_slow_to_stop = true;
        cluster.strike(&home, Health::Cut);
        cluster.run(8)?;
        cluster.deploy(true);

        cluster.strike(&home, Health::Healthy);
        cluster.run(4)?;
        cluster.strike(&home, Health::Frozen);
        cluster.run(27)?;

        cluster.nodes.get_mut(&home).unwrap().is_slow_to_stop = false;
        cluster.heal()
    };

    assert_eq!(play(None), Ok(()));
    assert_eq!(play(Some(Bug::IgnoresStrays)), Err("one writer"));
}

#[test]
fn discarding_the_grant_of_an_unfenced_instance_arms_no_standby() {
    for is_grant_damaged in [false, true] {
        let mut cluster = Cluster::new(None);
        cluster.run(4).unwrap();
        cluster.deploy(true);

        let home = &cluster.volume.node;
        let key = if is_grant_damaged { keys::grant(home, "web", 0) } else { keys::task("web", 0) };
        cluster.world.keys.put(key.clone(), "{".into(), 0);
        let write = cluster.world.keys.snapshot().discard_unreadable(&key).unwrap();
        assert!(cluster.world.keys.write(&write.conditions, write.changes));

        let now = cluster.world.now;
        let view = cluster.world.keys.snapshot();
        assert!(FailoverWatch::default().round(&view, now, now).is_empty(), "{key}");
    }
}

#[test]
fn late_report_of_a_stray_disarms_a_standby_only_during_a_rollout() {
    let mut cluster = Cluster::new(None);
    cluster.heal().unwrap();

    let now = cluster.world.now;
    let mut view = cluster.world.keys.snapshot();
    view.offers.get_mut(&cluster.volume.node).unwrap().record.unfenced_strays = Some(1);

    for is_rolling in [false, true] {
        view.jobs.get_mut("web").unwrap().record.rollout.in_progress = is_rolling;
        for txn in FailoverWatch::default().round(&view, now, now) {
            assert!(cluster.world.keys.write(&txn.conditions, txn.changes));
        }

        assert_eq!(cluster.problem(), is_rolling.then(|| Obstacle::Unconfirmed.to_string()));
    }
}

#[test]
fn arming_needs_a_fence_in_each_grant_and_yields_to_a_deployment() {
    let mut cluster = Cluster::new(None);
    cluster.run(4).unwrap();
    cluster.deploy(true);
    assert_eq!(cluster.problem(), Some(Obstacle::NotFenced.to_string()));

    let now = cluster.world.now;
    let mut view = cluster.world.keys.snapshot();
    let mut round = |is_fenced| {
        view.grants.values_mut().for_each(|grant| grant.record.is_fenced = is_fenced);
        FailoverWatch::default().round(&view, now, now)
    };
    assert!(round(Some(false)).is_empty() && round(None).is_empty());

    let arming = round(Some(true)).pop().unwrap();
    assert!(cluster.world.keys.write(&arming.conditions, Vec::new()));
    cluster.deploy(false);
    assert!(!cluster.world.keys.write(&arming.conditions, arming.changes));
}

#[test]
fn client_learns_that_the_standbys_node_has_no_room() {
    let mut cluster = Cluster::new(None);
    cluster.heal().unwrap();
    let roomy = cluster.world.keys.snapshot().offers;
    for (memory, is_ready) in [(1, false), (4 << 30, true)] {
        for (_, node) in cluster.nodes.iter_mut().filter(|(name, _)| **name != cluster.volume.node)
        {
            node.offer.memory = memory;
        }
        cluster.run(2).unwrap();
        // A client's view lacks the other jobs, so every node seems to have room.
        let mut view = cluster.world.keys.snapshot();
        view.offers.clone_from(&roomy);
        let status = view.standby_statuses(cluster.world.now).remove(&data()).unwrap();
        assert_eq!(status.failover.unwrap().is_ready, is_ready);
    }
}

#[test]
fn failover_needs_a_fence_and_a_loss_that_can_be_met() {
    let refusal = |job: &Job| job.validate_failover().unwrap_err();
    assert!(refusal(&spec(true)).contains("not an isolated container"));
    let mut job = Job { isolation: Some(Isolation::default()), ..spec(true) };
    assert_eq!(job.validate_failover(), Ok(()));
    job.isolation.as_mut().unwrap().container.cap_add.push("CAP_NET_ADMIN".into());
    assert!(refusal(&job).contains("NET_ADMIN"));
    job.volumes[0].standby_ms = Some(60_000);
    assert!(refusal(&job).contains("at least 90s"));
}
