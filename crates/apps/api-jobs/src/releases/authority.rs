//! The rights of the user who submits a release. The leader later acts without any check.

use super::certificates::read_record;
use crate::access::Permissions;
use crate::replica::Replica;
use synod_api_records::routes::RouteKind;
use synod_client::{Change, Condition};
use synod_diagnose::CertificateRecord;
use synod_jobs::model::releases::{Authority, ReleaseRequest, Submission, Unrestricted};
use synod_jobs::model::scheduling::decide::Transaction;
use synod_jobs::model::state::keys;
use synod_jobs::model::state::records::encode;
use synod_jobs::{JobChange, JobError, JobSnapshot, lone_service, now_ms, owner_of_releases};
use synod_kv_coordination::file::FilePath;
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{JOBS, Principal, ROUTES, UserId, key_of_file, prefix_range};
use synod_kv_state::AuthStore;
use synod_kv_state::KeyPermission::{self, Read, Write};

pub(super) struct Submitter<'a> {
    permissions: Permissions<'a>,
    application: &'a str,
}

/// Returns whether a request is about single services, whose records the user may write.
pub(super) fn writes_named_jobs(permissions: Permissions<'_>, request: &ReleaseRequest) -> bool {
    let jobs = request.named_jobs();
    let may_write = |job: &&str| permissions.has_permission(&single_key(keys::job(job)), Write);
    !jobs.is_empty() && jobs.iter().all(may_write)
}

impl<'a> Submitter<'a> {
    /// Fails unless the user may change the application, or the records of all its jobs.
    pub fn new(
        permissions: Permissions<'a>,
        application: &'a str,
    ) -> Result<Submitter<'a>, JobError> {
        let records = match lone_service(application) {
            Some(job) => single_key(keys::job(job)),
            None => prefix_range(keys::job(&format!("{application}-")).as_bytes()),
        };
        if permissions.has_application(application, Write)
            || permissions.has_permission(&records, Write)
        {
            return Ok(Submitter { permissions, application });
        }
        Err(JobError::Denied(format!(
            "none of the user's roles may change the jobs of application {:?}{}",
            owner_of_releases(application),
            match lone_service(application) {
                Some(_) => "; use --application NAME to choose another application",
                None => "",
            }
        )))
    }

    /// Like [`Submitter::new`], but the right to write some services' records suffices to change those.
    pub fn of(
        permissions: Permissions<'a>,
        request: &'a ReleaseRequest,
    ) -> Result<Submitter<'a>, JobError> {
        let application = request.application.as_str();
        if writes_named_jobs(permissions, request) {
            return Ok(Submitter { permissions, application });
        }
        Submitter::new(permissions, application)
    }

    fn check_file_access(
        &self,
        file: &str,
        permission: KeyPermission,
        verb: &str,
    ) -> Result<(), JobError> {
        let path: FilePath =
            file.parse().map_err(|e| JobError::Invalid(format!("{file:?} is {e}")))?;
        match self.permissions.has_permission(&key_of_file(&path), permission) {
            true => Ok(()),
            false => Err(JobError::Denied(format!(
                "none of the user's roles may {verb} the file {file:?}"
            ))),
        }
    }

    pub fn check_file_read(&self, file: &str) -> Result<(), JobError> {
        self.check_file_access(file, Read, "read")
    }

    /// Checks that the user may write a key that belongs to a route's host.
    fn check_host(&self, route: &str, key: String) -> Result<(), JobError> {
        let host = route.split('/').next().unwrap_or(route);
        if self.permissions.has_host(self.application, host)
            || self.permissions.has_permission(&single_key(key), Write)
        {
            return Ok(());
        }
        if host == "*" {
            return Err(JobError::Denied(format!(
                "without a host name, the application would get the visitors of all hosts that have no route. Name its host with `x-synod: {{ hosts: [NAME] }}`, or ask an administrator to run {}",
                synod_advice::role_grant_host(self.application, host)
            )));
        }
        Err(JobError::Denied(format!(
            "the host name {host:?} does not belong to the user's application; an administrator can grant it with {}, and the grant's earlier options",
            synod_advice::role_grant_host(self.application, host)
        )))
    }

    /// Adds the writes that ask the balancers for a submission's certificates.
    pub fn plan_certificates(
        &self,
        replica: &Replica,
        submission: &mut Submission,
    ) -> Result<(), JobError> {
        let mut routes = std::collections::BTreeMap::new();
        for route in &submission.certificates {
            routes.insert(
                synod_api_records::routes::certificate_key(route).map_err(JobError::Invalid)?,
                route,
            );
        }
        for (key, route) in routes {
            let stored = replica.get(key.as_bytes())?;
            let now_s = (now_ms() / 1_000) as i64;
            let old = stored.as_ref().map(|one| read_record(&key, &one.value)).transpose()?;
            let Some(record) = CertificateRecord::requested(old, now_s) else { continue };
            self.check_host(route, key.clone())?;
            let problem = record.problem(now_s).filter(|_| record.retry_at > now_s);
            submission.plan.notices.extend(problem.map(|problem| format!("{route}: {problem}")));
            let conditions =
                vec![Condition::Modified(key.clone(), stored.map_or(0, |entry| entry.modified))];
            let changes = vec![Change::Put(key, encode(&record), 0)];
            submission
                .transactions
                .insert(0, Transaction { events: Vec::new(), conditions, changes });
        }
        Ok(())
    }
}

