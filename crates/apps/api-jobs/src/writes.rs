//! The job API's methods that change jobs and volumes.

use crate::access::{Permissions, scope_to_check};
use crate::images::pin_image;
use crate::releases::new_id;
use crate::replica::unavailable;
use crate::service::{JobApi, REQUEST_BYTES_MAX, job_error};
use synod_client::{Access, Change, Client, Condition};
use synod_http::Caller;
use synod_jobs::api::{ChangeResponse, ForgetRequest, ImageRequest, ImageResponse};
use synod_jobs::model::releases::{Goal, Intent, ReleaseRequest, Update, forget_releases};
use synod_jobs::{
    ATTEMPTS_MAX, Job, JobChange, JobError, JobSnapshot, JobWrite, PinnedImage, Scope, Visibility,
    ZoneLookup, now_ms,
};
use synod_kv_coordination::{JOBS, prefix_range, txn};
use synod_kv_services::access::{CallerContext, run_as_caller};
use synod_kv_services::{Error, WriteCredentials};
use synod_kv_state::{AuthStore, Command, CompareTarget, KeyPermission, Op, Outcome, TxnRequest};

/// Retries take turns, or the changes that compete for one quota would keep defeating each other.
static RETRIES: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Translates a write of the job model for the keyspace.
pub fn transaction(conditions: &[Condition], changes: &[Change]) -> TxnRequest {
    let compare = |condition: &Condition| match condition.clone() {
        Condition::Created(key, revision) => txn::compare_eq(key, CompareTarget::Create(revision)),
        Condition::Modified(key, revision) => txn::mod_revision_eq(key, revision),
    };
    let operation = |change: &Change| match change.clone() {
        Change::Put(key, value, session) => txn::put(key, value, session),
        Change::Delete(key) => txn::delete(txn::single_key(key)),
        Change::DeleteAll(prefix) => txn::delete(prefix_range(prefix.as_bytes())),
    };
    txn::change_if(
        conditions.iter().map(compare).collect(),
        changes.iter().map(operation).collect(),
    )
}

/// Checks a change, and the spec that it would store, for a caller who is limited to applications.
fn check_write(
    permissions: Permissions<'_>,
    view: &JobSnapshot,
    change: &JobChange,
    write: &JobWrite,
) -> Result<(), JobError> {
    permissions.check_change(view, change)?;
    write.record.as_ref().map_or(Ok(()), |record| permissions.check_job(view, &record.job))
}

/// Returns the release that makes a change, if it changes a service's description.
fn release_for(view: &JobSnapshot, change: &JobChange, now_ms: u64) -> Option<ReleaseRequest> {
    let update = |job: &Job, revision: Option<i64>, take_over: bool| {
        let update = Update {
            services: vec![job.clone()],
            revisions: revision.map(|revision| (job.name.clone(), revision)).into_iter().collect(),
            // The change has passed that check.
            anyway: true,
            take_over,
            ..Update::default()
        };
        view.is_release(job, now_ms).then(|| (job.released_as(), Intent::Update(Box::new(update))))
    };

    let live = view.record(change.name());
    let (application, intent) = match change {
        JobChange::Deploy { job, restart: true, .. }
            if live.is_some_and(|live| job.to_stored().has_instances_of(&live.job)) =>
        {
            return None;
        }
        JobChange::Deploy { job, revision, take_over, .. } => update(job, *revision, *take_over)?,
        JobChange::Submit { job, take_over, .. } => update(job, None, *take_over)?,
        JobChange::Revert { name, version, widen_access } => {
            let live = live.filter(|live| !live.job.is_temporary())?;
            let to = version.or(live.rollout.previous_version()).map(Goal::Version);
            let intent =
                Intent::RollbackService { job: name.clone(), to, widen_access: *widen_access };
            (live.job.released_as(), intent)
        }
        _ => return None,
    };
    Some(ReleaseRequest { application, id: new_id(), dry_run: false, intent, seen: None })
}

pub(crate) fn check_all_jobs(permissions: Permissions<'_>) -> Result<(), JobError> {
    match permissions.has_permission(&prefix_range(JOBS.as_bytes()), KeyPermission::Write) {
        true => Ok(()),
        false => Err(JobError::Denied(format!("this change needs WRITE on the prefix {JOBS}"))),
    }
}

