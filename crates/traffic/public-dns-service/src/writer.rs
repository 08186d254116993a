//! The leader's work: starts the attempts that are due, and stores their outcomes. Each zone has a task
//! of its own, so a slow provider delays no other.

use crate::attempt::{self, Outcome};
use crate::inputs::Inputs;
use crate::metrics::{FAILING_ZONES, FOREIGN_HOSTS};
use crate::{describe, unix_s};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;
use synod_client::{Change, Client, Condition};
use synod_kv_coordination::ACME_PAUSED;
use synod_public_dns::{
    HostState, MachineStatus, Roster, Schedule, Wanted, ZoneStatus, keys, zone_of,
};
use tokio::task::JoinSet;

#[derive(Default)]
struct ZoneWork {
    schedule: Schedule,
    /// The aim of the last attempt, and the revision of the last request before it.
    attempted: (Wanted, i64),
    /// At most one attempt, which ends when this is dropped.
    running: JoinSet<Outcome>,
    last: Option<Outcome>,
}

/// The writer of all zones, for one term of a leader.
pub struct Writer {
    client: Client,
    node: String,
    started: Instant,
    roster: Roster,
    zones: BTreeMap<String, ZoneWork>,
    error: Option<String>,
}

fn wanted(
    inputs: &Inputs,
    zone: &str,
    owner: &str,
    machines: &BTreeMap<String, MachineStatus>,
) -> Wanted {
    let mut hosts = inputs.hosts.clone();
    hosts.retain(|host| zone_of(host, inputs.zones.keys()).is_some_and(|found| found == zone));
    // A balancer cannot write routes, so it gets a certificate for no other name in the zone.
    let routed = inputs.challenges.iter().filter(|one| hosts.contains(&one.host));
    Wanted {
        zone: zone.into(),
        owner: owner.into(),
        ttl_s: inputs.zones[zone].ttl_s,
        machines: machines.clone(),
        takeovers: BTreeSet::from_iter(
            inputs.takeovers.keys().filter(|host| hosts.contains(*host)).cloned(),
        ),
        challenges: routed.map(|one| (one.value.clone(), one.host.clone())).collect(),
        hosts,
    }
}

impl Writer {
    /// `client` must have a member's rights.
    pub fn new(client: Client, node: String) -> Writer {
        let roster = Roster::default();
        let zones = BTreeMap::new();
        Writer { client, node, started: Instant::now(), roster, zones, error: None }
    }

    /// Does the work that is due. Call it about once a second.
    pub async fn tick(&mut self) {
        let error = self.advance().await.err();
        if error.is_some() && error != self.error {
            tracing::warn!(target: "synod::dns", error = error.as_deref(), "cannot maintain DNS records");
        }
        self.error = error;
        let statuses = self.zones.values().filter_map(|work| Some(&work.last.as_ref()?.status));
        let failing = statuses.clone().filter(|status| status.problem(unix_s()).is_some()).count();
        FAILING_ZONES.store(failing.max(usize::from(self.error.is_some())), Relaxed);
        let hosts = statuses.flat_map(|status| status.hosts.values());
        FOREIGN_HOSTS.store(hosts.filter(|host| host.state == HostState::Foreign).count(), Relaxed);
    }

    async fn advance(&mut self) -> Result<(), String> {
        if self.client.get(ACME_PAUSED).await.map_err(describe)?.is_some() {
            self.zones.clear();
            return Ok(());
        }
        let inputs = Inputs::read(&self.client).await?;
        let Some(owner) = &inputs.owner else {
            let id = format!("\"{:016x}\"", getrandom::u64().map_err(describe)?);
            let put = Change::Put(keys::OWNER.into(), id.into(), 0);
            return self.write(vec![Condition::Created(keys::OWNER.into(), 0)], put).await;
        };
        self.start_attempts(&inputs, owner);
        // A command that has seen a new status relies on the balancers' choice of challenge.
        self.store_http_hosts(&inputs).await?;
        self.store_statuses(&inputs).await?;
        self.end_takeovers(&inputs).await?;
        self.answer_challenges(&inputs).await
    }

    async fn write(&self, conditions: Vec<Condition>, change: Change) -> Result<(), String> {
        self.client.write_if(conditions, vec![change], None).await.map(drop).map_err(describe)
    }

