//! Plays random sequences of backups, faults and recoveries on a database that is saved as dumps. The
//! sequence of a load, the choice of its copy, and retention are real.

use super::machine::{Data, Health, Machine};
use super::world::World;
use super::{Checked, Rule, ensure};
use crate::model::tests::fake_keyspace::FakeKeyspace;
use crate::model::tests::seed_count;
use crate::model::volumes::sequence_state::{self, Phase};
use crate::{
    DUMP_VARIABLE, Job, JobChange, PendingLoad, VolumeId, VolumeKey, VolumeMount, VolumeRecord,
};
use std::collections::{BTreeMap, BTreeSet};
use synod_backup::{Dump, History, InstanceVolumes, Manifest, Retention, VolumeData};
use synod_base::Rng;
use synod_jobs_rules::volumes::load::{LoadRequest, VolumeCondition, volume_condition};
use synod_operations::model::backup::{DumpAction, dump_targets};
use synod_operations::model::sequence::{Effect, Outcome, Sequence, Step};

const HOUR_MS: u64 = 3_600_000;
const EVENTS: usize = 40;

struct Backup {
    manifest: Manifest,
    keys: FakeKeyspace,
    dump: Option<Data>,
}

/// The moment at which the command that loads a dump is killed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Interruption {
    BeforeLoad,
    DuringLoad,
}

struct Site {
    world: World,
    rng: Rng,
    /// The cluster's ID, and that of the cluster from which it was restored.
    cluster: String,
    origin: Option<String>,
    service: Job,
    backups: Vec<Backup>,
    loads: u32,
}

fn key() -> VolumeKey {
    ("data".into(), 0)
}

impl Site {
    fn new(seed: u64) -> Checked<Site> {
        let service = Job {
            command: vec!["serve".into()],
            env: [(DUMP_VARIABLE.into(), "dump".into())].into(),
            volumes: vec![VolumeMount::new(key().0, "")],
            min_healthy_ms: Some(1_000),
            ..Job::service("db")
        };
        let mut site = Site {
            world: World::empty(),
            rng: Rng::new(seed),
            cluster: "first".into(),
            origin: None,
            service,
            backups: Vec::new(),
            loads: 0,
        };

        site.add_machine();
        site.add_machine();
        site.deploy();
        site.settle().map(|()| site)
    }

    fn new_name(&mut self, prefix: &str) -> String {
        format!("{prefix}{}", self.world.store.new_id())
    }

    fn add_machine(&mut self) {
        let name = self.new_name("n");
        self.world.join(Machine::new(&name));
    }

    fn settle(&mut self) -> Checked {
        self.world.is_busy = true;
        self.world.run_until(|_| Ok(()))
    }

    fn deploy(&mut self) {
        self.world.deploy_job(self.service.clone()).unwrap();
    }

    fn stop(&mut self) -> Checked {
        let name = self.service.name.clone();
        if self.world.store.view.jobs.contains_key(&name) {
            self.world.change(&JobChange::Stop { name }).unwrap();
        }
        self.settle()
    }

    fn record(&self) -> Option<VolumeRecord> {
        self.world.store.view.volumes.get(&key()).map(|stored| stored.record.clone())
    }

    /// Returns the volume's directory, if its machine has it.
    fn directory(&mut self) -> Option<&mut Data> {
        let record = self.record()?;
        self.world.machine(&record.node).disk.get_mut(&VolumeId::new(&key(), &record))
    }

    fn back_up(&mut self) -> Checked {
        let mut machines = self.world.machines.values();
        let is_running = machines.any(|machine| !machine.processes.is_empty());
        let mut dump = None;
        let mut volumes = Vec::new();

        for target in dump_targets(&self.world.store.view) {
            let data = match (target.action, self.directory().filter(|_| is_running).cloned()) {
                (DumpAction::Run(_), Some(data)) => {
                    ensure(data == self.world.ledger.acknowledged(&key()), Rule::NoLoss, || {
                        "a dump has other data than the service had".into()
                    })?;

                    let bytes = 700 + 100 * data.len() as u64;
                    dump = Some(data);
                    VolumeData::Dump(Dump { bytes, chunks: Vec::new(), packed: None })
                }
                (DumpAction::Skip(reason), _) => VolumeData::Skipped(reason),
                (DumpAction::CopyFiles(..), _) => VolumeData::Skipped("it has no service".into()),
                _ => VolumeData::Failed("the dump has failed".into()),
            };
            volumes.push(InstanceVolumes {
                service: target.service,
                instance: 0,
                names: target.volumes.keys().cloned().collect(),
                created_ms: target.volumes,
                data,
                is_files: false,
                database: None,
                remark: None,
                is_primary: false,
                flushed: Vec::new(),
                may_lack_migrations: false,
            });
        }

        let created = synod_formats::format_timestamp_ms(self.world.now_ms);
        let cluster = self.cluster.clone();
        let manifest =
            Manifest { id: created.clone(), created, cluster, volumes, ..Manifest::default() };
        self.backups.push(Backup { manifest, keys: self.world.store.keys.clone(), dump });
        Ok(())
    }