impl Authority for Submitter<'_> {
    fn user(&self) -> Option<String> {
        self.permissions.principal.user().map(|user| user.to_string())
    }

    fn is_confined(&self) -> bool {
        !self.permissions.has_permission(&prefix_range(JOBS.as_bytes()), Write)
    }

    fn check_change(&self, view: &JobSnapshot, change: &JobChange) -> Result<(), JobError> {
        match self.permissions.may_write_directly(change) {
            true => Ok(()),
            false => self.permissions.check_change(view, change),
        }
    }

    fn check_route(&self, route: &str) -> Result<(), JobError> {
        let key = format!("{ROUTES}{route}");
        match RouteKind::of(route) {
            RouteKind::Http => self.check_host(route, key),
            RouteKind::Tls(host) => self.check_host(host, key),
            // The plan requires the port in the service's spec, where `check_change` has judged it.
            RouteKind::Tcp(_) => Ok(()),
        }
    }

    fn check_file(&self, file: &str) -> Result<(), JobError> {
        self.check_file_access(file, Write, "write")
    }
}

/// Synod itself, with no more rights than a user.
struct Delegate<'a>(Submitter<'a>);

impl Authority for Delegate<'_> {
    fn user(&self) -> Option<String> {
        None
    }

    fn is_confined(&self) -> bool {
        self.0.is_confined()
    }

    fn check_change(&self, view: &JobSnapshot, change: &JobChange) -> Result<(), JobError> {
        self.0.check_change(view, change)
    }

    fn check_route(&self, route: &str) -> Result<(), JobError> {
        self.0.check_route(route)
    }

    fn check_file(&self, file: &str) -> Result<(), JobError> {
        self.0.check_file(file)
    }
}

/// Calls `plan` with the rights that a user has now. Work without a user has no limits.
pub(crate) fn on_behalf_of<T>(
    users: &AuthStore,
    user: Option<&str>,
    application: &str,
    plan: impl FnOnce(&dyn Authority) -> Result<T, JobError>,
) -> Result<T, JobError> {
    let Some(user) = user else { return plan(&Unrestricted) };

    let principal = Principal::User(UserId::current(users, user.into()));
    let submitter = Submitter::new(Permissions { users, principal: &principal }, application)?;
    plan(&Delegate(submitter))
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs::permission_keys::{host_key, jobs_key};
    use synod_kv_state::{RangeGrant, User};

    #[test]
    fn work_on_behalf_of_a_user_gets_no_right_that_was_revoked() {
        let grant = |key| RangeGrant { range: single_key(key), read: true, write: true };
        let mut users = AuthStore { enabled: true, ..AuthStore::default() };
        let grants = vec![grant(jobs_key("shop")), grant(host_key("shop", "shop.example"))];
        users.roles.insert("shop".into(), grants);
        users.users.insert("ann".into(), User { roles: ["shop".into()].into(), ..User::default() });

        let restore_route = |users: &AuthStore| {
            on_behalf_of(users, Some("ann"), "shop", |authority| {
                assert_eq!(authority.user(), None, "the history names Synod as the author");
                assert!(authority.is_confined());
                authority.check_route("shop.example")
            })
        };
        assert!(restore_route(&users).is_ok());

        users.roles.insert("shop".into(), vec![grant(jobs_key("shop"))]);
        assert!(matches!(restore_route(&users), Err(JobError::Denied(_))));

        users.users.remove("ann");
        let outcome = on_behalf_of(&users, Some("ann"), "shop", |_| Ok(()));
        assert!(matches!(outcome, Err(JobError::Denied(_))));
    }
}
