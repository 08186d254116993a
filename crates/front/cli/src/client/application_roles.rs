//! `synod role grant-application` and `revoke-application`: the permissions that limit a role to one
//! application.

use super::ConnectArgs;
use crate::CliResult;
use clap::Args;
use synod_api_proto::authpb::{Permission, permission::Type};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::auth_client::AuthClient;
use synod_api_records::routes::{ROUTES, route_key};
use synod_cli_base::note;
use synod_client::Connection;
use synod_jobs_client::JobClient;
use synod_jobs_placement::validate_name;
use synod_jobs_records::permission_keys::{
    APPLICATIONS, application_prefix, host_key, image_prefix, jobs_key, network_key,
    shared_image_key, unconfined_key,
};
use synod_jobs_records::{DEFAULT_APPLICATION, ImageReference, JobError, Scope, etcd_prefix};
use synod_kv_coordination::{file::FILES, matches_pattern, pattern_prefix, prefix_range};

/// How often a grant looks for a name's earlier events before it is refused.
const EVENT_CHECKS_MAX: u32 = 5;

/// Arguments of `synod role grant-application`.
#[derive(Args)]
pub(super) struct GrantApplicationArgs {
    /// Role name; the role is added if it does not exist
    pub role: String,
    /// Application name, or a pattern such as 'shop-pr-*'. A pattern leaves out the applications that
    /// other roles were granted by name
    pub application: String,
    /// Let the role route this host's requests to the application. '*.example.com' stands for all
    /// hosts below that domain
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<String>,
    /// Let the role run all images in and below this shared repository, such as postgres
    #[arg(long = "image", value_name = "REPOSITORY")]
    images: Vec<String>,
    /// Let the application join this network, which applications share (`external` in Compose)
    #[arg(long = "network", value_name = "NAME")]
    networks: Vec<String>,
    /// Let the role run programs outside isolated containers, or with a machine's files, devices or
    /// network. These can read the worker's credentials, and so reach every application
    #[arg(long)]
    unconfined: bool,
    /// Let the application's containers store keys, as Patroni does (`x-synod.etcd` in Compose)
    #[arg(long)]
    etcd: bool,
    /// Give read-only access to the application's jobs, logs and images, but not to its secret files
    #[arg(long, conflicts_with_all = ["hosts", "networks", "unconfined", "etcd"])]
    read_only: bool,
    /// Let the role see the stopped jobs, and their logs, that an earlier owner of the name has left.
    /// With a pattern: let the role have the matching applications that exist and have no owner
    #[arg(long)]
    inherit: bool,
}

fn key_permission(key: String, kind: Type) -> Permission {
    Permission { perm_type: kind.into(), key: key.into(), ..Permission::default() }
}

fn prefix_permission(prefix: String, kind: Type) -> Permission {
    let range_end = prefix_range(prefix.as_bytes()).end.to_vec().into();
    Permission { range_end, ..key_permission(prefix, kind) }
}

fn files_prefix(application: &str) -> String {
    format!("{FILES}{application}/")
}

/// Returns the repository that an image has in the cluster's registry.
fn repository_of(image: &str) -> CliResult<String> {
    let (host, rest) = image.split_once('/').unwrap_or_default();
    if host.contains(':') {
        return Err(format!(
            "--image {image}: leave out the registry's address, as in --image {rest}"
        ));
    }
    let name = image.parse::<ImageReference>()?.name;
    if image.contains([':', '@']) {
        return Err(format!(
            "--image {image}: a grant cannot be limited to a tag or a digest; to grant the whole repository, use --image {name}"
        ));
    }
    Ok(name)
}

fn validate_subject(application: &str) -> CliResult {
    match pattern_prefix(application) {
        None if application.contains('*') => Err(format!(
            "pattern {application:?}: expected the start of a name, then `-*` or `_*`, as in 'shop-pr-*'"
        )),
        prefix => validate_name("application", prefix.unwrap_or(application)),
    }
}

/// Returns a `--host` as routes spell it.
fn host_name(host: &str) -> CliResult<String> {
    let domain = host.strip_prefix("*.");
    let key = route_key(domain.unwrap_or(host))?;
    let name = &key[ROUTES.len()..];
    if name.contains('/') {
        return Err(format!("--host {host}: expected a host name without a path"));
    }
    match domain {
        None => Ok(name.to_owned()),
        Some(_) if !name.contains('*') && name.trim_matches('.').contains('.') => {
            Ok(format!("*.{name}"))
        }
        Some(_) => Err(format!("--host {host}: expected a domain after `*.`, such as example.com")),
    }
}

/// Returns the owners of each existing application that matches a name or a pattern.
async fn owners(c: &ConnectArgs, subject: &str) -> CliResult<Vec<(String, Vec<String>)>> {
    let jobs = JobClient::new(c.client().await?);
    let wanted = pattern_prefix(subject).is_none().then_some(subject);
    let mut found = c.in_time(jobs.applications(wanted)).await?;
    found.retain(|status| wanted.is_some() || matches_pattern(subject, &status.name));
    Ok(found.into_iter().map(|status| (status.name, status.owners.into_keys().collect())).collect())
}

