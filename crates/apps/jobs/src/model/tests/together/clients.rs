//! Models of the commands that users run, from their requests to their ends.

use super::adoption::posts;
use super::application::{SHOP, Web, data, deployment};
use super::ledger::Consent;
use super::machine::{Health, Machine};
use super::world::World;
use super::{Checked, Rule, ensure};
use crate::model::releases::{Intent, ReleaseRequest, Run, RunState, Unrestricted, submit};
use crate::model::volumes::operations::{
    Command, Evacuation, EvacuationStep, OldData, Purpose, VolumeMove, VolumeRecover,
    VolumeRestore, volume_keys_on,
};
use crate::model::volumes::status::newest_replica_ms;
use crate::model::volumes::switch::volume_group;
use crate::{Drain, Job, JobChange, JobError, VolumeKey, volume_label};

pub const HEALTH_TIMEOUT_S: u64 = 20;
const BOOT_MS: u64 = 20_000;

/// The error is the reason for a refusal.
pub type Started = Result<(), String>;

/// What a command is waiting for.
#[derive(Clone, Debug)]
pub enum Client {
    /// The end of this run.
    Release(u64),
    /// The end of a stored operation, after whose success it may go on.
    Operation(String, Option<Box<Client>>),
    /// The moment at which the cluster misses this node, whose volumes it then recovers.
    Recovery(String),
    /// The moves of this node's volumes, which precede its drain.
    Evacuation(String),
    Drain(String),
    /// The move that precedes this node's reboot.
    Reboot(String),
    /// The time at which this node is back.
    Boot(String, u64),
}

impl World {
    pub fn change(&mut self, change: &JobChange) -> Started {
        let write = self.store.view.prepare(change, self.now_ms).map_err(|e| e.to_string())?;
        assert!(self.store.write(&write.conditions, write.changes));
        self.is_busy = true;
        Ok(())
    }

    /// Changes one service, without a release.
    pub fn deploy_job(&mut self, job: Job) -> Started {
        self.change(&JobChange::Deploy {
            job: Box::new(job),
            anyway: true,
            restart: false,
            revision: None,
            take_over: false,
        })
    }

    /// Stores a request, and returns its run.
    pub fn start_run(
        &mut self,
        application: &str,
        intent: Intent,
    ) -> Result<Option<u64>, JobError> {
        let id = self.store.new_id().unsigned_abs();
        let application = application.into();
        let request = ReleaseRequest { application, id, dry_run: false, intent, seen: None };
        let submission = self.store.with_cluster(self.now_ms, |cluster| {
            submit(cluster, (&request, 0), &Unrestricted, &|_| Ok(None))
        })?;

        for txn in submission.transactions {
            assert!(self.store.write(&txn.conditions, txn.changes));
        }
        self.is_busy = true;
        Ok(submission.plan.run.map(|run| run.id))
    }

    pub fn request_for(&mut self, application: &str, intent: Intent) -> Started {
        let run = self.start_run(application, intent).map_err(|e| e.to_string())?;
        self.clients.extend(run.map(Client::Release));
        Ok(())
    }

    pub fn request(&mut self, intent: Intent) -> Started {
        self.request_for(SHOP, intent)
    }

    pub fn deploy(&mut self, kind: Web) -> Started {
        let version = self.store.new_id().unsigned_abs();
        self.request(deployment(version, kind))
    }

    pub fn run(&self, id: u64) -> Option<&Run> {
        let targets = self.store.view.targets.values();
        targets.flat_map(|target| target.record.runs()).find(|run| run.id == id)
    }

    pub fn follow(&mut self, client: Client) -> Started {
        self.clients.push(client);
        Ok(())
    }

    pub fn back_up(&mut self) -> Started {
        let id = self.submit(Command::BackupCreate)?;
        self.follow(Client::Operation(id, None))
    }

    pub fn move_volume(&mut self, key: &VolumeKey, node: String, next: Option<Client>) -> Started {
        let id = self.submit(Command::VolumeMove(VolumeMove {
            volume: volume_label(key),
            node,
            health_timeout_s: HEALTH_TIMEOUT_S,
            old_data: OldData::Delete,
        }))?;
        self.follow(Client::Operation(id, next.map(Box::new)))
    }

    /// Submits an operation that may drop the writes to some volumes since a time.
    pub fn replace(&mut self, command: Command, volumes: Vec<VolumeKey>, since_ms: u64) -> Started {
        let id = self.submit(command)?;
        let consent = |volume| Consent { operation: id.clone(), volume, since_ms };
        self.ledger.consents.extend(volumes.into_iter().map(consent));
        self.follow(Client::Operation(id, None))
    }

