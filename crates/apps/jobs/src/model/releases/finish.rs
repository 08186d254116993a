//! Ends a run whose jobs are done: the routes and secrets of a release, and the deletions of a removal.

use super::advance::Round;
use super::archive::{self, CHANGES_MAX};
use super::{Content, Route, Run, RunKind, RunState, Target, routes, version_file};
use crate::model::scheduling::decide::prune_job;
use crate::model::state::keys;
use crate::model::volumes::orphans::check_volume_readable;
use crate::{JobChange, JobError, VolumeKey, etcd_prefix};
use std::collections::{BTreeMap, BTreeSet};
use synod_client::Change;

/// The work on files and certificates that ends a run.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Chores {
    /// By secret: the file of its version. The secret gets the version's value, unless it is newer.
    pub secrets: BTreeMap<String, String>,
    /// The files of the versions that are in use. With `None`, no version is deleted.
    pub kept_versions: Option<BTreeSet<String>>,
    /// Whether all of the application's secrets are deleted.
    pub deletes_secrets: bool,
    /// The hosts whose certificates are deleted.
    pub retired_hosts: BTreeSet<String>,
    pub(super) removes_application: bool,
}

impl Round<'_> {
    /// Moves a run on whose steps have all succeeded.
    pub(super) fn conclude(&mut self, run: &mut Run) -> Result<(), JobError> {
        let state = match &run.kind {
            RunKind::Removal { volumes, .. } if !self.remove_volumes(volumes)? => return Ok(()),
            RunKind::Release(_) | RunKind::Removal { .. } => RunState::Finishing,
            RunKind::Start | RunKind::Stop | RunKind::Restart => RunState::Succeeded,
        };
        self.txn.events.push(run.enter(self.archive.application, state, ""));
        Ok(())
    }

    /// Asks for the deletion of the next volume. Returns whether all are gone.
    fn remove_volumes(&mut self, volumes: &[(VolumeKey, i64)]) -> Result<bool, JobError> {
        let view = self.cluster.jobs;
        let mut are_gone = true;
        for (key, created) in volumes {
            check_volume_readable(view, key).map_err(JobError::Invalid)?;
            let Some(stored) = view.volumes.get(key).filter(|one| one.created == *created) else {
                continue;
            };
            are_gone = false;
            if !stored.record.removing {
                let ((volume, instance), created) = (key.clone(), *created);
                let removal = JobChange::RemoveVolume { volume, instance, created, forget: false };
                let write = view.prepare(&removal, self.cluster.now_ms)?;
                self.txn.conditions.extend(write.conditions);
                self.txn.changes.extend(write.changes);
                break;
            }
        }
        Ok(are_gone)
    }

    /// Adds the next changes of a run that is finishing. After the last ones, returns the chores.
    pub(super) fn finish(
        &mut self,
        run: &mut Run,
        target: &mut Target,
    ) -> Result<Option<Chores>, JobError> {
        let application = self.archive.application;
        let content = match run.kind {
            RunKind::Release(number) => self.archive.release(number)?.content,
            _ => {
                let routes = self.cluster.routes_to(application)?.into_iter();
                let claim = |(route, service)| {
                    (route, Route { service, certificate: true, options: Default::default() })
                };
                target.routes.append(&mut target.withdrawn_claims);
                target.routes.extend(routes.map(claim));
                Content::default()
            }
        };
        let changes = self.cluster.route_changes(application, target, &content)?;
        if !changes.is_empty() {
            routes::apply(changes, &content.routes, target, self.txn);
            return Ok(None);
        }
        let dropped = target.routes.keys().filter(|route| !content.routes.contains_key(*route));
        for route in Vec::from_iter(dropped.cloned()) {
            self.cluster.retire(target, &route)?;
        }
        target.retired_hosts.extend(routes::passed_through(&content.routes));
        target.routes = content.routes;
        let mut chores = Chores::default();
        if let RunKind::Removal { deletes_data, .. } = run.kind {
            if !self.delete_jobs()? {
                return Ok(None);
            }
            self.delete_records(deletes_data, run.is_confined);
            let kept_versions = Some(BTreeSet::new());
            chores = Chores {
                kept_versions,
                deletes_secrets: deletes_data,
                removes_application: true,
                ..chores
            };
        } else {
            let version = |(file, generation): (&String, &i64)| {
                Some((file.clone(), version_file(file, *generation)?))
            };
            chores.secrets = content.secrets.iter().filter_map(version).collect();
            chores.kept_versions = self.versions_in_use(run.number(), target);
        }
        chores.retired_hosts = std::mem::take(&mut target.retired_hosts);
        self.txn.events.push(run.enter(application, RunState::Succeeded, ""));
        Ok(Some(chores))
    }

    /// Returns the versions that kept releases and jobs name, unless one of these cannot be read.
    fn versions_in_use(&self, newest: u64, target: &Target) -> Option<BTreeSet<String>> {
        let view = self.cluster.jobs;
        let application = self.archive.application;
        // The secrets of a service without an application come with no release.
        if crate::lone_service(application).is_some() {
            return None;
        }

        view.check_jobs_readable(application).ok()?;
        let specs = view.jobs_of(application).flat_map(|record| record.specs());
        let mounted = specs.flat_map(|spec| spec.mounted_files());
        let mut versions: BTreeSet<String> =
            mounted.filter_map(|(file, generation)| version_file(file, generation)).collect();
        for number in target.earlier.iter().map(|outcome| outcome.number).chain([newest]) {
            let secrets = self.archive.release(number).ok()?.content.secrets;
            versions.extend(secrets.iter().filter_map(|(file, one)| version_file(file, *one)));
        }
        Some(versions)
    }

    /// Deletes the records of some jobs. Returns whether none was left.
    fn delete_jobs(&mut self) -> Result<bool, JobError> {
        let view = self.cluster.jobs;
        let application = self.archive.application;
        view.check_jobs_readable(application).map_err(JobError::Invalid)?;
        for record in view.jobs_of(application).take(CHANGES_MAX / 2) {
            let name = &record.job.name;
            if !view.has_ended(record) {
                return Err(JobError::Invalid(format!("{name} was started meanwhile")));
            }
            let txn = prune_job(&view.jobs[name]);
            self.txn.conditions.extend(txn.conditions);
            self.txn.changes.extend(txn.changes);
        }
        Ok(self.txn.changes.is_empty())
    }

    fn delete_records(&mut self, deletes_data: bool, is_confined: bool) {
        let application = self.archive.application;
        let changes = &mut self.txn.changes;
        changes.push(Change::DeleteAll(archive::prefix(application)));
        changes.push(Change::Delete(keys::target(application)));
        changes.extend(deletes_data.then(|| Change::DeleteAll(etcd_prefix(application))));
        // A team must not shed its quotas.
        changes.extend(
            (deletes_data && !is_confined).then(|| Change::Delete(keys::application(application))),
        );
    }
}
