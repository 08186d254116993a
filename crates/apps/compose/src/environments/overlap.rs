//! Finds what an environment would have in common with production.

use super::{Selection, is_productions_env_file};
use crate::{Project, Service, Source};
use std::path::Path;
use synod_jobs_records::spec::routed::{HTTP, HTTPS, TCP_ROUTE, TLS_ROUTE};
use synod_oci::MountSource;

/// Something outside an application that its name does not set apart from another application's.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Host,
    Port,
    Volume,
    HostPath { is_written: bool },
    Network,
    Image,
    EnvFile,
    SecretFile,
    ClusterFile,
}

/// A service's use of such a thing.
struct Claim {
    kind: Kind,
    name: String,
}

impl Kind {
    /// Returns the service's key, a noun, and an example of a value that is the environment's own.
    fn words(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Kind::Host => ("x-synod.hosts", "host", "hosts: [\"${HOST}\"]"),
            Kind::Port => ("ports", "port", "ports: [\"${PORT}:80\"]"),
            Kind::Volume => ("volumes", "volume", "name: data-${SYNOD_ENV}"),
            Kind::HostPath { .. } => ("volumes", "host path", "/srv/${SYNOD_ENV}/data"),
            Kind::Network => ("networks", "network", "name: backend-${SYNOD_ENV}"),
            Kind::Image => ("image", "built image", "image: app:${SYNOD_ENV}"),
            Kind::EnvFile => ("env_file", "file", "env_file: ${SYNOD_ENV}.env"),
            Kind::SecretFile => ("secrets", "secret file", "file: secrets/${SYNOD_ENV}/password"),
            Kind::ClusterFile => ("secrets", "external secret", "name: ${SYNOD_ENV}/password"),
        }
    }
}

impl Claim {
    fn collides_with(&self, other: &Claim) -> bool {
        match (self.kind, other.kind) {
            (Kind::HostPath { is_written }, Kind::HostPath { is_written: other_writes }) => {
                let (own, theirs) = (Path::new(&self.name), Path::new(&other.name));
                (is_written || other_writes) && (own.starts_with(theirs) || theirs.starts_with(own))
            }
            (own, theirs) => own == theirs && self.name == other.name,
        }
    }
}

fn claims(project: &Project, service: &Service) -> Vec<Claim> {
    let job = &service.job;
    let mut claims = Vec::new();
    let mut add = |kind: Kind, name: &str| claims.push(Claim { kind, name: name.to_owned() });

    for route in &service.routes {
        match route.strip_prefix(TCP_ROUTE) {
            Some(port) => add(Kind::Port, port),
            None => {
                let host =
                    route.trim_start_matches(TLS_ROUTE).split('/').next().unwrap_or_default();
                add(Kind::Host, &host.to_ascii_lowercase());
            }
        }
    }

    // The balancers share the web's ports among hosts.
    let has_hosts = service.routes.iter().any(|route| !route.starts_with(TCP_ROUTE));
    for number in job.extras.ports.iter().filter_map(|port| port.number) {
        if !(has_hosts && [HTTP, HTTPS].contains(&number)) {
            add(Kind::Port, &number.to_string());
        }
    }

    job.volumes.iter().for_each(|mount| add(Kind::Volume, &mount.name));
    service.env_files.iter().for_each(|path| add(Kind::EnvFile, path));
    if let Some(image) = job.image.as_ref().filter(|_| service.build.is_some()) {
        add(Kind::Image, &image.name);
    }

    let Some(isolation) = &job.isolation else { return claims };
    for network in isolation.networks.iter().filter(|network| network.shared) {
        add(Kind::Network, &network.name);
    }
    for mount in &isolation.container.mounts {
        match &mount.source {
            MountSource::Host(path) => add(Kind::HostPath { is_written: !mount.read_only }, path),
            MountSource::File { name, .. } => match project.secrets.get(name) {
                Some(Some(Source::File(path))) => add(Kind::SecretFile, path),
                // The cluster takes a name without a directory for the application's own secret.
                Some(None) if name.contains('/') => add(Kind::ClusterFile, name),
                _ => {}
            },
            _ => {}
        }
    }
    claims
}

/// Returns a path as the Compose file would have it.
fn relative<'a>(name: &'a str, directory: &str) -> &'a str {
    name.strip_prefix(directory).and_then(|rest| rest.strip_prefix('/')).unwrap_or(name)
}

/// Refuses all that `project` has in common with `production`, whose variables are in `env_paths`.
pub(super) fn refuse(
    project: &mut Project,
    (production, env_paths): (&Project, &[String]),
    Selection { name, declared, stem, .. }: &Selection,
) {
    let theirs =
        Vec::from_iter(production.declared().flat_map(|service| claims(production, service)));
    let shares = project.environment.iter().flat_map(|environment| &environment.shares);
    let shares = Vec::from_iter(shares.map(|entry| entry.trim_start_matches("./").to_owned()));
    let mut refusals = Vec::new();

    for service in project.declared() {
        for claim in claims(project, service) {
            let shown = relative(&claim.name, &project.directory);
            let is_common = match claim.kind {
                // The environment has got its own file in its place.
                Kind::EnvFile if super::file_name(&claim.name) == super::ENV_FILE => false,
                Kind::EnvFile if is_productions_env_file(&claim.name) => true,
                _ => theirs.iter().any(|other| claim.collides_with(other)),
            };
            let may_share = !matches!(claim.kind, Kind::Host | Kind::Volume);
            if !is_common || may_share && shares.iter().any(|entry| entry == shown) {
                continue;
            }

            let (key, noun, example) = claim.kind.words();
            let mut message = format!(
                "production has the {noun} {shown} too. Give {name} its own, as with `{example}`, or in compose.{stem}.yaml"
            );
            if may_share {
                message += &format!(
                    ". To share it, list it under `x-synod.environments.{declared}.shares`"
                );
            }
            refusals.push((format!("{}.{key}", service.path()), message));
        }

        // Many programs load a `.env` that they find.
        let uploads = service.uploads.iter().filter_map(|upload| match &upload.source {
            Source::File(path) => Some(path),
            Source::Text(_) => None,
        });
        let binds = service.binds.iter().map(|bind| &bind.source);
        for source in uploads.chain(binds) {
            let inside = env_paths.iter().find(|path| Path::new(path).starts_with(source));
            let shown = inside.map(|path| relative(path, &project.directory));
            if let Some(shown) = shown.filter(|shown| shares.iter().all(|entry| entry != shown)) {
                let message = format!(
                    "a mount has {shown}, with production's variables. Use `env_file: .env`, which {name} reads as .env.{stem}, and mount only what the service needs. To share it, list it under `x-synod.environments.{declared}.shares`"
                );
                refusals.push((format!("{}.volumes", service.path()), message));
            }
        }
    }

    refusals.into_iter().for_each(|(path, message)| project.findings.refuse(&path, message));
}