    fn start_attempts(&mut self, inputs: &Inputs, owner: &str) {
        let now = self.started.elapsed().as_secs();
        let machines =
            self.roster.observe(&inputs.present, &inputs.addresses, &inputs.withdrawals, now);
        self.zones.retain(|name, _| inputs.zones.contains_key(name));
        for (name, zone) in &inputs.zones {
            let work = self.zones.entry(name.clone()).or_default();
            if let Some(ended) = work.running.try_join_next() {
                // An attempt that has panicked leaves a status that is out of date, and so is reported.
                let outcome = ended.unwrap_or_default();
                work.schedule.record(outcome.status.error.is_some(), now);
                work.last = Some(outcome);
            }
            let aim = (wanted(inputs, name, owner, &machines), inputs.requested);
            let earlier = work.last.as_ref().map(|last| &last.status).or(inputs.statuses.get(name));

            // An operator's command waits for an attempt, and may have brought another token.
            let is_paused = earlier.is_some_and(|status| {
                unix_s() < status.paused_until && status.revision >= inputs.requested
            });
            let is_due = work.schedule.is_due(aim != work.attempted, now);
            if work.running.is_empty() && is_due && !is_paused {
                let status = ZoneStatus {
                    writer: self.node.clone(),
                    revision: inputs.revision,
                    machines: machines.clone(),
                    ..earlier.cloned().unwrap_or_default()
                };
                work.running.spawn(synod_task::boxed(attempt::run(
                    self.client.clone(),
                    zone.provider.clone(),
                    aim.0.clone(),
                    status,
                )));
                work.attempted = aim;
            }
        }
    }

    /// Tells the balancers, which may not read the zones, which challenge suits each host.
    async fn store_http_hosts(&self, inputs: &Inputs) -> Result<(), String> {
        let key = |zone: &str| format!("{}{zone}", keys::HTTP_HOSTS);

        for (zone, work) in &self.zones {
            let Some(last) = &work.last else { continue };
            let json = serde_json::to_vec(&last.status.http_hosts()).map_err(describe)?;
            if inputs.http_hosts.get(zone).is_none_or(|stored| *stored != json) {
                self.write(Vec::new(), Change::Put(key(zone), json.into(), 0)).await?;
            }
        }

        for zone in inputs.http_hosts.keys().filter(|zone| !self.zones.contains_key(*zone)) {
            self.write(Vec::new(), Change::Delete(key(zone))).await?;
        }
        Ok(())
    }

    async fn store_statuses(&self, inputs: &Inputs) -> Result<(), String> {
        for (name, work) in &self.zones {
            if let Some(Outcome { status, .. }) = &work.last
                && inputs.statuses.get(name) != Some(status)
            {
                let json = serde_json::to_vec(status).map_err(describe)?;
                let put = Change::Put(format!("{}{name}", keys::STATUSES), json.into(), 0);
                self.write(Vec::new(), put).await?;
            }
        }
        Ok(())
    }

    fn outcome_for(&self, host: &str) -> Option<&Outcome> {
        self.zones.get(zone_of(host, self.zones.keys())?)?.last.as_ref()
    }

    /// Ends each request after one attempt, so that none waits to replace records at an unexpected time.
    async fn end_takeovers(&self, inputs: &Inputs) -> Result<(), String> {
        for (host, revision) in &inputs.takeovers {
            if self.outcome_for(host).is_some_and(|last| last.status.revision >= *revision) {
                let key = format!("{}{host}", keys::TAKEOVERS);
                self.write(vec![Condition::Modified(key.clone(), *revision)], Change::Delete(key))
                    .await?;
            }
        }
        Ok(())
    }

    async fn answer_challenges(&self, inputs: &Inputs) -> Result<(), String> {
        for challenge in &inputs.challenges {
            let host = &challenge.host;
            let is_published = self
                .outcome_for(host)
                .is_some_and(|last| last.challenges.contains(&challenge.value));
            let answer = match zone_of(host, inputs.zones.keys()) {
                None => Err(format!(
                    "a wildcard certificate needs a DNS provider, and none covers {host}: root can add one with {}",
                    synod_advice::dns_set("ZONE")
                )),
                Some(zone) if is_published => Ok(inputs.zones[zone].propagation_s),
                Some(_) => continue,
            };
            challenge.answer(&self.client, answer).await?;
        }
        Ok(())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        FAILING_ZONES.store(0, Relaxed);
        FOREIGN_HOSTS.store(0, Relaxed);
    }
}