    fn histories(&self) -> BTreeMap<String, History> {
        let manifests = self.backups.iter().map(|backup| backup.manifest.clone());
        History::by_cluster(manifests.collect(), self.world.now_ms)
    }

    /// Returns the newest dump of this cluster.
    fn last_good_copy(&self) -> Option<Data> {
        let own = self.backups.iter().filter(|backup| backup.manifest.cluster == self.cluster);
        own.rev().find_map(|backup| backup.dump.clone())
    }

    fn prune(&mut self) -> Checked {
        let rules = ["last=1", "daily=2", "last=1,min-age=0s,before-shrink=0s"];
        let rules: Retention = rules[self.rng.below(3) as usize].parse().unwrap();
        let histories = self.histories();
        let before = self.last_good_copy();

        let kept: BTreeSet<&str> =
            histories.values().flat_map(|history| rules.keep(history).into_keys()).collect();
        self.backups.retain(|backup| kept.contains(backup.manifest.id.as_str()));
        ensure(self.last_good_copy() == before, Rule::NoLoss, || "the last copy is pruned".into())
    }

    /// Takes away the volume's machine if that is up, and returns it. Its name stays behind.
    fn remove_machine(&mut self) -> Option<Machine> {
        let node = self.record()?.node;
        let session = self.world.machines[&node].session?;
        self.world.store.end_session(session);
        self.world.ledger.note_loss_of_all_disks();

        let mut dead = Machine::new(&node);
        dead.strike(Health::Dead);
        self.world.machines.insert(node, dead)
    }

    /// Replaces the disk of the volume's machine, or the whole machine.
    fn lose_disk(&mut self) {
        match self.remove_machine() {
            Some(old) if self.rng.one_in(2) => self.world.join(Machine::new(&old.name)),
            Some(_) => self.add_machine(),
            None => {}
        }
    }

    fn rename_machine(&mut self) {
        let Some(old) = self.remove_machine() else { return };
        let mut renamed = Machine::new(&self.new_name("n"));
        renamed.disk = old.disk;
        self.world.join(renamed);
    }

    /// Reattaches the volume if its directory is on another node.
    fn reattach(&mut self) {
        let condition = volume_condition(&self.world.store.view, &self.service.name, &key());
        if let (VolumeCondition::Stranded(node), Some(record)) = (condition, self.record()) {
            let volume = VolumeId::new(&key(), &record);
            self.world.change(&JobChange::AdoptVolume { node, volume, replace: false }).unwrap();
        }
    }

    /// Destroys all machines, and restores the keys of a random backup.
    fn rebuild(&mut self) {
        let number = self.rng.below(self.backups.len() as u64 + 1) as usize;
        let Some(backup) = self.backups.get(number) else { return };
        self.world.store.restore(backup.keys.clone());
        self.origin = Some(backup.manifest.cluster.clone());
        self.cluster = self.new_name("cluster");

        if let Some(active) = self.world.store.view.jobs.values().find(|it| !it.record.stopped) {
            self.service.name.clone_from(&active.record.job.name);
        }
        if let Some(record) = self.record() {
            let acknowledged = self.world.ledger.acknowledged(&key()).to_vec();
            self.world.ledger.reset(&key(), &record, acknowledged);
        }
        self.world.ledger.note_loss_of_all_disks();

        for machine in self.world.machines.values_mut() {
            *machine = Machine::new(&machine.name);
            machine.strike(Health::Dead);
        }
        self.add_machine();
        self.add_machine();
    }

    /// Returns the backup that a recovery takes, and its dump.
    fn choose_copy(&self) -> Option<(String, Data)> {
        let histories = self.histories();
        let created_ms = self.record().map(|record| record.created_ms);
        let clusters = [Some(&self.cluster), self.origin.as_ref()].into_iter().flatten();
        let mut known = clusters.filter_map(|cluster| histories.get(cluster));
        let id = &known.find_map(|history| history.last_copy(&key().0, 0, created_ms))?.backup.id;

        let backup = self.backups.iter().find(|backup| backup.manifest.id == *id).unwrap();
        Some((id.clone(), backup.dump.clone().expect("the chosen backup has a dump")))
    }

