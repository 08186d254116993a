//! Service registration, discovery and failover.

use crate::{Client, Error};
use std::time::Duration;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::service_client::ServiceClient;
use synod_kv_coordination::{Instance, InstanceRecord, ServiceMode};

/// Instance counts of a service.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ServiceHealth {
    /// Instances that should receive traffic.
    pub active: u32,
    /// Instances able to serve.
    pub healthy: u32,
    /// All instances.
    pub instances: u32,
}

/// Page size that keeps a response under gRPC's default limit of 4 MiB.
const INSTANCES_PAGE_SIZE: i64 = 1_000;

impl Client {
    /// Registers or updates a service instance for the lifetime of `session`. The server sets the
    /// record's timestamp. Returns [`Error::Taken`] if another session has registered the instance.
    ///
    /// In active/passive mode, healthy instances contend for the lock `synod/office/SERVICE`. The
    /// holder is active, and reports that with the lock's token.
    pub async fn register(
        &self,
        service: &str,
        instance: &str,
        session: i64,
        record: &InstanceRecord,
    ) -> Result<(), Error> {
        let (mode, health) = mode_and_health(record);
        let register = v1::ServiceRegisterRequest {
            service: service.into(),
            instance: instance.into(),
            session,
            address: record.address.clone(),
            mode: mode.into(),
            health: health.into(),
            why: record.why.clone(),
            active: record.active,
            token: record.token,
            weight: record.weight,
            version: record.version.clone(),
            tags: record.tags.clone(),
            needs: record.needs.clone(),
        };
        let register = |channel| {
            let register = register.clone();
            async move { ServiceClient::new(channel).register(register).await }
        };
        self.call_with_retry(register).await.map(drop)
    }

    /// Lists the instances of one service, or of all services, across the cluster.
    pub async fn instances(&self, service: Option<&str>) -> Result<Vec<Instance>, Error> {
        let mut instances = Vec::new();
        let mut after = String::new();
        loop {
            let service = service.unwrap_or_default().to_owned();
            let page = v1::ServiceListRequest { service, limit: INSTANCES_PAGE_SIZE, after };
            let list = |channel| {
                let page = page.clone();
                async move { ServiceClient::new(channel).list(page).await }
            };
            let found = self.call_with_retry(list).await?;
            instances.extend(found.instances.into_iter().map(instance));
            let Some(last) = instances.last().filter(|_| found.more) else { return Ok(instances) };
            after = format!("{}/{}", last.service, last.instance);
        }
    }

    /// Returns a service's instance counts by health.
    pub async fn service_health(&self, service: &str) -> Result<ServiceHealth, Error> {
        let health = |channel| {
            let health = v1::ServiceHealthRequest { service: service.into() };
            async move { ServiceClient::new(channel).health(health).await }
        };
        let r = self.call_with_retry(health).await?;
        Ok(ServiceHealth { active: r.active, healthy: r.healthy, instances: r.instances })
    }

    /// Asks a service's active instance to hand over (to `to`, if given). Waits for the successor
    /// and returns its name and token.
    pub async fn failover(
        &self,
        service: &str,
        to: Option<&str>,
        within: Duration,
    ) -> Result<(String, i64), Error> {
        let failover = v1::ServiceFailoverRequest {
            service: service.into(),
            to: to.unwrap_or_default().into(),
            wait_ms: u64::try_from(within.as_millis()).unwrap_or(u64::MAX).max(1),
        };
        // A retry could fail over twice, so first find a responsive member with an idempotent call.
        self.service_health(service).await?;
        let (number, channel) = self.endpoints.current();
        let done = ServiceClient::new(channel).failover(failover).await;
        let successor = self.record_outcome(number, done)?.into_inner();
        Ok((successor.instance, successor.token))
    }
}

fn mode_and_health(record: &InstanceRecord) -> (v1::ServiceMode, v1::InstanceHealth) {
    let mode = match record.mode {
        ServiceMode::ActivePassive => v1::ServiceMode::ActivePassive,
        ServiceMode::ActiveActive => v1::ServiceMode::ActiveActive,
    };
    let health = match record.healthy {
        None => v1::InstanceHealth::NotChecked,
        Some(true) => v1::InstanceHealth::Healthy,
        Some(false) => v1::InstanceHealth::Failing,
    };
    (mode, health)
}

fn instance(i: v1::ServiceInstance) -> Instance {
    let mode = match i.mode() {
        v1::ServiceMode::ActivePassive => ServiceMode::ActivePassive,
        v1::ServiceMode::ActiveActive => ServiceMode::ActiveActive,
    };
    let healthy = match i.health() {
        v1::InstanceHealth::NotChecked => None,
        health => Some(health == v1::InstanceHealth::Healthy),
    };
    let record = InstanceRecord {
        address: i.address,
        mode,
        healthy,
        why: i.why,
        active: i.active,
        token: i.token,
        since_ms: i.since_ms,
        weight: i.weight,
        version: i.version,
        tags: i.tags,
        needs: i.needs,
    };
    let is_leader = i.active && mode == ServiceMode::ActivePassive;
    let silence_reason = Some(i.silent).filter(|reason| !reason.is_empty());
    let service = i.service;
    let instance = i.instance;
    Instance {
        service,
        instance,
        session: i.session,
        ends_ms: i.ends_ms,
        record,
        silent: silence_reason,
        in_office: is_leader,
    }
}