    pub fn restore(&mut self) -> Started {
        let view = &self.store.view;
        let command = Command::VolumeRestore(VolumeRestore {
            volume: volume_label(&data()),
            replace: true,
            seen_ms: newest_replica_ms(&view.jobs, &view.volumes, &data()),
            ..VolumeRestore::default()
        });
        self.replace(
            command,
            Vec::from_iter(volume_group(&view.jobs, &view.volumes, &data())),
            self.bucket[&data()].0,
        )
    }

    /// Recovers the volumes of each node that is down or has lost them, if they have a copy.
    pub fn recover_all(&mut self) -> Started {
        for node in Vec::from_iter(self.machines.keys().cloned()) {
            let mut lost = volume_keys_on(&self.store.view, &node);
            lost.retain(|key| !self.can_reach(key) && self.bucket.contains_key(key));
            let accept_loss_since = lost.iter().map(|key| self.newest_copy_ms(key)).min();

            if let Some(since_ms) = accept_loss_since {
                if lost.contains(&posts()) {
                    self.docker.waive_since(since_ms);
                }

                let request = VolumeRecover { node, accept_loss_since, ..VolumeRecover::default() };
                let volumes = self.store.view.volumes.keys().cloned().collect();
                self.replace(Command::VolumeRecover(request), volumes, since_ms)?;
            }
        }
        Ok(())
    }

    pub fn drain(&mut self, node: String, leave_volumes: bool) -> Started {
        let drain = Some(Drain { leave_volumes, ..Drain::default() });
        self.change(&JobChange::Drain { node: node.clone(), drain })?;
        self.follow(Client::Drain(node))
    }

    pub fn evacuate(&mut self, node: String) -> Started {
        let evacuation = Evacuation { node: node.clone(), purpose: Purpose::Drain };
        match evacuation.next_step(&self.store.view, self.now_ms)? {
            EvacuationStep::Move { key, to } => {
                self.move_volume(&key, to, Some(Client::Evacuation(node)))
            }
            EvacuationStep::Done { .. } => self.drain(node, false),
        }
    }

    pub fn reboot(&mut self, node: String) -> Started {
        let view = &self.store.view;
        if !self.machines.values().all(Machine::is_up) || view.targets[SHOP].record.is_active() {
            return Err("the cluster cannot afford a reboot".into());
        }

        let purpose = Purpose::Reboot { avoid: Default::default() };
        let evacuation = Evacuation { node: node.clone(), purpose };
        if let EvacuationStep::Move { key, to } = evacuation.next_step(view, self.now_ms)? {
            return self.move_volume(&key, to, Some(Client::Reboot(node)));
        }

        self.has_had_fault = true;
        self.machines.get_mut(&node).unwrap().shut_down(&mut self.store, self.now_ms);
        self.follow(Client::Boot(node, self.now_ms + BOOT_MS))
    }

    pub fn run_clients(&mut self) -> Checked {
        for client in std::mem::take(&mut self.clients) {
            let is_release = matches!(client, Client::Release(_));
            let Err(error) = self.poll(client) else { continue };

            self.trace(format_args!("a command fails: {error}"));
            ensure(self.has_had_fault || !is_release, Rule::Progress, || {
                format!("a release fails without a fault: {error}")
            })?;
            self.errors.push(error);
        }
        Ok(())
    }

    fn poll(&mut self, client: Client) -> Started {
        let view = &self.store.view;
        match client {
            Client::Release(id) => match self.run(id) {
                Some(run) if run.state.is_active() => self.follow(client),
                Some(run) if run.state == RunState::Failed => {
                    Err(format!("{} {:?}", run.error, run.failures().next()))
                }
                _ => Ok(()),
            },
            Client::Operation(id, next) if !self.queue.has(&id) => {
                match self.queue.failures.remove(&id) {
                    Some(error) => Err(error),
                    None => next.map_or(Ok(()), |next| self.poll(*next)),
                }
            }
            Client::Recovery(node) if self.machines[&node].is_up() => Ok(()),
            Client::Recovery(node) if !view.offers.contains_key(&node) => self.recover_all(),
            Client::Evacuation(node) => self.evacuate(node),
            Client::Drain(node)
                if !view.drains.contains_key(&node) || view.remaining_on(&node).is_empty() =>
            {
                Ok(())
            }
            Client::Reboot(node) => self.reboot(node),
            Client::Boot(node, at_ms) if at_ms <= self.now_ms => {
                self.machine(&node).strike(Health::Up);
                Ok(())
            }
            _ => self.follow(client),
        }
    }
}
