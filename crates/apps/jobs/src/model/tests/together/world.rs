//! The simulated cluster, and the passing of its time.

use super::adoption::Docker;
use super::application::{WEB, Web, data, is_broken};
use super::bugs::Bug;
use super::clients::Client;
use super::leader::{Leader, ROUND_MS};
use super::ledger::Ledger;
use super::machine::{Data, Health, Machine};
use super::queue::Queue;
use super::remedies::Remedies;
use super::store::Store;
use super::{Checked, Rule, ensure};
use crate::{JobChange, VolumeKey};
use std::collections::BTreeMap;
use std::fmt;

const TICK_MS: u64 = 1_000;
/// How long anything may take that has no reason to wait.
const PATIENCE_MS: u64 = 240_000;

#[derive(Clone, Default)]
pub struct World {
    pub now_ms: u64,
    pub store: Store,
    pub machines: BTreeMap<String, Machine>,
    pub leader: Leader,
    pub queue: Queue,
    /// The sessions of killed operations, each with its end.
    pub abandoned_sessions: Vec<(i64, u64)>,
    /// The commands that have not ended.
    pub clients: Vec<Client>,
    /// The errors of those that have.
    pub errors: Vec<String>,
    pub ledger: Ledger,
    pub remedies: Remedies,
    pub docker: Docker,
    /// The newest backup of each volume, and its time.
    pub bucket: BTreeMap<VolumeKey, (u64, Data)>,
    pub is_bucket_down: bool,
    pub are_copies_stalled: bool,
    /// Whether anything has happened for which a command may fail halfway.
    pub has_had_fault: bool,
    /// For how much longer the leader may doubt that `web` has a fence.
    pub doubt_ms: u64,
    /// Whether the last tick has changed or decided anything.
    pub is_busy: bool,
    /// Whether each tick takes a second, even if nothing happens.
    pub has_even_ticks: bool,
    pub bug: Option<Bug>,
    pub is_traced: bool,
}

impl World {
    pub fn empty() -> World {
        World { now_ms: 1_000_000, ..World::default() }
    }

    pub fn join(&mut self, mut machine: Machine) {
        machine.run_agent(&mut self.store, self.now_ms);
        self.machines.insert(machine.name.clone(), machine);
    }

    /// Returns four machines, with an application that has two releases, a standby and a backup.
    pub fn new() -> World {
        let mut world = World::empty();

        // The last machine joins late, so that `web` shares its own with a replica.
        for names in [&["n0", "n1", "n2"][..], &["n3"]] {
            names.iter().for_each(|name| world.join(Machine::new(name)));
            world.deploy(Web::Good).unwrap();
            world.run_until(World::check_whole).unwrap();
        }

        world.back_up().unwrap();
        world.run_until(World::check_whole).unwrap();
        world
    }

    pub fn trace(&self, text: fmt::Arguments<'_>) {
        if self.is_traced {
            println!("{} s: {text}", self.now_ms / 1_000);
        }
    }

    pub fn machine(&mut self, name: &str) -> &mut Machine {
        let machine = self.machines.get_mut(name).unwrap();
        machine.has_news = true;
        machine
    }

    /// Returns the machine that has the volumes of `web`.
    pub fn home(&self) -> String {
        self.store.view.volumes[&data()].record.node.clone()
    }

    /// Lets every part take one step. Time passes faster while nothing happens.
    pub fn tick(&mut self) -> Checked {
        let passed_ms = if self.is_busy || self.has_even_ticks { TICK_MS } else { ROUND_MS };
        let changes = self.store.changes;
        self.now_ms += passed_ms;
        self.is_busy = false;

        self.watch_rollback(World::commit_decisions)?;
        self.commit_remedies()?;
        self.check_volumes()?;
        self.take_operations_steps()?;
        self.take_adoption_step()?;

        // After a thaw, processes answer before their agent can stop them.
        self.serve()?;
        self.serve_docker()?;
        self.keep_standbys();
        self.take_points();
        for machine in self.machines.values_mut() {
            machine.run_agent(&mut self.store, self.now_ms);
        }

        self.run_clients()?;
        self.decide_operations_steps()?;
        self.decide_adoption_step()?;
        self.lead();
        self.is_busy |= self.store.changes != changes
            || !self.leader.in_flight.is_empty()
            || !self.leader.slow.is_empty()
            || !self.leader.remedies.is_empty();
        self.watch_protection(passed_ms)
    }

    /// Returns whether nothing happens, and no timer is about to change that.
    pub fn is_quiet(&self) -> bool {
        let is_noticed = |machine: &Machine| machine.is_up() == machine.session.is_some();
        !self.is_busy
            && self.leader.last_round_ms == self.now_ms
            && !self.leader.watch.is_urgent()
            && self.queue.is_empty()
            && self.machines.values().all(is_noticed)
    }

    /// Runs until the world is quiet, and passes a check.
    pub fn run_until(&mut self, check: fn(&World) -> Checked) -> Checked {
        let deadline_ms = self.now_ms + PATIENCE_MS;
        while !self.is_quiet() || check(self).is_err() {
            if self.now_ms > deadline_ms {
                check(self)?;
                return ensure(false, Rule::Progress, || "the cluster never comes to rest".into());
            }
            self.tick()?;
        }
        Ok(())
    }

    /// Checks how the operations stand while the faults last, and then that all is well without them.
    pub fn conclude(&mut self) -> Checked {
        self.run_until(World::check_waits)?;
        if self.end_faults() {
            self.run_until(World::check_waits)?;
        }

        self.repair()?;
        self.run_until(World::check_whole)
    }

    /// Returns whether there were any.
    fn end_faults(&mut self) -> bool {
        self.trace(format_args!("THE FAULTS END"));
        self.is_bucket_down = false;
        self.is_busy |= std::mem::take(&mut self.are_copies_stalled);
        self.is_busy |= self.pause_remedies(false).is_ok();

        for machine in self.machines.values_mut() {
            self.is_busy |= !machine.is_up() || machine.is_full || machine.is_slow_to_stop;
            machine.strike(Health::Up);
            machine.is_full = false;
            machine.is_slow_to_stop = false;
            machine.has_news = true;
        }

        for node in self.store.view.drains.clone().into_keys() {
            self.change(&JobChange::Drain { node, drain: None }).unwrap();
        }
        self.is_busy
    }

    /// Does what only a person can: restores destroyed volumes, repeats an adoption, and replaces a bad
    /// version.
    fn repair(&mut self) -> Checked {
        if self.store.view.volumes.keys().any(|key| !self.can_reach(key)) {
            self.recover_all().unwrap();
            self.run_until(World::check_waits)?;
        }

        self.finish_adoption()?;

        let web = &self.store.view.jobs[WEB].record.job;
        if is_broken(web) || !web.has_failover() {
            self.deploy(Web::Good).unwrap();
        }
        Ok(())
    }
}
