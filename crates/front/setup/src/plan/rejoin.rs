//! Decides the steps of a machine that has joined before, and needs new certificates, another address or a vote.
//!
//! **Invariants**
//! - A service stops before its files change, so a run that is killed leaves it for the next to start.
//! - The record keeps the old address until the cluster has the new one.
//! - Taking a vote interrupts neither the worker nor the balancer.

use super::{Binary, Facts, Settings, Step};
use crate::error::Result;
use crate::layout::{Machine, Service};
use std::net::IpAddr;

/// The state of a machine's certificates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Certificates {
    /// The address for which they were issued.
    pub address: IpAddr,
    /// Whether the worker and the balancer both reach the cluster with them.
    pub are_accepted: bool,
}

/// Returns the steps that make an enrolled machine `goal`.
pub fn plan(
    facts: &Facts,
    certificates: Certificates,
    goal: &Machine,
    is_member: bool,
) -> Result<Vec<Step>> {
    let mut known = facts.record.iter().map(|record| record.address).chain([certificates.address]);
    let old_address = known.find(|address| *address != goal.address);
    let has_node = facts.service(Service::Node).settings == Settings::Custom;
    let is_cut_off = old_address.is_some() || !certificates.are_accepted;

    let mut stops = Vec::new();
    if is_cut_off {
        stops.extend([Service::Worker, Service::Balancer].map(Step::Stop));
    }
    if let Some(old) = old_address {
        stops.push(Step::StopTasks);
        if has_node {
            stops.extend([Step::Stop(Service::Node), Step::MoveNode(old)]);
        }
    }
    let mut stopped = facts.clone();
    for (service, state) in &mut stopped.services {
        state.is_running &= !stops.contains(&Step::Stop(*service));
    }
    stopped.record = stopped.record.map(|record| Machine { address: goal.address, ..record });
    if stopped.binary == Binary::Other {
        // The machine may have missed an upgrade, which it can get only once it is healthy.
        stopped.binary = Binary::Same;
    }
    let mut steps = super::plan(&stopped, goal, is_member)?;

    if is_cut_off || is_member && !has_node {
        let needs_credentials =
            |step: &Step| matches!(step, Step::Start(_) | Step::Promote | Step::Verify);
        let at = steps.iter().take_while(|step| !needs_credentials(step)).count();
        let record = old_address.map(|_| Step::WriteRecord);
        steps.splice(at..at, [Step::Readmit { is_member }].into_iter().chain(record));
    }
    Ok([stops, steps].concat())
}