/// Returns whether an application has no owner, and has jobs or releases, but nothing that runs.
async fn is_abandoned(jobs: &JobClient, application: &str) -> Result<bool, JobError> {
    let view = jobs.scoped(Scope::Application(application.into())).view().await?;
    let records = view.jobs.values().map(|stored| &stored.record);
    let own: Vec<_> =
        records.filter(|record| record.job.application_name() == application).collect();
    let is_empty = own.is_empty() && !view.targets.contains_key(application);
    if is_empty || own.iter().any(|record| !record.stopped && !view.has_ended(record)) {
        return Ok(false);
    }
    Ok(jobs.applications(Some(application)).await?.iter().all(|status| status.owners.is_empty()))
}

impl GrantApplicationArgs {
    /// Refuses a pattern that would give the role an administrator's applications.
    async fn check_matches(&self, c: &ConnectArgs) -> CliResult {
        let mut found = owners(c, &self.application).await?;
        found.retain(|(_, roles)| roles.is_empty());
        if found.is_empty() {
            return Ok(());
        }
        Err(format!(
            "the pattern matches applications that have no owner: {}. To give them to the role, pass \
             --inherit; otherwise choose a longer pattern, or grant them to another role by name",
            Vec::from_iter(found.into_iter().map(|(name, _)| name)).join(", ")
        ))
    }

    async fn report_exceptions(&self, c: &ConnectArgs) {
        for (name, roles) in owners(c, &self.application).await.unwrap_or_default() {
            if !roles.is_empty() && !roles.contains(&self.role) {
                note(&format!(
                    "the pattern leaves out {name}, which belongs to {}",
                    roles.join(", ")
                ));
            }
        }
    }

    async fn check_leftovers(&self, c: &ConnectArgs) -> CliResult {
        let name = &self.application;
        let jobs = JobClient::new(c.client().await?);
        if c.in_time(is_abandoned(&jobs, name)).await? {
            return Err(format!(
                "application {name} has no owner, but it has stopped jobs or releases, whose settings and logs the role would see: \
                 delete them with {}, or pass --inherit",
                synod_advice::application_forget(name)
            ));
        }

        // Right after `auth enable`, the nodes have no credentials for each other, and so do not answer.
        for attempt in 0..EVENT_CHECKS_MAX {
            if attempt > 0 {
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            }

            let statuses = c.in_time(jobs.applications(Some(name))).await?;
            if !statuses.iter().any(|status| status.has_only_events && status.owners.is_empty()) {
                return Ok(());
            }
        }
        Err(format!(
            "application {name} has no owner, but it has events, or a node that does not answer may \
             have some. The role would see them: hide them with {}, or pass --inherit",
            synod_advice::application_remove(name)
        ))
    }

    fn permissions(&self) -> CliResult<Vec<Permission>> {
        let application = &self.application;
        validate_subject(application)?;
        if application == DEFAULT_APPLICATION {
            return Err("cannot grant access to the default application; name another one".into());
        }
        if self.role == "root" {
            return Err("the role root has every application already".into());
        }
        self.networks.iter().try_for_each(|name| validate_name("network", name))?;
        let kind = if self.read_only { Type::Read } else { Type::Readwrite };
        let mut permissions = Vec::new();
        // A later permission on the same keys replaces an earlier one.
        for image in &self.images {
            let name = repository_of(image)?;
            permissions.push(key_permission(shared_image_key(application, &name), Type::Read));
            permissions.push(prefix_permission(image_prefix(&name), Type::Read));
        }
        permissions.push(prefix_permission(image_prefix(application), kind));
        if !self.read_only {
            permissions.push(prefix_permission(files_prefix(application), kind));
            // Creating the first file creates its directory.
            permissions.push(key_permission(format!("{FILES}{application}"), kind));
        }
        for host in &self.hosts {
            permissions.push(key_permission(host_key(application, &host_name(host)?), kind));
        }
        permissions.extend(
            self.networks.iter().map(|name| key_permission(network_key(application, name), kind)),
        );
        permissions
            .extend(self.unconfined.then(|| key_permission(unconfined_key(application), kind)));
        permissions.extend(self.etcd.then(|| prefix_permission(etcd_prefix(application), kind)));
        permissions.push(key_permission(jobs_key(application), kind));
        Ok(permissions)
    }

