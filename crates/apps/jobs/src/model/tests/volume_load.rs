//! Plays random sequences of writes, backups, faults and recoveries on one database. The scheduler,
//! the steps of a load, and retention are the real ones; disks, agents and the target are models.

use crate::model::scheduling::decide::decide;
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::tests::fake_keyspace::FakeKeyspace;
use crate::model::tests::rollout::World;
use crate::model::tests::volume::database;
use crate::model::volumes::orphans::{adopt_volume, is_assigned};
use crate::{
    Attempt, DUMP_VARIABLE, Job, JobChange, JobSnapshot, JobWrite, NodeOffer, PendingLoad, RunEnd,
    TaskRecord, TaskState, VolumeId, VolumeKey, VolumeRecord,
};
use std::collections::{BTreeMap, BTreeSet};
use synod_backup::{Dump, History, InstanceVolumes, Manifest, Retention, VolumeData};
use synod_base::Rng;
use synod_client::Change;
use synod_jobs_rules::volumes::load::{
    LoadRequest, LoadStep, VolumeCondition, finish_load, next_load_step, volume_condition,
};
use synod_operations::model::backup::{DumpAction, dump_targets};

const HOUR_MS: u64 = 3_600_000;
/// Enough rounds for an instance to stop, and to start again.
const ROUNDS: usize = 6;

/// The content of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Data {
    last_write: u64,
    rows: u64,
    /// Whether a load has written only a part of a dump.
    is_partial: bool,
}

struct Backup {
    manifest: Manifest,
    keys: FakeKeyspace,
    dumped: Option<(VolumeId, Data)>,
}

struct Site {
    rng: Rng,
    now_ms: u64,
    keys: FakeKeyspace,
    /// The cluster's ID, and the backup that it was restored from.
    cluster: u64,
    origin: Option<Manifest>,
    /// The nodes that are up, with their sessions and disks.
    nodes: BTreeMap<String, (i64, BTreeMap<VolumeId, Data>)>,
    offer: NodeOffer,
    /// The runs that began while their volume was unloaded.
    gated: BTreeSet<i64>,
    service: Job,
    target: Vec<Backup>,
    /// What clients must see: their last write, unless a command has reported going back.
    expected: Data,
    counter: u64,
    loads: u32,
}

fn key() -> VolumeKey {
    ("data".into(), 0)
}

impl Site {
    fn new(seed: u64) -> Site {
        let mut service = database("v1", 1);
        service.env.insert(DUMP_VARIABLE.into(), "dump".into());
        let mut site = Site {
            rng: Rng::new(seed),
            now_ms: HOUR_MS,
            keys: FakeKeyspace::default(),
            cluster: 0,
            origin: None,
            nodes: BTreeMap::new(),
            offer: World::new().keys.snapshot().offers["n0"].record.clone(),
            gated: BTreeSet::new(),
            service,
            target: Vec::new(),
            expected: Data::default(),
            counter: 0,
            loads: 0,
        };
        (0..2).for_each(|_| drop(site.add_node(BTreeMap::new())));
        site.deploy();
        site
    }

    fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn add_node(&mut self, disk: BTreeMap<VolumeId, Data>) -> String {
        let session = self.next_number() as i64;
        self.nodes.insert(format!("n{session}"), (session, disk));
        format!("n{session}")
    }

    fn commit(&mut self, write: JobWrite) {
        assert!(self.keys.write(&write.conditions, write.changes));
    }

    fn change(&mut self, change: &JobChange) {
        self.commit(self.keys.snapshot().prepare(change, self.now_ms).expect("a valid change"));
        self.settle();
    }

    fn deploy(&mut self) {
        let job = Box::new(self.service.clone());
        self.change(&JobChange::Deploy {
            job,
            anyway: true,
            restart: false,
            revision: None,
            take_over: false,
        });
    }

    fn stop(&mut self) {
        if self.keys.snapshot().jobs.contains_key(&self.service.name) {
            self.change(&JobChange::Stop { name: self.service.name.clone() });
        }
    }

    /// Returns the volume's directory, if its node is up and has it.
    fn data(&mut self) -> Option<(VolumeId, &mut Data)> {
        let record = self.keys.snapshot().volumes.remove(&key())?.record;
        let id = VolumeId::new(&key(), &record);
        Some((id.clone(), self.nodes.get_mut(&record.node)?.1.get_mut(&id)?))
    }

