//! Refuses a change of a protected environment that nobody has confirmed.
//!
//! This guards against mistakes, and is no right: whoever may make the change may confirm it.
//!
//! **Invariants**
//! - The check comes before any effect of a request, so a client may repeat the request.
//! - An application whose target cannot be read may be protected.

use crate::access::Permissions;
use crate::replica::Replica;
use crate::routes::stored_routes;
use crate::service::{JobApi, parse};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use synod_api_records::routes::{CertificateRequest, ROUTES, route_key};
use synod_changes::routes::{SetCertificate, SetRoutes, subjects_of};
use synod_http::Caller;
use synod_jobs::api::methods::{CHANGES, Confirm, ForgetReleases, Method, Operate, Release};
use synod_jobs::api::{ATTENDED_PARAMETER, CONFIRM_PARAMETER, Subjects};
use synod_jobs::model::releases::{Environment, Target};
use synod_jobs::model::state::{keys, records::decode};
use synod_jobs::model::volumes::operations::{Command, OperationRequest};
use synod_jobs::permission_keys::jobs_key;
use synod_jobs::{Job, JobChange, JobError, Scope, Visibility};
use synod_kv_coordination::{AuthAction, JOBS, Principal, prefix_range};
use synod_kv_state::KeyPermission::Write;

/// What a request's query says about its user.
#[derive(Clone, Default)]
pub(crate) struct Confirmations {
    applications: BTreeSet<String>,
    is_attended: bool,
}

impl Confirmations {
    pub fn add(&mut self, parameter: &str, value: &str) {
        match parameter {
            CONFIRM_PARAMETER => self.applications.extend([value.to_owned()]),
            ATTENDED_PARAMETER => self.is_attended = true,
            _ => {}
        }
    }
}

fn subjects_of_change(change: &JobChange) -> Option<Subjects> {
    let names = vec![change.name().to_owned()];
    match change {
        JobChange::Submit { job, .. } | JobChange::Deploy { job, .. } => Some(Subjects {
            jobs: names,
            volumes: job.volumes.iter().map(|mount| mount.name.clone()).collect(),
            ..Subjects::application(job.application_name())
        }),
        JobChange::Revert { .. } | JobChange::Stop { .. } | JobChange::RestartInstance { .. } => {
            Some(Subjects::jobs(names))
        }
        JobChange::RemoveVolume { .. }
        | JobChange::AdoptVolume { .. }
        | JobChange::CancelLoad { .. } => Some(Subjects { volumes: names, ..Subjects::default() }),
        JobChange::Drain { .. }
        | JobChange::ForgetNode { .. }
        | JobChange::SetApplication { .. }
        | JobChange::SetQueue { .. }
        | JobChange::SetLicences { .. } => None,
    }
}

/// Backups change nothing, and the work on a machine must not wait for each application's owner.
fn subjects_of_operation(request: &OperationRequest) -> Option<Subjects> {
    let mut subjects = Subjects {
        applications: Vec::from_iter(request.application.clone()),
        ..Subjects::default()
    };

    match &request.command {
        _ if request.is_read_only() => return None,
        Command::VolumeRestore(restore) => {
            subjects.volumes.extend(restore.volume.split('/').next().map(str::to_owned));
        }
        Command::BackupRecover(recovery) => {
            subjects.applications.extend(recovery.application.clone());
            subjects.jobs.extend(recovery.service.clone());
            subjects.is_everything =
                recovery.volumes && subjects.applications.is_empty() && subjects.jobs.is_empty();
        }
        Command::VolumeMove(relocation) if request.evacuation.is_none() => {
            subjects.volumes.extend(relocation.volume.split('/').next().map(str::to_owned));
        }
        Command::DatabaseUpgrade(_) | Command::DataRollback(_) => {}
        _ => return None,
    }
    Some(subjects)
}

/// Returns what a request of the job API changes, if anything.
fn subjects_of_request(method: &str, request: &Value) -> Result<Option<Subjects>, JobError> {
    Ok(match method {
        _ if CHANGES.contains(&method) => subjects_of_change(&parse(json!({ method: request }))?),
        Release::NAME if request["dry_run"] == true => None,
        Release::NAME | ForgetReleases::NAME => {
            request["application"].as_str().map(Subjects::application)
        }
        Operate::NAME => subjects_of_operation(&parse(request.clone())?),
        SetRoutes::NAME => Some(subjects_of(&parse(request.clone())?)),
        SetCertificate::NAME => {
            let CertificateRequest { route, service, dry_run, .. } = parse(request.clone())?;
            (!dry_run).then(|| Subjects { routes: vec![route], ..Subjects::jobs(vec![service]) })
        }
        Confirm::NAME => Some(parse(request.clone())?),
        _ => None,
    })
}