impl JobApi {
    /// Returns a client with this node's own permissions.
    pub(super) async fn own_client(&self) -> Result<Client, JobError> {
        let in_process = self.in_process.get().cloned();
        let in_process = in_process.ok_or_else(|| unavailable("this node is starting".into()))?;
        let access = Access::default().with_inside(move || in_process.connect());
        // The address is a placeholder and is never dialed.
        Ok(Client::connect_as(["localhost:1"], &access).await?)
    }

    async fn pin(&self, job: Job) -> Result<Job, JobError> {
        pin_image(&self.own_client().await?, job, self.registry_ca.as_deref()).await
    }

    /// Returns an image's digest and `VOLUME` paths, to a caller who may read its repository.
    pub(super) async fn image(
        &self,
        ImageRequest { name }: ImageRequest,
        caller: &Caller,
    ) -> Result<ImageResponse, JobError> {
        let users = self.keyspace.users();
        Permissions { users: &users, principal: &caller.identity }.check_image(&name)?;
        let job = Job { image: Some(PinnedImage { name, digest: None }), ..Job::default() };
        self.check_digests(&job, caller).await?;
        let image = self.pin(job).await?.image.expect("pinning keeps a job's image");
        let client = self.own_client().await?;
        let ca = self.registry_ca.as_deref();
        let volumes = crate::images::image_volumes(&client, image.clone(), ca).await?;
        Ok(ImageResponse { image, volumes })
    }

    /// Pins a spec's image. Unless the caller may write the spec directly, checks that it may read all
    /// that the spec names.
    pub(super) async fn pin_for(
        &self,
        job: &mut Job,
        is_direct: bool,
        caller: &Caller,
    ) -> Result<(), JobError> {
        if !is_direct {
            if let Some(PinnedImage { name, digest: None }) = &job.image {
                Permissions { users: &self.keyspace.users(), principal: &caller.identity }
                    .check_image(name)?;
            }
            self.check_digests(job, caller).await?;
        }
        if job.image.as_ref().is_some_and(|image| image.digest.is_none()) {
            *job = self.pin(job.clone()).await?;
        }
        Ok(())
    }

    pub(super) async fn change(
        &self,
        mut change: JobChange,
        batch: u64,
        caller: &Caller,
    ) -> Result<ChangeResponse, JobError> {
        let users = self.keyspace.users();
        let is_direct =
            Permissions { users: &users, principal: &caller.identity }.may_write_directly(&change);
        if let Some(job) = change.job_mut() {
            job.validate().map_err(JobError::Invalid)?;
            *job = job.clone().with_zone_rules().map_err(JobError::Invalid)?;
            self.pin_for(job, is_direct, caller).await?;
        }
        for attempt in 0..ATTEMPTS_MAX {
            let _turn = if attempt > 0 { Some(RETRIES.lock().await) } else { None };
            let mut requested = change.clone();
            let user = caller.identity.user().map(|user| user.to_string());
            let prepared = self.with_state(caller, move |replica, permissions| {
                let scope = if is_direct { requested.scope() } else { scope_to_check(&requested) };
                let mut view = replica.view(&scope, Visibility::All)?;
                // Check permissions first, because the other errors reveal details of the job.
                if !is_direct {
                    permissions.check_change(&view, &requested)?;
                }
                let stored = view.jobs.get(requested.name()).map(|stored| &stored.record.job);
                let is_stop =
                    matches!(requested, JobChange::Stop { .. } | JobChange::RestartInstance { .. });
                let job = requested.job_mut().map(|job| &*job).or(stored).filter(|_| !is_stop);
                if scope != Scope::All
                    && job.is_some_and(|job| view.application(job.application_name()).limits_jobs())
                {
                    view = replica.view(&Scope::All, Visibility::All)?;
                }
                let now_ms = now_ms();
                let mut write = view.prepare(&requested, now_ms)?;
                write.sign(user, batch, now_ms);
                let release = release_for(&view, &requested, now_ms);
                Ok((view, write, release))
            });
            let (view, write, release) = prepared.await?;
            if let Some(request) = release {
                let plan = Box::pin(self.release(request, caller)).await?;
                return Ok(ChangeResponse { version: plan.version.unwrap_or_default() });
            }

            let is_done = if write.changes.is_empty() {
                true
            } else if is_direct {
                self.commit_as(caller, &change, &write).await?
            } else {
                let check =
                    |permissions: Permissions<'_>| check_write(permissions, &view, &change, &write);
                self.commit_for(
                    caller,
                    transaction(&write.conditions, &write.changes),
                    ("JobWrite", change.name()),
                    check,
                )
                .await?
            };
            if is_done {
                return Ok(ChangeResponse { version: write.version() });
            }
        }
        Err(JobError::Contended(change.name().to_owned()))
    }