    fn is_serving(&self) -> bool {
        let view = self.keys.snapshot();
        view.grants
            .keys()
            .any(|(_, job, n)| view.task(job, *n).is_some_and(|t| t.healthy_ms.is_some()))
    }

    /// Does what the agents do: publishes the offers, and starts, gates and stops the instance.
    fn run_agents(&mut self, view: &JobSnapshot) {
        for (node, (session, disk)) in &self.nodes {
            let orphans = disk.keys().filter(|id| !is_assigned(&view.volumes, node, id));
            let mut offer =
                NodeOffer { orphaned_volumes: orphans.cloned().collect(), ..self.offer.clone() };
            offer.attributes.insert("node".into(), node.clone());
            if view.offers.get(node).is_none_or(|stored| stored.record != offer) {
                self.keys.put(keys::offer(node), encode(&offer), *session);
            }
        }
        for ((node, job, _), grant) in &view.grants {
            let previous = view.task(job, 0);
            let volume = view.volumes[&key()].record.clone();
            let id = VolumeId::new(&key(), &volume);
            let token = grant.created;
            let disk = &mut self.nodes.get_mut(node).expect("the node is up").1;
            let mut changes = Vec::new();
            let is_unloaded = view.pending_loads.contains_key(&key());
            let task = if grant.record.stop_reason.is_some()
                || volume.initialized && !disk.contains_key(&id)
            {
                let end = if disk.contains_key(&id) {
                    RunEnd::Stopped
                } else {
                    RunEnd::DataMissing { volume: key(), dir: "/data".into() }
                };
                changes.push(Change::Delete(keys::grant(node, job, 0)));
                let mut task = TaskRecord::transition(previous, TaskState::Waiting);
                if !disk.contains_key(&id) {
                    task.backoff = Some(crate::RestartBackoff {
                        version: grant.record.version,
                        not_before_ms: self.now_ms + 60_000,
                        ..Default::default()
                    });
                }
                task.with_attempt(Attempt::new(node, end, self.now_ms))
            } else {
                disk.entry(id).or_default();
                if !volume.initialized {
                    let record = VolumeRecord { initialized: true, ..volume };
                    changes.push(Change::Put(keys::volume("data", 0), encode(&record), 0));
                }
                if is_unloaded
                    && previous.is_none_or(|t| !matches!(t.state, TaskState::Running { .. }))
                {
                    self.gated.insert(token);
                }
                let is_gated = is_unloaded && self.gated.contains(&token);
                let node = node.clone();
                let address = String::new();
                let state = TaskState::Running { node, address, token, since_ms: 1 };
                let healthy_ms = (!is_gated).then_some(1);
                TaskRecord {
                    healthy_ms,
                    accepts_load: is_gated,
                    ..TaskRecord::transition(previous, state)
                }
            };
            changes.push(Change::Put(keys::task(job, 0), encode(&task), 0));
            self.keys.write(&[], changes);
        }
    }

    /// Runs the scheduler and the agents, and checks what clients see.
    fn settle(&mut self) {
        for _ in 0..ROUNDS {
            self.now_ms += 100;
            self.run_agents(&self.keys.snapshot());
            for txn in decide(&self.keys.snapshot(), self.now_ms) {
                self.keys.write(&txn.conditions, txn.changes);
            }
            if self.is_serving() {
                let served = self.data().map(|(_, data)| *data);
                assert_eq!(
                    served,
                    Some(self.expected),
                    "clients see other data than they were told"
                );
            }
        }
    }

    fn write(&mut self) {
        let last_write = self.next_number();
        let rows = self.rng.below(1_000);
        if self.is_serving() {
            self.expected = Data { last_write, rows: self.expected.rows + rows, is_partial: false };
            *self.data().expect("the instance has a volume").1 = self.expected;
        }
    }

