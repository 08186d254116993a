//! The job API's method that reports applications: their records, owners and usage.

use crate::access::granted_applications;
use crate::service::JobApi;
use std::collections::{BTreeMap, BTreeSet};
use synod_http::Caller;
use synod_jobs::api::{ApplicationStatus, ApplicationsRequest, ApplicationsResponse};
use synod_jobs::permission_keys::jobs_key;
use synod_jobs::{JobError, JobSnapshot, Scope, Visibility};
use synod_kv_state::AuthStore;

/// Returns the roles whose grant on an application is, or is not, read-only, with their users.
fn roles_of(
    users: &AuthStore,
    application: &str,
    is_read_only: bool,
) -> BTreeMap<String, Vec<String>> {
    let key = jobs_key(application);
    let roles = users.roles.iter().filter(|(_, grants)| {
        grants.iter().any(|grant| grant.range.key == key && grant.write != is_read_only)
    });
    let members = |role: &String| {
        let members = users.users.iter().filter(|(_, user)| user.roles.contains(role));
        members.map(|(name, _)| name.to_string()).collect()
    };
    roles.map(|(role, _)| (role.clone(), members(role))).collect()
}

fn status(view: &JobSnapshot, users: &AuthStore, name: &str) -> ApplicationStatus {
    ApplicationStatus {
        name: name.to_owned(),
        record: view.application(name),
        revision: view.applications.get(name).map_or(0, |stored| stored.modified),
        owners: roles_of(users, name, false),
        viewers: roles_of(users, name, true),
        usage: view.reserved_by(name),
    }
}

impl JobApi {
    /// Reports the applications that the caller may see, and that have a record, a grant, a job or
    /// a volume.
    pub(super) async fn applications(
        &self,
        ApplicationsRequest { name: wanted }: ApplicationsRequest,
        caller: &Caller,
    ) -> Result<ApplicationsResponse, JobError> {
        let report = self.with_state(caller, move |replica, permissions| {
            permissions.with_visibility(|visibility| {
                let view = replica.view(&Scope::All, Visibility::All)?;
                let mut names: BTreeSet<&str> = granted_applications(permissions.users).collect();
                names.extend(view.applications.keys().map(String::as_str));
                names.extend(view.jobs.values().map(|job| job.record.job.application_name()));
                names.extend(view.volumes.values().map(|volume| volume.record.application_name()));
                names.retain(|name| {
                    visibility.includes(name) && wanted.as_deref().is_none_or(|w| w == *name)
                });
                Ok(names.into_iter().map(|name| status(&view, permissions.users, name)).collect())
            })
        });
        Ok(ApplicationsResponse { applications: report.await? })
    }
}
