//! Authorization of a caller's job operations.
//!
//! A permission on the job keys covers all applications, and lets its holder write any record
//! directly, so the job API checks nothing more for it. A role that is limited to an application has
//! no such permission. It has placeholder keys instead, and the node writes on its behalf.

use synod_api_records::routes::{ROUTES, covering_grants};
use synod_http::{Caller, Rejection};
use synod_jobs::permission_keys::{
    APPLICATIONS, host_key, image_prefix, jobs_key, network_key, unconfined_key,
};
use synod_jobs::{
    DEFAULT_APPLICATION, ImageReference, Job, JobChange, JobError, JobSnapshot, Scope, Visibility,
    is_named_after,
};
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{
    AuthAction, ErrorCode, JOBS, Principal, RequiredAccess, ResourcePolicy, check_access,
    file::FilePath, key_of_file, matches_pattern, pattern_prefix, prefix_range,
};
use synod_kv_services::{Keyspace, audit};
use synod_kv_state::{AuthStore, KeyPermission, KeyRange};

/// Returns the state that [`Permissions::check_change`] needs.
pub(super) fn scope_to_check(change: &JobChange) -> Scope {
    match change {
        JobChange::Submit { job, .. } | JobChange::Deploy { job, .. } if job.has_claims() => {
            Scope::All
        }
        _ => change.scope(),
    }
}

/// Returns each placeholder key of any role, as its application or pattern and the rest of the key.
fn placeholders(users: &AuthStore) -> impl Iterator<Item = (&str, &str)> {
    let grants = users.roles.values().flatten();
    let keys = grants.filter_map(|grant| std::str::from_utf8(&grant.range.key).ok());
    let keys = keys.filter_map(|key| key.strip_prefix(APPLICATIONS));
    keys.map(|key| key.split_once('/').unwrap_or((key, "")))
}

/// Returns the applications that roles were granted by name, with repetitions.
pub(crate) fn granted_applications(users: &AuthStore) -> impl Iterator<Item = &str> {
    placeholders(users).map(|(name, _)| name).filter(|name| pattern_prefix(name).is_none())
}

/// Returns each grant of a host, as its application or pattern and the host.
pub(crate) fn granted_hosts(users: &AuthStore) -> impl Iterator<Item = (&str, &str)> {
    placeholders(users).filter_map(|(owner, key)| Some((owner, key.strip_prefix("host/")?)))
}

fn deny(reason: String) -> Result<(), JobError> {
    Err(JobError::Denied(reason))
}

/// A caller's permissions at one revision of the users and roles.
#[derive(Clone, Copy)]
pub(crate) struct Permissions<'a> {
    pub users: &'a AuthStore,
    pub principal: &'a Principal,
}

