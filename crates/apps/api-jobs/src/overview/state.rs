//! `/synod/applications/state`: what the console's actions change, from this node's replica.
//!
//! **Invariants**
//! - It has no value of a secret, and masks variables as the differences between releases do.
//! - A list that cannot or may not be read is `null`, with its reason in `unknown`.

use super::{masking, protection};
use crate::access::Permissions;
use crate::releases::{self, certificates::read_record, files};
use crate::replica::Replica;
use crate::routes::stored_routes;
use serde_json::{Value, json};
use synod_api_records::routes::{ROUTES, RouteKind, certificate_key, host_of, wildcard_of};
use synod_changes::progress::Report;
use synod_diagnose::CertificateRecord;
use synod_jobs::api::{ReleaseStatus, ReleasesRequest};
use synod_jobs::model::releases::{Cluster, PortReport, ReleaseKind, Run, secret_file};
use synod_jobs::model::spec::routed::{HTTP, HTTPS};
use synod_jobs::model::volumes::operations::Operation;
use synod_jobs::{JobError, JobSnapshot, Scope, Visibility, now_ms};
use synod_kv_coordination::file::FilePath;
use synod_kv_coordination::{key_of_file, prefix_range};
use synod_kv_state::KeyPermission::{Read, Write};

/// An application that the caller may see.
struct Reader<'a> {
    replica: &'a Replica,
    permissions: Permissions<'a>,
    view: &'a JobSnapshot,
    name: &'a str,
    /// The name under which its releases are kept.
    released_as: &'a str,
}

/// Returns the release to which a rollback returns, and the service if it concerns only one.
fn describe_return(kind: &ReleaseKind) -> Value {
    match kind {
        ReleaseKind::Rollback(to) => json!({ "to": to, "job": null }),
        ReleaseKind::ServiceRollback { job, to } => json!({ "to": to, "job": job }),
        _ => Value::Null,
    }
}

/// Returns the URL of `HOST/PATH`. It names a port if the balancers listen only at unusual ones.
fn url_at(route: &str, is_secure: bool, balancers: &[PortReport]) -> String {
    let (scheme, usual) = if is_secure { ("https", HTTPS) } else { ("http", HTTP) };
    let ports = balancers.iter().filter_map(|one| if is_secure { one.https } else { one.http });
    let (host, path) = route.split_at(route.find('/').unwrap_or(route.len()));
    match ports.min_by_key(|port| (*port != usual, *port)) {
        Some(port) if port != usual => format!("{scheme}://{host}:{port}{path}"),
        _ => format!("{scheme}://{route}"),
    }
}

impl Reader<'_> {
    /// Returns the name and the record of the certificate that serves a host, or else that it waits for.
    fn certificate(&self, host: &str) -> Result<Option<(String, CertificateRecord)>, JobError> {
        let mut awaited = None;
        for name in [Some(host.to_owned()), wildcard_of(host)].into_iter().flatten() {
            let Ok(key) = certificate_key(&name) else { continue };
            let Some(entry) = self.replica.get(key.as_bytes())? else { continue };

            let record = read_record(&key, &entry.value)?;
            if record.generation != 0 {
                return Ok(Some((name, record)));
            }
            awaited = awaited.or(Some((name, record)));
        }
        Ok(awaited)
    }

    fn describe_certificate(&self, host: &str) -> Result<Value, JobError> {
        let Some((name, record)) = self.certificate(host)? else { return Ok(Value::Null) };
        let now_s = (now_ms() / 1_000) as i64;

        // The wildcard may be another team's, and so are its errors.
        let problem = record.problem(now_s).filter(|_| name == host);
        Ok(json!({
            "name": name, "validity": record.validity(now_s), "is_own": record.is_own(), "problem": problem,
            "is_valid": record.generation != 0 && now_s < record.not_after,
            "is_being_ordered": record.retry_at <= now_s,
        }))
    }

    fn url(&self, route: &str, balancers: &[PortReport]) -> Result<Option<String>, JobError> {
        Ok(match RouteKind::of(route) {
            RouteKind::Tls(host) if !host.starts_with('*') => Some(url_at(host, true, balancers)),
            RouteKind::Http if !route.starts_with('*') => {
                Some(url_at(route, self.certificate(host_of(route))?.is_some(), balancers))
            }
            _ => None,
        })
    }

    fn addresses(&self) -> Result<Value, JobError> {
        let permissions = self.permissions;
        let all = prefix_range(ROUTES.as_bytes());
        if !permissions.has_application(self.name, Read) && !permissions.has_permission(&all, Read)
        {
            return Err(JobError::Denied("none of your roles may read the routes".into()));
        }
        let mut routes = stored_routes(self.replica, "")?.readable;
        routes.retain(|_, to| self.view.jobs_of(self.name).any(|one| one.job.name == to.service));
        let cluster = Cluster { jobs: self.view, read: self.replica.reader(), now_ms: now_ms() };
        let balancers = cluster.port_reports()?;
        let listeners = json!({
            "is_known": !balancers.is_empty(),
            "has_public": balancers.iter().any(|one| one.http.is_some()),
            "has_https": balancers.iter().any(|one| one.https.is_some()),
        });
        let mut addresses = Vec::new();
        for (route, target) in routes {
            let url = self.url(&route, &balancers)?;
            let is_http = RouteKind::of(&route) == RouteKind::Http;
            let may_change = permissions.has_host(self.name, host_of(&route))
                || permissions.has_permission(&all, Write);
            let certificate =
                if is_http { self.describe_certificate(host_of(&route))? } else { Value::Null };
            addresses.push(json!({
                "certificate": certificate, "listeners": listeners,
                "route": route, "service": target.service, "url": url, "is_http": is_http,
                "is_in_maintenance": target.options.maintenance_s.is_some(), "may_change": may_change,
            }));
        }
        Ok(addresses.into())
    }

    fn releases(&self) -> Result<Value, JobError> {
        let application = self.released_as.to_owned();
        let request = ReleasesRequest { application, number: None, with_source: false };
        let statuses = releases::list(self.replica, &request, Visibility::All)?.into_iter();
        Ok(Value::from_iter(statuses.map(
            |ReleaseStatus { release, outcome, assessment, .. }| {
                json!({
                    "number": release.number, "kind": release.origin(), "state": outcome.state,
                    "error": outcome.error, "user": release.user, "at_ms": release.at_ms,
                    "commit": release.commit, "verdict": assessment.map(|one| one.to_json()),
                    "rollback": describe_return(&release.kind),
                })
            },
        )))
    }

    fn secrets(&self) -> Result<Value, JobError> {
        let prefix = secret_file(self.name, "");
        let directory = prefix.trim_end_matches('/');
        let may_read = |path: FilePath| self.permissions.has_permission(&key_of_file(&path), Read);
        if !directory.parse::<FilePath>().is_ok_and(may_read) {
            return Err(JobError::Denied("none of your roles may list these secrets".into()));
        }
        let files = files::list(self.replica, directory)?;
        let names = files.iter().filter_map(|file| file.strip_prefix(&prefix));
        Ok(Value::from_iter(names.map(|name| {
            let users = synod_changes::secrets::users(self.view, self.name, name);
            json!({ "name": name, "used_by": users })
        })))
    }
}