    fn back_up(&mut self) {
        let view = self.keys.snapshot();
        let is_running = view.grants.keys().next().is_some();
        let mut dumped = None;
        let mut volumes = Vec::new();
        for target in dump_targets(&view) {
            let data = match (target.action, self.data().filter(|_| is_running)) {
                (DumpAction::Run(_), Some((id, &mut data))) => {
                    assert_eq!(data, self.expected, "the dump has other data than the service had");
                    dumped = Some((id, data));
                    VolumeData::Dump(Dump {
                        bytes: 700 + data.rows,
                        chunks: Vec::new(),
                        packed: None,
                    })
                }
                (DumpAction::Skip(reason), _) => VolumeData::Skipped(reason),
                (DumpAction::CopyFiles(..), _) => {
                    VolumeData::Skipped("files are not modelled".into())
                }
                _ => VolumeData::Failed("the dump failed".into()),
            };
            let names = target.volumes.keys().cloned().collect();
            let created_ms = target.volumes;
            volumes.push(InstanceVolumes {
                service: target.service,
                instance: 0,
                names,
                created_ms,
                data,
                is_files: false,
                database: None,
                remark: None,
                is_primary: false,
                flushed: Vec::new(),
                may_lack_migrations: false,
            });
        }
        let created = synod_formats::format_timestamp_ms(self.now_ms);
        let id = created.clone();
        let cluster = self.cluster.to_string();
        let manifest = Manifest { id, created, cluster, volumes, ..Manifest::default() };
        self.target.push(Backup { manifest, keys: self.keys.clone(), dumped });
    }

    fn histories(&self) -> BTreeMap<String, History> {
        History::by_cluster(self.target.iter().map(|b| b.manifest.clone()).collect(), self.now_ms)
    }

    /// Returns the data of the newest dump in the target that this cluster can go back to.
    fn last_good_copy(&self) -> Option<Data> {
        let mut own = self.target.iter().filter(|b| b.manifest.cluster == self.cluster.to_string());
        own.rfind(|backup| backup.dumped.is_some())?.dumped.as_ref().map(|(_, data)| *data)
    }

    fn prune(&mut self) {
        let rules = ["last=1", "daily=2", "last=1,min-age=0s,before-shrink=0s"];
        let rules: Retention = rules[self.rng.below(3) as usize].parse().unwrap();
        let histories = self.histories();
        let before = self.last_good_copy();
        let kept: BTreeSet<&str> =
            histories.values().flat_map(|h| rules.keep(h).into_keys()).collect();
        self.target.retain(|backup| kept.contains(backup.manifest.id.as_str()));
        assert_eq!(self.last_good_copy(), before, "the last good copy was pruned");
    }

    /// Ends the session of the volume's node, and returns the node's disk.
    fn remove_node(&mut self) -> Option<BTreeMap<VolumeId, Data>> {
        let volume = self.keys.snapshot().volumes.remove(&key())?;
        let (session, disk) = self.nodes.remove(&volume.record.node)?;
        self.keys.end_session(session);
        Some(disk)
    }

    /// Replaces the disk of the volume's node, or the whole node.
    fn lose_disk(&mut self) {
        let name = self.keys.snapshot().volumes.remove(&key()).map(|volume| volume.record.node);
        if self.remove_node().is_some() {
            let new = self.add_node(BTreeMap::new());
            if let Some(name) = name.filter(|_| self.rng.below(2) == 0) {
                let node = self.nodes.remove(&new).unwrap();
                self.nodes.insert(name, node);
            }
        }
    }

    fn rename_node(&mut self) {
        let Some(disk) = self.remove_node() else { return };
        self.add_node(disk);
        self.settle();
    }

    /// Reattaches the volume if its directory is on another node.
    fn adopt(&mut self) {
        let view = self.keys.snapshot();
        if let VolumeCondition::Stranded(node) = volume_condition(&view, &self.service.name, &key())
        {
            let id = VolumeId::new(&key(), &view.volumes[&key()].record);
            self.commit(
                adopt_volume(&view, &node, &id, false, self.now_ms).expect("it is stranded"),
            );
        }
    }

    /// Destroys all machines, and restores a random backup.
    fn restore(&mut self) {
        let Some(backup) = self.target.get(self.rng.below(self.target.len() as u64 + 1) as usize)
        else {
            return;
        };
        (self.keys, self.origin) = (backup.keys.clone(), Some(backup.manifest.clone()));
        (1..=self.counter as i64).for_each(|session| self.keys.end_session(session));
        let mut jobs = self.keys.snapshot().jobs.into_values();
        let active = jobs.find(|stored| !stored.record.stopped);
        self.service.name =
            active.map_or(self.service.name.clone(), |stored| stored.record.job.name);
        self.cluster = self.next_number();
        self.nodes.clear();
        self.gated.clear();
        (0..2).for_each(|_| drop(self.add_node(BTreeMap::new())));
    }