impl Permissions<'_> {
    pub fn allows(&self, action: AuthAction<'_>) -> bool {
        check_access(self.users, self.principal, action, ResourcePolicy::Abstains).is_ok()
    }

    pub fn has_permission(&self, range: &KeyRange, permission: KeyPermission) -> bool {
        self.allows(AuthAction::Keys(range, permission))
    }

    /// Returns whether the caller has a permission on an application's jobs.
    pub fn has_application(&self, application: &str, permission: KeyPermission) -> bool {
        synod_jobs::owner_of_releases(application) != DEFAULT_APPLICATION
            && self.has_permission(&single_key(jobs_key(application)), permission)
    }

    /// Returns whether the caller may route a host's requests to an application. A grant of
    /// `*.DOMAIN` leaves out the hosts and the narrower domains that other applications were granted.
    pub fn has_host(&self, application: &str, host: &str) -> bool {
        let is_granted = |host: &str| {
            self.has_permission(&single_key(host_key(application, host)), KeyPermission::Write)
        };
        let is_reserved = |host: &str| {
            granted_hosts(self.users)
                .any(|(owner, granted)| owner != application && granted.eq_ignore_ascii_case(host))
        };
        let name = host.strip_prefix("*.").unwrap_or(host);
        let is_name = name.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
        let narrowest = || covering_grants(host).find(|one| is_granted(one) || is_reserved(one));
        self.has_application(application, KeyPermission::Write)
            && (is_granted(host) || is_name && narrowest().is_some_and(|one| is_granted(&one)))
    }

    /// Calls `work` with the applications that the caller may see. Fails if there are none.
    pub fn with_visibility<T>(
        &self,
        work: impl FnOnce(Visibility<'_>) -> Result<T, JobError>,
    ) -> Result<T, JobError> {
        if self.has_permission(&prefix_range(JOBS.as_bytes()), KeyPermission::Read) {
            return work(Visibility::All);
        }
        let placeholders = prefix_range(APPLICATIONS.as_bytes());
        if !self.allows(AuthAction::AnyKey(&placeholders, KeyPermission::Read)) {
            let reason = format!(
                "none of the user's roles grants access to an application, or READ on the prefix {JOBS}"
            );
            return Err(JobError::Denied(reason));
        }
        work(Visibility::Applications(&|name: &str| {
            self.has_application(name, KeyPermission::Read)
        }))
    }

    /// Returns whether the caller may write the key that a change affects.
    pub fn may_write_directly(&self, change: &JobChange) -> bool {
        self.has_permission(&single_key(change.key()), KeyPermission::Write)
    }

    /// Returns the application that a name is reserved for. Among the grants to roles, the longest
    /// match wins, so that `shop` cannot take the names of `shop-eu` or of `shop-pr-*`. A pattern
    /// stands for the shortest application that the name can belong to.
    pub fn owner_of_name(&self, name: &str) -> Option<String> {
        let owners = || name.match_indices(['-', '_']).map(|(end, _)| &name[..end]);
        let matches = placeholders(self.users).filter_map(|(granted, _)| {
            let Some(prefix) = pattern_prefix(granted) else {
                return is_named_after(granted, name).then_some((granted.len() + 1, true, granted));
            };
            Some((prefix.len(), false, owners().find(|owner| matches_pattern(granted, owner))?))
        });
        matches.max().map(|(.., owner)| owner.to_owned())
    }

    fn check_name(&self, application: &str, kind: &str, name: &str) -> Result<(), JobError> {
        if !is_named_after(application, name) {
            return deny(format!("{kind} {name:?}: the name must start with \"{application}-\""));
        }
        if self.owner_of_name(name).is_some_and(|owner| owner.len() > application.len()) {
            return deny(format!("{kind} {name:?}: the name belongs to another application"));
        }
        Ok(())
    }

    /// The balancer finds a service by the request's host name, in any case, unless a route has
    /// that name.
    fn check_host_name(&self, view: &JobSnapshot, job: &Job) -> Result<(), JobError> {
        let application = job.application_name();
        let name = job.name.to_ascii_lowercase();
        let is_running = view
            .jobs
            .get(&job.name)
            .is_some_and(|stored| stored.record.job.is_service && !stored.record.stopped);
        if !job.is_service || is_running {
            return Ok(());
        }
        if name.get(application.len()..).is_some_and(|own| own.contains('.'))
            && !self.has_host(application, &name)
        {
            return deny(format!(
                "service {:?} would receive the requests for that host name: choose a name without a dot",
                job.name
            ));
        }
        let recorded = view.applications.keys().map(String::as_str);
        let mut others = granted_applications(self.users)
            .chain(recorded)
            .filter(|other| *other != application && other.len() >= application.len());
        if others.any(|other| is_named_after(&other.to_ascii_lowercase(), &name)) {
            return deny(format!("job {:?}: the name belongs to another application", job.name));
        }
        Ok(())
    }

    fn check_owner(&self, kind: &str, name: &str, owner: &str) -> Result<(), JobError> {
        if self.has_application(owner, KeyPermission::Write) {
            return Ok(());
        }
        deny(format!(
            "none of the user's roles may change the application that owns {kind} {name:?}"
        ))
    }

    /// Checks that a caller who is limited to applications may make a change. `view` must cover
    /// [`scope_to_check`].
    pub fn check_change(&self, view: &JobSnapshot, change: &JobChange) -> Result<(), JobError> {
        let name = change.name();
        let owner = match change {
            JobChange::Submit { job, .. } | JobChange::Deploy { job, .. } => {
                return self.check_job(view, job);
            }
            JobChange::RemoveVolume { instance, .. } => {
                let stored = view.volumes.get(&(name.to_owned(), *instance));
                let owner = stored.map(|stored| stored.record.application_name());
                return owner.map_or(Ok(()), |owner| self.check_owner("volume", name, owner));
            }
            JobChange::Revert { .. }
            | JobChange::Stop { .. }
            | JobChange::RestartInstance { .. } => {
                view.jobs.get(name).map(|stored| stored.record.job.application_name())
            }
            _ => return deny(format!("this change needs WRITE on the prefix {JOBS}")),
        };
        match owner {
            Some(owner) => self.check_owner("job", name, owner),
            None => self.with_visibility(|_| {
                view.check_job_readable(name).map_err(JobError::Invalid)?;
                Err(JobError::NotFound(name.into()))
            }),
        }
    }

    /// Checks that a caller who is limited to applications may store a spec.
    pub fn check_job(&self, view: &JobSnapshot, job: &Job) -> Result<(), JobError> {
        let application = job.application_name();
        if !self.has_application(application, KeyPermission::Write) {
            return deny(format!(
                "none of the user's roles may change the jobs of application {application:?}; \
                 use --application NAME to choose another application"
            ));
        }
        let current = view.jobs.get(&job.name).map(|stored| &stored.record);
        if current.is_some_and(|current| current.job.application_name() != application) {
            return deny(format!("job {:?} belongs to another application", job.name));
        }
        view.check_claims(job).map_err(JobError::Denied)?;
        // A team may restart and resize what an administrator has deployed for it, while that runs.
        let is_size = |field: &String| field == "count" || field == "scaling";
        let active = current.filter(|current| !current.stopped && !view.has_ended(current));
        if active.is_some_and(|current| current.changed_fields(job).iter().all(is_size)) {
            return Ok(());
        }
        if current.is_none() {
            self.check_name(application, "job", &job.name)?;
        }
        self.check_host_name(view, job)?;
        self.check_powers(view, job)?;
        let exists = |name: &String| view.volumes.keys().any(|(volume, _)| volume == name);
        let mut new_volumes = job.volumes.iter().filter(|mount| !exists(&mount.name));
        new_volumes.try_for_each(|mount| self.check_name(application, "volume", &mount.name))?;
        view.check_volume_owners(job).map_err(JobError::Denied)
    }

    /// Checks that the caller may have what a spec's tasks have.
    pub fn check_powers(&self, view: &JobSnapshot, job: &Job) -> Result<(), JobError> {
        self.check_scheduling(job)?;
        view.application(job.application_name()).check_privileges(job).map_err(JobError::Denied)?;
        self.check_inputs(job)
    }

    fn check_scheduling(&self, job: &Job) -> Result<(), JobError> {
        // There is no `..`, so that a new field does not compile until you decide who may set it.
        #[rustfmt::skip]
        let Job {
            queue, priority, isolation,
            // `check_job` and `check_inputs` check these.
            name: _, application: _, scaling: _, volumes: _, extras: _, env_from: _, image: _,
            // An application may set these as it likes.
            command: _, env: _, count: _, gang: _, cores_milli: _, memory: _, memory_max: _,
            run_s: _, reruns: _, constraints: _, preferences: _, locality: _, protected_tasks: _,
            is_service: _, at_most_once: _, check_path: _, check: _, tcp: _, stop_first: _, stop: _,
            user: _, schedule: _, release_command: _, every_node: _, restart_unhealthy_ms: _,
            restart_limit: _, min_healthy_ms: _, auto_rollback: _, absent_volumes: _, volume_group: _,
            remedies: _, upload: _, is_attached: _,
        } = job;
        let application = job.application_name();
        let default = Job::default();
        if queue != application && (*queue != default.queue || *priority > default.priority) {
            return deny(format!(
                "application {application:?} may use only the queue {:?} up to \
                 priority {}, or its own queue (--queue {application}) with any priority",
                default.queue, default.priority
            ));
        }
        // A program without isolation can read the worker's credentials and its neighbours' data.
        let unconfined = single_key(unconfined_key(application));
        if isolation.is_none() && !self.has_permission(&unconfined, KeyPermission::Write) {
            return deny(format!(
                "application {application:?} may run only isolated containers: use --image, \
                 or ask an administrator to run {}",
                synod_advice::role_grant_application(application).flag("--unconfined")
            ));
        }
        if let Some(resource) = job.host_resources().next()
            && !self.has_permission(&unconfined, KeyPermission::Write)
        {
            return deny(format!(
                "application {application:?} may not use {resource}, because a machine's files, devices \
                 and network give control of it: use a volume or a published port, or ask an \
                 administrator to run {}",
                synod_advice::role_grant_application(application).flag("--unconfined")
            ));
        }
        let keys = prefix_range(synod_jobs::etcd_prefix(application).as_bytes());
        let may_use = |permission| self.has_permission(&keys, permission);
        if job.uses_etcd() && !(may_use(KeyPermission::Read) && may_use(KeyPermission::Write)) {
            return deny(format!(
                "application {application:?} may not use `x-synod.etcd`: ask an administrator to run {}",
                synod_advice::role_grant_application(application).flag("--etcd")
            ));
        }
        // On a shared network, a service can call other applications and answer to their names.
        for network in isolation.iter().flat_map(|isolation| &isolation.networks) {
            let key = single_key(network_key(application, &network.name));
            if network.shared && !self.has_permission(&key, KeyPermission::Write) {
                return deny(format!(
                    "the application may not use the shared network {:?}: ask an administrator to run {}",
                    network.name,
                    synod_advice::role_grant_network(application, &network.name)
                ));
            }
        }
        Ok(())
    }

    /// Returns whether the caller has applications, and reaches routes only through this API.
    pub fn is_confined(&self) -> bool {
        let has_any = |prefix: &str, permission| {
            self.allows(AuthAction::AnyKey(&prefix_range(prefix.as_bytes()), permission))
        };

        has_any(APPLICATIONS, KeyPermission::Read)
            && !has_any(synod_diagnose::BALANCER_REPORTS, KeyPermission::Read)
            && !has_any(ROUTES, KeyPermission::Read)
            && !has_any(ROUTES, KeyPermission::Write)
    }

    /// Returns whether the caller may read the registry's bucket, and so every image.
    pub fn reads_all_images(&self) -> bool {
        let bucket = format!("synod/s3/{}/", synod_s3_records::cluster::IMAGES);
        self.has_permission(&prefix_range(bucket.as_bytes()), KeyPermission::Read)
    }

    /// Returns whether the caller may read an image repository.
    pub fn may_read_repository(&self, name: &str) -> bool {
        self.has_permission(&prefix_range(image_prefix(name).as_bytes()), KeyPermission::Read)
    }

    /// Checks that the caller may read the repository that an image names.
    pub fn check_image(&self, name: &str) -> Result<(), JobError> {
        let reference: ImageReference = name.parse().map_err(JobError::Invalid)?;
        if self.may_read_repository(&reference.name) {
            return Ok(());
        }
        deny(format!(
            "using the image {name:?} needs READ on the prefix {}",
            image_prefix(&reference.name)
        ))
    }

    /// Checks that the caller may read the files and the image that the worker reads for the job.
    fn check_inputs(&self, job: &Job) -> Result<(), JobError> {
        let mounted = job.isolation.iter().flat_map(|isolation| isolation.container.files());
        for file in job.env_from.values().chain(mounted) {
            let path = file.parse::<FilePath>().ok();
            if !path
                .is_some_and(|path| self.has_permission(&key_of_file(&path), KeyPermission::Read))
            {
                return deny(format!("none of the user's roles may read the file {file:?}"));
            }
        }
        job.image.as_ref().map_or(Ok(()), |image| self.check_image(&image.name))
    }
}