/// Returns the environment that an application is, if it is protected, or an empty name if that is unknown.
fn protected(replica: &Replica, application: &str) -> Result<Option<String>, JobError> {
    let Some(entry) = replica.get(keys::target(application).as_bytes())? else { return Ok(None) };

    Ok(match decode::<Target>(&entry.value).map(|target| target.environment) {
        Some(Some(Environment { is_protected: true, name, .. })) => Some(name),
        Some(_) => None,
        None => Some(String::new()),
    })
}

fn owners(replica: &Replica, subjects: Subjects) -> Result<BTreeSet<String>, JobError> {
    let Subjects { applications, mut jobs, volumes, routes, is_everything } = subjects;
    let mut owners = BTreeSet::from_iter(applications);

    if is_everything {
        owners.extend(replica.view(&Scope::All, Visibility::All)?.targets.keys().cloned());
    }
    if !volumes.is_empty() {
        let view = replica.view(&Scope::Volumes, Visibility::All)?;
        let named = view.volumes.iter().filter(|((name, _), _)| volumes.contains(name));
        owners.extend(named.map(|(_, stored)| stored.record.application_name().to_owned()));
    }
    if !routes.is_empty() {
        let mut stored = stored_routes(replica, "")?.readable;
        let keys = routes.iter().filter_map(|route| route_key(route).ok());
        jobs.extend(keys.filter_map(|key| Some(stored.remove(&key[ROUTES.len()..])?.service)));
    }

    for name in jobs {
        let view = replica.view(&Scope::Job(name.clone()), Visibility::All)?;
        let job = view.jobs.get(&name).map(|stored| &stored.record.job);
        owners.extend(job.map(Job::application_name).map(str::to_owned));
    }
    Ok(owners)
}

impl Permissions<'_> {
    /// Returns whether one of the caller's roles may change an application by its name, and not by a pattern.
    fn is_granted_by_name(&self, application: &str) -> bool {
        let key = jobs_key(application);
        let user = self.principal.user().and_then(|name| self.users.users.get(&**name));
        let roles = user.into_iter().flat_map(|user| &user.roles);
        let mut grants = roles.filter_map(|role| self.users.roles.get(role)).flatten();
        grants.any(|grant| grant.write && grant.range.key == key)
    }
}

impl JobApi {
    /// Fails if a request changes a protected environment, unless it is confirmed or comes from CI.
    pub(crate) async fn check_confirmed(
        &self,
        (method, request): (&str, &Value),
        given: Confirmations,
        caller: &Caller,
    ) -> Result<(), JobError> {
        if caller.identity == Principal::Member {
            return Ok(());
        }
        let Some(subjects) = subjects_of_request(method, request)? else { return Ok(()) };
        // These report an unreadable target themselves.
        let reads_target = [Release::NAME, ForgetReleases::NAME].contains(&method);
        let is_ci = caller.certificate.is_some() && !given.is_attended;

        let check = self.with_state(caller, move |replica, permissions| {
            let writes_jobs =
                permissions.allows(AuthAction::AnyKey(&prefix_range(JOBS.as_bytes()), Write));

            for application in owners(replica, subjects)? {
                // The request itself refuses a stranger, who must learn nothing here.
                let may_change = writes_jobs || permissions.has_application(&application, Write);
                let is_confirmed = given.applications.contains(&application)
                    || is_ci && permissions.is_granted_by_name(&application);

                if may_change
                    && !is_confirmed
                    && let Some(environment) = protected(replica, &application)?
                    && !(reads_target && environment.is_empty())
                {
                    return Err(JobError::Unconfirmed { application, environment });
                }
            }
            Ok(())
        });
        check.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs::model::volumes::operations::{Evacuation, OldData, Purpose, VolumeMove};

    #[test]
    fn move_needs_a_confirmation_unless_it_clears_a_machine() {
        let command = Command::VolumeMove(VolumeMove {
            volume: "shop_data/1".into(),
            node: "n2".into(),
            health_timeout_s: 1,
            old_data: OldData::Delete,
        });
        let mut request = synod_changes::operation_request(None, command, false);
        assert_eq!(subjects_of_operation(&request).unwrap().volumes, ["shop_data"]);

        request.evacuation = Some(Evacuation { node: "n1".into(), purpose: Purpose::Drain });
        assert!(subjects_of_operation(&request).is_none());
    }
}