/// Describes an application, with the releases that have `job`. `operations` are all that the caller
/// may see. Blocks.
pub(super) fn report(
    replica: &Replica,
    permissions: Permissions<'_>,
    (name, job): (&str, Option<&str>),
    operations: Result<Vec<Operation>, JobError>,
    has_backups: bool,
) -> Result<Value, JobError> {
    if !permissions.with_visibility(|visibility| Ok(visibility.includes(name)))? {
        return Err(JobError::Denied(format!("none of your roles may see application {name:?}")));
    }
    let view = replica.view(&Scope::Application(name.into()), Visibility::All)?.production();
    let service = view.jobs_of(name).find(|record| Some(record.job.name.as_str()) == job);
    let released_as = service.map_or_else(|| name.to_owned(), |record| record.job.released_as());
    let reader = Reader { replica, permissions, view: &view, name, released_as: &released_as };
    let target = view.targets.get(&released_as).map(|stored| &stored.record);
    let describe = |run: &Run| Report::of_run(&view, run);
    let progress = target.and_then(|target| target.release.as_ref()).map(describe);
    let operation = target.and_then(|target| target.operation.as_ref()).map(describe);
    let lasting = view.jobs_of(name).map(|record| &record.job).filter(|job| job.is_lasting());
    let known = masking::secrets_of(view.jobs_of(name).map(|record| &record.job));
    let variables = lasting.map(|job| {
        let values = job.env.iter().map(|(key, text)| masking::variable(key, text, &known));
        let names = Vec::from_iter(job.env.keys());
        let values = Vec::from_iter(values);
        json!({ "job": job.name, "names": names, "values": values })
    });
    let mut state = json!({
        "name": name, "unknown": {}, "progress": progress, "operation": operation,
        "variables": Vec::from_iter(variables), "has_backups": has_backups,
        "released_as": released_as,
    });
    let operations = operations.map(|mut all| {
        all.retain(|one| one.request.application.as_deref() == Some(name));
        json!(all)
    });
    for (field, list) in [
        ("addresses", reader.addresses()),
        ("releases", reader.releases()),
        ("secrets", reader.secrets()),
        ("volumes", protection::report(replica, &view, name)),
        ("operations", operations),
    ] {
        match &list {
            Err(JobError::Denied(reason)) => state["unknown"][field] = json!(reason),
            Err(error) => state["unknown"][field] = error.to_string().into(),
            Ok(_) => {}
        }
        state[field] = list.unwrap_or_default();
    }
    Ok(state)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_has_a_port_unless_a_balancer_has_the_usual_one() {
        let at = |http| PortReport { http: Some(http), https: Some(8443), ..PortReport::default() };
        assert_eq!(url_at("a.test/api", false, &[at(8080)]), "http://a.test:8080/api");
        assert_eq!(url_at("a.test", false, &[at(8080), at(80)]), "http://a.test");
        assert_eq!(url_at("a.test", true, &[at(80)]), "https://a.test:8443");
        assert_eq!(url_at("a.test", true, &[]), "https://a.test");
    }
}
