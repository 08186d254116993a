//! `/synod/what-if`: what the loss of each machine would do, from this node's replica. It needs no quorum.

use crate::access::Permissions;
use crate::replica::Replica;
use crate::status::read_production;
use http::StatusCode;
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Arc;
use synod_backup::trials::{TRIALS_KEY, Trials};
use synod_facts::Record;
use synod_http::{Caller, Request, Router, query_param, respond};
use synod_jobs::model::scheduling::what_if::{Surroundings, machine_losses};
use synod_jobs::{Stored, VOLUME_COPIES_KEY, Visibility, VolumeCopies, now_ms, volume_label};
use synod_jobs_rules::what_if::{LossReport, WHAT_IF_PATH};
use synod_kv_coordination::RequiredAccess;
use synod_kv_services::Keyspace;

/// Returns the names of the members that answer, or `None` if this node has no current signals.
pub type LiveMembers = Arc<dyn Fn() -> Option<BTreeSet<String>> + Send + Sync>;

#[derive(Clone)]
pub struct Predictor {
    pub keyspace: Keyspace,
    pub live_members: LiveMembers,
}

impl Predictor {
    /// Returns `None` if this node cannot read the jobs, or does not know which members are up. Blocks.
    pub fn report(&self, visibility: Visibility<'_>, machine: Option<&str>) -> Option<LossReport> {
        let handle = self.keyspace.handle();
        let view = read_production(handle)?;
        let live = (self.live_members)()?;

        let published = handle.published();
        let status = handle.status();
        let members = published.members();
        let learners = &status.consensus.membership.learners;
        let voters = members.values().filter(|member| !learners.contains(&member.id));
        let voters = voters.map(|member| (member.name.clone(), live.contains(&member.name)));

        let stored = Replica::from_handle(handle).get(VOLUME_COPIES_KEY.as_bytes()).ok()?;
        let stored = stored.as_ref().map(|entry| &entry.value[..]);
        let backups = Record::<VolumeCopies>::read(VOLUME_COPIES_KEY, stored).known();
        let backups = backups.ok().map(Option::unwrap_or_default);

        let around = Surroundings {
            voters: voters.collect(),
            backups: backups.as_ref(),
            visibility,
            now_ms: now_ms(),
        };
        Some(machine_losses(&view, &around, machine))
    }

    /// Lists the volumes, each with the time of its last trial if all kinds of its copies worked. Blocks.
    pub fn tested_volumes(&self, visibility: Visibility<'_>) -> Option<Vec<(String, Option<u64>)>> {
        let view = read_production(self.keyspace.handle())?;
        view.check_all_volumes_readable().ok()?;
        let stored = Replica::from_keyspace(&self.keyspace).get(TRIALS_KEY.as_bytes()).ok()?;
        let stored = stored.as_ref().map(|entry| &entry.value[..]);
        let trials = Record::<Trials>::read(TRIALS_KEY, stored).known().ok()?.unwrap_or_default();

        let mut volumes = Vec::new();
        for (key, Stored { record, .. }) in &view.volumes {
            let label = volume_label(key);
            let own =
                trials.volumes.iter().filter(|kind| kind.volume == label || kind.volume == key.0);

            // The trial of a deleted namesake proves nothing.
            let own = own.filter(|kind| record.is_in_backup_of(kind.last.began_ms));
            let worked =
                own.map(|kind| kind.last.outcome.has_worked().then_some(kind.last.began_ms));
            let worked_ms = worked.min().flatten();
            volumes.extend(
                visibility.includes(record.application_name()).then_some((label, worked_ms)),
            );
        }
        Some(volumes)
    }

    pub fn route(self, router: &mut Router) {
        let turn = Arc::new(tokio::sync::Mutex::new(()));
        let permission = |_: &Request| RequiredAccess::READ_OWN_JOBS;

        router.route(WHAT_IF_PATH, permission, move |request: Request, caller: Caller| {
            let predictor = self.clone();
            let turn = turn.clone();
            let machine = query_param(&request, "machine");
            async move {
                // A report runs the scheduler for every machine, so only one is built at a time.
                let guard = turn.lock_owned().await;
                let work = move || {
                    let _guard = guard;
                    let users = predictor.keyspace.users();
                    let permissions = Permissions { users: &users, principal: &caller.identity };
                    permissions
                        .with_visibility(|sees| Ok(predictor.report(sees, machine.as_deref())))
                };

                match synod_task::spawn_blocking(work).await {
                    Ok(Ok(Some(report))) => {
                        respond(StatusCode::OK, "application/json", json!(report).to_string())
                    }
                    Ok(Err(denied)) => {
                        respond(StatusCode::FORBIDDEN, "text/plain", format!("{denied}\n"))
                    }
                    _ => {
                        let reason = "this node cannot read the state of the cluster yet\n";
                        respond(StatusCode::SERVICE_UNAVAILABLE, "text/plain", reason)
                    }
                }
            }
        });
    }
}