    /// Runs `recover --service`. An interruption ends it before, or in the middle of, the load.
    fn recover(&mut self, replace: bool, is_interrupted: bool) {
        let view = self.keys.snapshot();
        let mut histories = self.histories();
        let created_ms = view.volumes.get(&key()).map(|volume| volume.record.created_ms);
        let own = histories.remove(&self.cluster.to_string());
        let inherited = self.origin.as_ref().and_then(|origin| histories.remove(&origin.cluster));
        let mut copies =
            own.iter().chain(&inherited).filter_map(|h| h.last_copy("data", 0, created_ms));
        let Some(backup) = copies.next().map(|copy| copy.backup.id.clone()) else { return };
        let source = self.target.iter().find(|found| found.manifest.id == backup).unwrap();
        let (_, copy) = source.dumped.clone().expect("the backup has a dump");
        assert!(self.last_good_copy().is_none_or(|last| last == copy), "an older copy was chosen");
        let load = PendingLoad { backup, attempt: self.next_number(), ..PendingLoad::default() };
        let node = view.volumes.get(&key()).map(|stored| &stored.record.node);
        let is_down = node.is_some_and(|node| !view.offers.contains_key(node));
        let request = LoadRequest {
            job: self.service.clone(),
            instance: 0,
            load,
            replace,
            // Like `synod backup recover`, which overwrites a volume whose node is up.
            abandon: Vec::from_iter((!replace || is_down).then(key)),
        };
        let mut has_begun = false;
        let is_marked = view.pending_loads.contains_key(&key());
        let may_load = replace || is_marked || self.data().is_none();
        for _ in 0..5 {
            match next_load_step(&self.keys.snapshot(), &request, has_begun, self.now_ms) {
                LoadStep::Begin(write) => {
                    assert!(may_load, "intact data is overwritten without --replace");
                    self.commit(*write);
                    has_begun = true;
                    if is_interrupted && self.rng.below(2) == 0 {
                        return;
                    }
                }
                LoadStep::Wait => self.deploy(),
                LoadStep::Load if is_interrupted => {
                    *self.data().unwrap().1 =
                        Data { rows: copy.rows / 2, is_partial: true, ..copy };
                    return;
                }
                LoadStep::Load => {
                    (*self.data().unwrap().1, self.expected) = (copy, copy);
                    let view = self.keys.snapshot();
                    self.commit(
                        finish_load(&view.pending_loads, &view.volumes, &request)
                            .expect("the marks are ours"),
                    );
                    self.loads += 1;
                    break;
                }
                LoadStep::Keep => break,
                LoadStep::Refuse(reason) => return assert!(reason.contains("adopt"), "{reason}"),
            }
        }
        self.settle();
        assert!(self.is_serving(), "the command has succeeded, but the service is down");
    }

    fn play(&mut self) {
        self.now_ms += self.rng.below(40) * HOUR_MS;
        match self.rng.below(22) {
            0..4 => self.write(),
            4..8 => self.back_up(),
            8..11 => self.prune(),
            11 => self.stop(),
            12 => self.deploy(),
            13 => {
                self.stop();
                self.service.name = format!("db{}", self.next_number());
                self.deploy();
            }
            14 => self.rename_node(),
            15 => self.adopt(),
            16 => self.lose_disk(),
            17 => self.restore(),
            18 => {
                let replace = self.rng.below(2) == 0;
                self.recover(replace, true);
            }
            19 => self.recover(true, false),
            _ => self.recover(false, false),
        }
        self.settle();
    }
}

#[test]
fn no_sequence_loses_the_last_copy_or_serves_older_data_unannounced() {
    let mut loads = 0;
    for seed in 0..60 {
        println!("seed {seed}");
        let mut site = Site::new(seed);
        (0..50).for_each(|_| site.play());
        loads += site.loads;
    }
    assert!(loads > 100, "the sequences have only {loads} loads");
}

#[cfg(feature = "planted")]
#[test]
fn planted_data_bugs_are_found() {
    let test: fn() = no_sequence_loses_the_last_copy_or_serves_older_data_unannounced;
    for bug in [
        "backup: the last copy of a volume is pruned",
        "volume: a failed load counts as data",
        "volume: a failed load is dumped",
    ] {
        crate::model::tests::fake_keyspace::assert_bug_found((bug, test));
    }
}
