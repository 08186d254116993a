//! Asks this computer's Docker whether it has data for a deployment's new volumes.

use super::adopt::{PROJECT_LABEL, SERVICE_LABEL};
use super::{ComposeArgs, docker_signs};
use crate::CliResult;
use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;
use synod_cli_base::printable;
use synod_compose::{DockerData, Project};
use synod_jobs_records::JobSnapshot;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the lines that Docker's client prints.
async fn docker(args: &[&str]) -> CliResult<BTreeSet<String>> {
    let mut command = tokio::process::Command::new("docker");
    command.args(args).stdin(Stdio::null()).kill_on_drop(true);

    let output = tokio::time::timeout(TIMEOUT, command.output()).await;
    let output = output.map_err(|_| "Docker does not answer")?;
    let output = output.map_err(|error| format!("cannot run docker: {error}"))?;

    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(printable(reason.lines().next().unwrap_or("Docker's client has failed")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect())
}

/// Returns the address or a file of an engine, although it has not answered. Many computers have only the
/// client.
async fn find_engine() -> Option<String> {
    let hosts = docker(&["context", "inspect", "--format", "{{.Endpoints.docker.Host}}"]).await;
    let host = hosts.ok().and_then(|mut hosts| hosts.pop_first()).filter(|it| it.contains("://"));
    if host.as_ref().is_some_and(|host| !host.starts_with("unix://")) {
        return host;
    }

    let host = host.or_else(|| std::env::var("DOCKER_HOST").ok().filter(|host| !host.is_empty()));
    let sign = docker_signs::find(host.as_deref(), std::env::home_dir().as_deref())?;
    Some(sign.display().to_string())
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
    let docker = match read(&project.name, has_anonymous).await {
        Ok(data) => Ok(data),
        Err(reason) => match find_engine().await {
            Some(sign) => Err(format!("{reason} (an engine has {})", printable(&sign))),
            None => return,
        },
    };
    project.check_docker_data(docker, view);
}