    /// Deletes a stopped application's releases, whose keys no client may write. Returns `false` if
    /// they have changed meanwhile.
    pub(super) async fn forget_releases(
        &self,
        ForgetRequest { application }: ForgetRequest,
        caller: &Caller,
    ) -> Result<bool, JobError> {
        let name = application.clone();
        let prepared = self.with_state(caller, move |replica, permissions| {
            check_all_jobs(permissions)?;
            let view = replica.view(&Scope::All, Visibility::All)?;

            // The releases may go only if the jobs could.
            view.forget_jobs(&name).map_err(JobError::Invalid)?;
            forget_releases(&view, &name).map_err(JobError::Invalid)
        });
        let Some(write) = prepared.await? else { return Ok(true) };

        let txn = transaction(&write.conditions, &write.changes);
        self.commit_for(caller, txn, ("JobWrite", application.as_str()), check_all_jobs).await
    }

    /// Commits a transaction with the caller's own permissions. Returns whether its conditions held.
    async fn commit_as(
        &self,
        caller: &Caller,
        change: &JobChange,
        write: &JobWrite,
    ) -> Result<bool, JobError> {
        let context = CallerContext::new(caller.identity.clone(), Some(caller.address.ip()));
        let credentials = WriteCredentials { fence: None, writes_job_keys: true };
        match run_as_caller(
            context,
            self.keyspace
                .write(Op::Txn(transaction(&write.conditions, &write.changes)), credentials),
        )
        .await
        {
            // A job whose record exceeds the limit of a user's write must still be stoppable.
            Err(Error::TooLarge) if matches!(change, JobChange::Stop { .. }) => {
                let check = |permissions: Permissions<'_>| {
                    permissions
                        .may_write_directly(change)
                        .then_some(())
                        .ok_or(job_error(Error::Denied))
                };
                self.commit_for(
                    caller,
                    transaction(&write.conditions, &write.changes),
                    ("JobWrite", change.name()),
                    check,
                )
                .await
            }
            written => Ok(
                matches!(written.map_err(job_error)?.0, Outcome::Txn(result) if result.succeeded),
            ),
        }
    }

    /// Commits a transaction on the caller's behalf if `check` passes. The check runs again if
    /// users or roles change meanwhile. Returns whether the transaction's conditions held.
    /// `audited` is the method and the name for the audit log.
    pub(super) async fn commit_for(
        &self,
        caller: &Caller,
        txn: TxnRequest,
        audited: (&str, &str),
        check: impl Fn(Permissions<'_>) -> Result<(), JobError> + Sync,
    ) -> Result<bool, JobError> {
        let size = |op: &Op| if let Op::Put(put) = op { put.value.len() } else { 0 };
        if txn.success.iter().map(size).sum::<usize>() > REQUEST_BYTES_MAX {
            return Err(job_error(Error::TooLarge));
        }
        let principal = &caller.identity;
        check(Permissions { users: &self.keyspace.users(), principal })?;
        let permit =
            |users: &AuthStore| check(Permissions { users, principal }).map_err(|_| Error::Denied);
        let command = Command::Txn(txn);

        // The history takes its author from the task.
        let context = CallerContext::new(principal.clone(), Some(caller.address.ip()));
        let commit = self.keyspace.commit_if_permitted(&command, permit);
        let (outcome, _) = run_as_caller(context, commit).await.map_err(job_error)?;
        let succeeded = matches!(outcome, Outcome::Txn(result) if result.succeeded);
        if succeeded {
            let (user, (method, key)) = (principal.user().map(|user| &**user), audited);
            let address = tracing::field::display(caller.address.ip());
            tracing::info!(target: "synod::audit", event = "job", user, address, method, key, "a job was changed");
        }
        Ok(succeeded)
    }
}