/// Checks that the caller has a permission on a job: READ to see it and its output, and WRITE to
/// control it. If a run's fencing token is given, the run must belong to this job, not to an
/// earlier job of the same name.
pub(crate) fn check_job_access(
    keyspace: &Keyspace,
    caller: &Caller,
    name: &str,
    token: Option<i64>,
    permission: KeyPermission,
) -> Result<(), Rejection> {
    let users = keyspace.users();
    let permissions = Permissions { users: &users, principal: &caller.identity };
    if permissions.allows(AuthAction::Call(RequiredAccess::Api(JOBS, permission))) {
        return Ok(());
    }
    let replica = super::replica::Replica::from_keyspace(keyspace);
    let view = replica.view(&Scope::Job(name.into()), Visibility::All).unwrap_or_default();
    let is_allowed = view.jobs.get(name).is_some_and(|stored| {
        permissions.has_application(stored.record.job.application_name(), permission)
            && token.is_none_or(|token| token > stored.created)
    });
    if is_allowed {
        return Ok(());
    }
    log_denied(caller, "JobAccess", name);
    Err(Rejection(ErrorCode::PermissionDenied, "etcdserver: permission denied".into()))
}

/// Checks that the caller may read the output of a run, `JOB.NUMBER.TOKEN`.
pub(crate) fn check_run_access(
    keyspace: &Keyspace,
    caller: &Caller,
    run: &str,
) -> Result<(), Rejection> {
    let mut parts = run.rsplitn(3, '.');
    let token = parts.next().and_then(|token| token.parse().ok()).unwrap_or(0);
    let job = parts.nth(1).unwrap_or_default();
    check_job_access(keyspace, caller, job, Some(token), KeyPermission::Read)
}

