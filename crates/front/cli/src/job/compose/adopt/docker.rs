//! Runs Docker's client. Nothing here changes a volume, an image, or a container's files.

use crate::CliResult;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use synod_adoption::{Container, Mount, MountKind, Tier};

const PROJECT_LABEL: &str = "com.docker.compose.project";
const SERVICE_LABEL: &str = "com.docker.compose.service";
const ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";
/// Docker's own name server listens there, in each container.
const DOCKER_DNS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// How long the start of a container waits for the health of its dependencies.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A container may vanish between its listing and its inspection.
const LISTINGS_MAX: usize = 3;

fn cannot_run(error: io::Error) -> String {
    format!("cannot run docker: {error}")
}

fn client() -> Command {
    let mut command = Command::new("docker");
    // Ctrl-C must not interrupt the way back.
    command.stdin(Stdio::null()).process_group(0);
    command
}

fn docker<'a>(args: &[&str], names: impl IntoIterator<Item = &'a str>) -> CliResult<String> {
    run(client(), args, names)
}

fn run<'a>(
    mut client: Command,
    args: &[&str],
    names: impl IntoIterator<Item = &'a str>,
) -> CliResult<String> {
    let output = client.args(args).args(names).output().map_err(cannot_run)?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(format!("`docker {}` has failed: {}", args[0], reason.trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn inspect(kind: &str, names: &[&str]) -> CliResult<Vec<Value>> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let text = docker(&[kind, "inspect"], names.iter().copied())?;
    serde_json::from_str(&text).map_err(|e| format!("unexpected output of `docker inspect`: {e}"))
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn ids(tier: &Tier) -> Vec<&str> {
    tier.keys().map(String::as_str).collect()
}

/// Fails unless this machine's files are those that the containers see.
pub(super) fn check_engine() -> CliResult {
    let info = docker(&["info", "--format", "{{json .}}"], [])?;
    let info: Value = serde_json::from_str(&info).unwrap_or_default();
    if let Some(error) = info["ServerErrors"][0].as_str() {
        return Err(format!("cannot reach Docker: {error}"));
    }

    let engine = text(&info["Name"]);
    if engine != rustix::system::uname().nodename().to_string_lossy() {
        return Err(format!(
            "Docker's engine runs on another machine or in a virtual one ({engine:?}), so its volumes cannot be read here: name that machine, as in --adopt=USER@HOST"
        ));
    }

    let options = info["SecurityOptions"].to_string();
    if options.contains("name=userns") || options.contains("name=rootless") {
        return Err("Docker maps user IDs here, so a copy of its files would have the wrong owners: import each volume from a tar archive that a container writes".into());
    }
    Ok(())
}

fn parse_mount(mount: &Value, volumes: &[Value]) -> Option<Mount> {
    let source = text(&mount["Source"]);
    let is_plain = |volume: &Value| {
        let has_options = volume["Options"].as_object().is_some_and(|options| !options.is_empty());
        volume["Name"] == mount["Name"] && volume["Driver"] == "local" && !has_options
    };

    let kind = match mount["Type"].as_str()? {
        "volume" if volumes.iter().any(is_plain) => MountKind::Volume,
        "volume" => MountKind::RemoteVolume,
        "bind" if Path::new(&source).is_dir() => MountKind::Directory,
        "bind" => MountKind::File,
        _ => return None,
    };
    let target = text(&mount["Destination"]).trim_end_matches('/').to_owned();
    Some(Mount { kind, source, target, is_writable: mount["RW"] != false })
}

fn mounts_of(container: &Value) -> impl Iterator<Item = &Value> {
    container["Mounts"].as_array().into_iter().flatten()
}

fn listening_ports(container: &Value) -> Option<BTreeSet<u16>> {
    let pid = container["State"]["Pid"].as_u64().filter(|pid| *pid > 0)?;
    let addresses = synod_process::listeners(pid).ok()?.into_iter();
    Some(addresses.filter(|address| address.ip() != DOCKER_DNS).map(|it| it.port()).collect())
}

fn parse_container(container: &Value, project: &str, volumes: &[Value]) -> Container {
    let labels = &container["Config"]["Labels"];
    let is_service = labels[PROJECT_LABEL] == project && labels[ONE_OFF_LABEL] != "True";

    let policy = &container["HostConfig"]["RestartPolicy"];
    let restart = match (text(&policy["Name"]), policy["MaximumRetryCount"].as_u64()) {
        (name, _) if name.is_empty() => "no".to_owned(),
        (name, Some(count)) if count > 0 => format!("{name}:{count}"),
        (name, _) => name,
    };
    let declared = container["Config"]["Volumes"].as_object().into_iter().flatten();
    Container {
        id: text(&container["Id"]),
        name: text(&container["Name"]).trim_start_matches('/').to_owned(),
        service: is_service.then(|| text(&labels[SERVICE_LABEL])),
        image: text(&container["Config"]["Image"]),
        image_id: text(&container["Image"]),
        declared_volumes: declared.map(|(path, _)| path.clone()).collect(),
        is_running: container["State"]["Running"] != false,
        restart,
        mounts: mounts_of(container).filter_map(|mount| parse_mount(mount, volumes)).collect(),
        listening: is_service.then(|| listening_ports(container)).flatten(),
    }
}

fn list_all() -> CliResult<String> {
    docker(&["ps", "--all", "--quiet", "--no-trunc"], [])
}

/// Returns the project's containers, and all others that run.
pub(super) fn containers(project: &str) -> CliResult<Vec<Container>> {
    let read = || -> CliResult<Vec<Container>> {
        let all = inspect("container", &Vec::from_iter(list_all()?.lines()))?;
        let names = all.iter().flat_map(mounts_of).filter_map(|mount| mount["Name"].as_str());
        let volumes = inspect("volume", &Vec::from_iter(names))?;

        let parsed = all.iter().map(|container| parse_container(container, project, &volumes));
        Ok(parsed.filter(|container| container.is_running || container.service.is_some()).collect())
    };
    (1..LISTINGS_MAX).fold(read(), |result, _| result.or_else(|_| read()))
}

/// Stops containers for good. If this process is killed, Docker's client keeps holding `lock`. The next
/// run would otherwise take a container that is about to stop for one that needs no start.
pub(super) fn stop(tiers: &[Tier], lock: &File) -> CliResult {
    let run_locked = |args: &[&str], ids: Vec<&str>| {
        let mut client = client();
        client.stdin(lock.try_clone().map_err(cannot_run)?);
        run(client, args, ids).map(drop)
    };

    // With `restart: always`, even a stopped container would start at the next boot.
    if !tiers.is_empty() {
        run_locked(&["update", "--restart=no"], tiers.iter().flat_map(ids).collect())?;
    }
    tiers.iter().try_for_each(|tier| run_locked(&["stop"], ids(tier)))
}

fn restore_policies(tier: &Tier) -> CliResult {
    for (id, restart) in tier {
        docker(&["update", &format!("--restart={restart}")], [id.as_str()])?;
    }
    Ok(())
}

fn start_tier(tier: &Tier, awaits_health: bool) -> CliResult {
    restore_policies(tier)?;
    docker(&["start"], ids(tier))?;

    let began = Instant::now();
    let is_starting = |container: &Value| container["State"]["Health"]["Status"] == "starting";
    while awaits_health
        && began.elapsed() < HEALTH_TIMEOUT
        && inspect("container", &ids(tier))?.iter().any(is_starting)
    {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Undoes [`stop`], for the containers that the user has not removed since.
pub(super) fn start(tiers: &[Tier], dormant: &Tier) -> CliResult {
    let existing = list_all()?;
    let remaining = |tier: &Tier| {
        let mut tier = tier.clone();
        tier.retain(|id, _| existing.lines().any(|line| line == id));
        tier
    };

    let mut result = Ok(());
    for (position, tier) in tiers.iter().map(remaining).enumerate().rev() {
        if !tier.is_empty() {
            // One container that fails must not keep the others down.
            result = result.and(start_tier(&tier, position > 0));
        }
    }
    result.and(restore_policies(&remaining(dormant)))
}

pub(super) fn save_image(id: &str, out: &mut dyn Write) -> CliResult {
    let mut child =
        client().args(["save", id]).stdout(Stdio::piped()).spawn().map_err(cannot_run)?;

    let copied = child.stdout.take().map(|mut saved| io::copy(&mut saved, out));
    let status = child.wait().map_err(cannot_run)?;
    copied.transpose().map_err(|e| e.to_string())?;
    if status.success() { Ok(()) } else { Err(format!("`docker save` has failed ({status})")) }
}
