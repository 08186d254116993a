//! Asks this computer's Docker whether it has data for a deployment's new volumes.

use super::ComposeArgs;
use super::adopt::{PROJECT_LABEL, SERVICE_LABEL};
use crate::CliResult;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use synod_cli_base::printable;
use synod_compose::{DockerData, Project};
use synod_jobs_records::JobSnapshot;

const TIMEOUT: Duration = Duration::from_secs(20);
/// The socket of the machine's own engine, and its volumes.
const SYSTEM_SOCKET: &str = "/var/run/docker.sock";
const SYSTEM_VOLUMES: &str = "/var/lib/docker/volumes";

/// Returns the lines that Docker's client prints. A computer without the client has none.
async fn docker(args: &[&str]) -> CliResult<BTreeSet<String>> {
    let mut command = tokio::process::Command::new("docker");
    command.args(args).stdin(Stdio::null()).kill_on_drop(true);

    let output = tokio::time::timeout(TIMEOUT, command.output()).await;
    let output = match output.map_err(|_| "Docker does not answer")? {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeSet::new()),
        output => output.map_err(|error| format!("cannot run docker: {error}"))?,
    };

    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(printable(reason.lines().next().unwrap_or("Docker's client has failed")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect())
}

/// Returns whether the client belongs to an engine, although that has not answered. Many computers have only
/// the client.
async fn has_engine() -> bool {
    let hosts = docker(&["context", "inspect", "--format", "{{.Endpoints.docker.Host}}"]).await;
    let Some(host) = hosts.ok().and_then(|mut hosts| hosts.pop_first()) else { return false };
    let Some(socket) = host.strip_prefix("unix://") else { return host.contains("://") };

    match UnixStream::connect(socket).map_err(|error| error.kind()) {
        Err(ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
            // The user may have stopped the engine to free its ports.
            socket == SYSTEM_SOCKET && !matches!(Path::new(SYSTEM_VOLUMES).try_exists(), Ok(false))
        }
        _ => true,
    }
}

async fn read(project: &str, has_anonymous: bool) -> CliResult<DockerData> {
    let volumes = docker(&["volume", "ls", "--quiet"]).await?;
    if volumes.is_empty() || !has_anonymous {
        return Ok(DockerData { volumes, services: BTreeSet::new() });
    }

    let filter = format!("label={PROJECT_LABEL}={project}");
    let format = format!("{{{{.Label \"{SERVICE_LABEL}\"}}}}");
    let services = docker(&["ps", "--all", "--filter", &filter, "--format", &format]).await?;
    Ok(DockerData { volumes, services })
}

/// Refuses the volumes that would start empty although Docker has their data. The images must be pinned.
pub(super) async fn check(project: &mut Project, view: &JobSnapshot, args: &ComposeArgs) {
    let new = project.new_volumes(view);
    if new.is_empty() || args.start_empty || args.adopt.is_some() {
        return;
    }

    let has_anonymous = new.iter().any(|(_, service)| service.is_some());
    let docker = read(&project.name, has_anonymous).await;
    if docker.is_ok() || has_engine().await {
        project.check_docker_data(docker, view);
    }
}