    /// Runs `synod backup recover --service`.
    fn recover(&mut self, replace: bool, interruption: Option<Interruption>) -> Checked {
        let Some((backup, dump)) = self.choose_copy() else { return Ok(()) };
        ensure(self.last_good_copy().is_none_or(|last| last == dump), Rule::NoLoss, || {
            "a recovery takes an older copy than the last".into()
        })?;

        let has_data = self.directory().is_some();
        let attempt = self.world.store.new_id().unsigned_abs();
        let view = &self.world.store.view;
        let may_load = replace || !has_data || view.pending_loads.contains_key(&key());
        let is_down = self.record().is_some_and(|record| !view.offers.contains_key(&record.node));

        let request = LoadRequest {
            job: self.service.clone(),
            instance: 0,
            load: PendingLoad { backup, attempt, ..PendingLoad::default() },
            replace,
            // The command overwrites a volume whose node is up.
            abandon: Vec::from_iter((!replace || is_down).then(key)),
        };
        let sequence = Sequence::load(view, request, sequence_state::Health::Deferred);
        if !self.load(sequence, dump, may_load, interruption)? {
            return Ok(());
        }

        self.settle()?;
        ensure(self.world.is_serving(&self.service.name, 0), Rule::TrueReason, || {
            "a recovery has succeeded, but the service is down".into()
        })
    }

    /// Takes the steps of a load. Returns whether the command reports success.
    fn load(
        &mut self,
        mut sequence: Sequence,
        dump: Data,
        may_load: bool,
        interruption: Option<Interruption>,
    ) -> Checked<bool> {
        let mut outcome = None;
        loop {
            match sequence.next(&self.world.store.view, self.world.now_ms, outcome.take()) {
                Step::Commit(write) => {
                    ensure(may_load, Rule::NoLoss, || "intact data is overwritten unasked".into())?;
                    assert!(self.world.store.write(&write.conditions, write.changes));
                    outcome = Some(Outcome::Committed);

                    if interruption == Some(Interruption::BeforeLoad) {
                        return Ok(false);
                    }
                    if sequence.state().phase == Phase::Switch {
                        self.world.ledger.reset(&key(), &self.record().unwrap(), dump.clone());
                        self.loads += 1;
                    }
                }
                Step::Run(Effect::Stage) => {
                    let directory = self.directory().expect("the instance has its directory");
                    directory.clone_from(&dump);
                    if interruption.is_some() {
                        directory.truncate(dump.len() / 2);
                        return Ok(false);
                    }
                    outcome = Some(Outcome::Succeeded);
                }
                Step::Run(_) => outcome = Some(Outcome::Succeeded),
                Step::Wait { .. } => {
                    let live = self.world.store.view.record(&self.service.name);
                    if live.is_none_or(|live| live.stopped) {
                        self.deploy();
                    }
                    self.world.tick()?;
                }
                Step::Done | Step::Kept => return Ok(true),
                end => {
                    let is_stranded =
                        matches!(&end, Step::Failed(failure) if failure.reason.contains("adopt"));
                    ensure(is_stranded, Rule::Progress, || format!("a load ends with {end:?}"))?;
                    return Ok(false);
                }
            }
        }
    }

    fn play(&mut self) -> Checked {
        self.world.now_ms += self.rng.below(40) * HOUR_MS;
        match self.rng.below(18) {
            0..4 => self.back_up()?,
            4..7 => return self.prune(),
            7 => return self.stop(),
            8 => self.deploy(),
            9 => {
                self.stop()?;
                self.service.name = self.new_name("db");
                self.deploy();
            }
            10 => self.rename_machine(),
            11 => self.reattach(),
            12 => self.lose_disk(),
            13 => self.rebuild(),
            14 => {
                let replace = self.rng.one_in(2);
                let moments = [Interruption::BeforeLoad, Interruption::DuringLoad];
                let interruption = moments[self.rng.below(2) as usize];
                self.recover(replace, Some(interruption))?;
            }
            15 => self.recover(true, None)?,
            _ => self.recover(false, None)?,
        }
        self.settle()
    }
}

fn simulate(seed: u64) -> Checked<u32> {
    let mut site = Site::new(seed)?;
    (0..EVENTS).try_for_each(|_| site.play())?;
    Ok(site.loads)
}

#[test]
fn no_sequence_loses_the_last_copy_or_serves_older_data_unannounced() {
    let check = |seed| simulate(seed).unwrap_or_else(|found| panic!("{seed}: {found:?}"));
    let loads: u32 = (0..seed_count(120)).map(check).sum();
    assert!(loads > 100, "the sequences have only {loads} loads");
}

#[cfg(feature = "planted")]
#[test]
fn planted_data_bugs_are_found() {
    for bug in [
        "backup: the last copy of a volume is pruned",
        "volume: a failed load counts as data",
        "volume: a failed load is dumped",
    ] {
        synod_base::plant(bug);
        let found = (0..100).find_map(|seed| simulate(seed).err());
        synod_base::plant("");

        println!("{bug}: {found:?}");
        assert!(found.is_some(), "{bug}");
    }
}