    pub(super) async fn grant(
        &self,
        c: &ConnectArgs,
        auth: &mut AuthClient<Connection>,
    ) -> CliResult {
        let permissions = self.permissions()?;
        let exists =
            c.call(auth.role_list(pb::AuthRoleListRequest {})).await?.roles.contains(&self.role);
        let mut stale = if exists {
            granted(c, auth, &self.role, &self.application).await?
        } else {
            Vec::new()
        };
        let is_pattern = pattern_prefix(&self.application).is_some();
        let jobs_key = jobs_key(&self.application);
        if !self.inherit && stale.iter().all(|old| old.key != jobs_key.as_bytes()) {
            match is_pattern {
                true => self.check_matches(c).await?,
                false => self.check_leftovers(c).await?,
            }
        }
        if !exists {
            c.call(auth.role_add(pb::AuthRoleAddRequest { name: self.role.clone() })).await?;
        }
        // Revoking first means that an interrupted command leaves too few rights, never too many.
        stale.retain(|old| !permissions.contains(old));
        revoke_all(c, auth, &self.role, stale).await?;
        for permission in permissions {
            let name = self.role.clone();
            let perm = Some(permission);
            c.call(auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name, perm }))
                .await?;
        }
        if is_pattern && !self.read_only {
            self.report_exceptions(c).await;
        }
        Ok(())
    }
}

/// Returns the permissions that a role has through its grant of an application. The placeholder keys
/// come last, so that an interrupted revocation can be repeated.
async fn granted(
    c: &ConnectArgs,
    auth: &mut AuthClient<Connection>,
    role: &str,
    application: &str,
) -> CliResult<Vec<Permission>> {
    let all = c.call(auth.role_get(pb::AuthRoleGetRequest { role: role.into() })).await?.perm;
    // By repository: whether only this application's grant gives access to it.
    let mut shared = std::collections::BTreeMap::new();
    for key in all.iter().filter_map(|permission| std::str::from_utf8(&permission.key).ok()) {
        let Some((owner, rest)) =
            key.strip_prefix(APPLICATIONS).and_then(|key| key.split_once('/'))
        else {
            continue;
        };
        let repository = rest.strip_prefix("image/").unwrap_or(owner);
        *shared.entry(image_prefix(repository)).or_insert(true) &= owner == application;
    }
    let prefixes =
        [application_prefix, files_prefix, image_prefix, etcd_prefix].map(|of| of(application));
    let directory = format!("{FILES}{application}");
    let is_granted = |permission: &&Permission| {
        let key = String::from_utf8_lossy(&permission.key);
        match shared.get(&*key).filter(|_| permission.perm_type == i32::from(Type::Read)) {
            Some(is_only_for_this) => *is_only_for_this,
            None => key == directory || prefixes.iter().any(|prefix| key.starts_with(prefix)),
        }
    };
    let mut granted: Vec<Permission> = all.iter().filter(is_granted).cloned().collect();
    granted.sort_by_key(|permission| permission.key.starts_with(APPLICATIONS.as_bytes()));
    Ok(granted)
}

pub(super) async fn revoke_all(
    c: &ConnectArgs,
    auth: &mut AuthClient<Connection>,
    role: &str,
    permissions: Vec<Permission>,
) -> CliResult {
    for Permission { key, range_end, .. } in permissions {
        let revoke = pb::AuthRoleRevokePermissionRequest { role: role.into(), key, range_end };
        c.call(auth.role_revoke_permission(revoke)).await?;
    }
    Ok(())
}

/// Revokes a role's grant of an application.
pub(super) async fn revoke(
    c: &ConnectArgs,
    auth: &mut AuthClient<Connection>,
    role: &str,
    application: &str,
) -> CliResult {
    let granted = granted(c, auth, role, application).await?;
    if granted.is_empty() {
        return Err(format!("role {role:?} has no permission on application {application:?}"));
    }
    revoke_all(c, auth, role, granted).await?;
    if pattern_prefix(application).is_some() {
        note(
            "the applications' services, schedules, routes, volumes and files remain; see `synod application list`",
        );
        return Ok(());
    }
    // A pattern may cover the application now.
    for (_, roles) in owners(c, application).await.unwrap_or_default() {
        if !roles.is_empty() {
            note(&format!("{application} now belongs to {}", roles.join(", ")));
        }
    }
    note(&format!(
        "the application's services, schedules, routes, volumes and files remain; see {}",
        synod_advice::application_show(application)
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_needs_a_prefix_and_a_wildcard_host_a_domain() {
        assert!(validate_subject("shop-pr-*").is_ok() && validate_subject("shop").is_ok());
        for pattern in ["*", "-*", "def*", "shop-*-web", "a-*-*", "a/b-*"] {
            assert!(validate_subject(pattern).is_err(), "{pattern}");
        }
        assert_eq!(host_name("*.Preview.example.com").unwrap(), "*.preview.example.com");
        for host in ["*.com", "*.*", "a.*.com", "*.example.com/api", "*example.com"] {
            assert!(host_name(host).is_err(), "{host}");
        }
    }

    #[test]
    fn tag_or_digest_does_not_grant_its_repository() {
        assert_eq!(repository_of("team/app").unwrap(), "team/app");
        for image in ["postgres:16".to_owned(), format!("postgres@sha256:{}", "a".repeat(64))] {
            assert!(repository_of(&image).unwrap_err().ends_with("use --image postgres"));
        }
    }
}