/// Writes a refusal to the audit log.
pub(super) fn log_denied(caller: &Caller, method: &str, name: &str) {
    let identity = &caller.identity;
    let address = Some(caller.address.ip());
    audit::log_rejected(identity, address, method, name.as_bytes(), "PermissionDenied");
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_state::{RangeGrant, User};

    fn users() -> AuthStore {
        let mut users = AuthStore { enabled: true, ..AuthStore::default() };
        for (role, application, host) in [
            ("ci", "shop-pr-*", "*.preview.example.com"),
            ("docs", "shop", "*.docs.preview.example.com"),
            ("team", "shop", "demo.preview.example.com"),
        ] {
            let grant = |key| RangeGrant { range: single_key(key), read: true, write: true };
            let grants = [jobs_key(application), host_key(application, host)].map(grant);
            users.roles.insert(role.into(), grants.into());
            let user = User { roles: [role.into()].into(), ..User::default() };
            users.users.insert(role.into(), user);
        }
        users
    }

    #[test]
    fn wildcard_covers_the_free_hosts_below_its_domain() {
        let ci = Permissions { users: &users(), principal: &Principal::User("ci".into()) };
        assert!(ci.has_host("shop-pr-1", "1.preview.example.com"));
        assert!(ci.has_host("shop-pr-1", "api.1.preview.example.com"));
        assert!(!ci.has_host("shop", "1.preview.example.com"));
        for host in ["preview", "xpreview", "demo.preview", "Demo.preview", "a.org/x.preview"] {
            assert!(!ci.has_host("shop-pr-1", &format!("{host}.example.com")), "{host}");
        }
        assert!(!ci.has_host("shop-pr-1", "*"));
        for (labels, is_own) in [("*", true), ("*.1", true), ("*.docs", false), ("a.docs", false)] {
            assert_eq!(ci.has_host("shop-pr-1", &format!("{labels}.preview.example.com")), is_own);
        }
    }

    #[test]
    fn pattern_reserves_the_names_of_its_applications() {
        let ci = Permissions { users: &users(), principal: &Principal::User("ci".into()) };
        assert_eq!(ci.owner_of_name("shop-pr-1-web").as_deref(), Some("shop-pr-1"));
        assert_eq!(ci.owner_of_name("shop-pr-checker").as_deref(), Some("shop"));
        assert!(ci.check_name("shop-pr-fix-login", "volume", "shop-pr-fix-login_data").is_ok());
        assert!(ci.check_name("shop", "job", "shop-pr-1-web").is_err());
        assert!(granted_applications(ci.users).all(|name| name == "shop"));
    }
}
