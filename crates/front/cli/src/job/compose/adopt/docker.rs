//! Runs Docker's client. Nothing here changes a volume, an image, or a container's files.

use crate::CliResult;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use synod_adoption::{Container, Engine, Image, Mount, MountKind, Tier};

pub const PROJECT_LABEL: &str = "com.docker.compose.project";
pub const SERVICE_LABEL: &str = "com.docker.compose.service";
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
        // A socket or a device holds no data.
        "bind" if Path::new(&source).metadata().is_ok_and(|it| !it.is_file()) => return None,
        "bind" => MountKind::File,
        _ => return None,
    };
    let target = text(&mount["Destination"]).trim_end_matches('/').to_owned();
    Some(Mount { kind, source, target, is_writable: mount["RW"] != false })
}

fn mounts_of(container: &Value) -> impl Iterator<Item = &Value> {
    container["Mounts"].as_array().into_iter().flatten()
}

/// Returns the far ends of the TCP connections that a container has opened.
#[cfg(target_os = "linux")]
fn calls(pid: u64) -> io::Result<BTreeSet<SocketAddr>> {
    use synod_process::sockets::{Activity, list_in};

    let sockets = list_in(Path::new(&format!("/proc/{pid}/ns/net")))?.into_iter();
    let (listeners, connections): (Vec<_>, Vec<_>) =
        sockets.partition(|socket| socket.activity == Activity::Listening);
    let is_served = |port| listeners.iter().any(|listener| listener.local.port() == port);
    Ok(connections.iter().filter(|it| !is_served(it.local.port())).map(|it| it.remote).collect())
}

#[cfg(not(target_os = "linux"))]
fn calls(_: u64) -> io::Result<BTreeSet<SocketAddr>> {
    Err(io::ErrorKind::Unsupported.into())
}

fn listening_ports(pid: u64) -> Option<BTreeSet<u16>> {
    let addresses = synod_process::listeners(pid).ok()?.into_iter();
    Some(addresses.filter(|address| address.ip() != DOCKER_DNS).map(|it| it.port()).collect())
}

fn parse_container(container: &Value, project: &str, volumes: &[Value]) -> CliResult<Container> {
    let labels = &container["Config"]["Labels"];
    let is_service = labels[PROJECT_LABEL] == project && labels[ONE_OFF_LABEL] != "True";

    let policy = &container["HostConfig"]["RestartPolicy"];
    let restart = match (text(&policy["Name"]), policy["MaximumRetryCount"].as_u64()) {
        (name, _) if name.is_empty() => "no".to_owned(),
        (name, Some(count)) if count > 0 => format!("{name}:{count}"),
        (name, _) => name,
    };
    let declared = container["Config"]["Volumes"].as_object().into_iter().flatten();
    let networks = container["NetworkSettings"]["Networks"].as_object().into_iter().flatten();
    let addresses = networks.flat_map(|(_, it)| [&it["IPAddress"], &it["GlobalIPv6Address"]]);

    let name = text(&container["Name"]).trim_start_matches('/').to_owned();
    let pid = container["State"]["Pid"].as_u64().filter(|pid| is_service && *pid > 0);
    // The machine's own connections would count as those of a container on its network.
    let is_apart = container["HostConfig"]["NetworkMode"] != "host";
    let calls = match pid.filter(|_| is_apart).map(calls).transpose() {
        // It has just exited.
        Err(e) if e.kind() == io::ErrorKind::NotFound => None,
        calls => calls.map_err(|e| format!("cannot list the connections of {name}: {e}"))?,
    };

    Ok(Container {
        id: text(&container["Id"]),
        name,
        service: is_service.then(|| text(&labels[SERVICE_LABEL])),
        image: Image {
            name: text(&container["Config"]["Image"]),
            id: text(&container["Image"]),
            manifest: text(&container["ImageManifestDescriptor"]["digest"]).try_into().ok(),
        },
        hostname: text(&container["Config"]["Hostname"]),
        declared_volumes: declared.map(|(path, _)| path.clone()).collect(),
        is_running: container["State"]["Running"] != false,
        restart,
        mounts: mounts_of(container).filter_map(|mount| parse_mount(mount, volumes)).collect(),
        listening: pid.and_then(listening_ports),
        addresses: addresses.filter_map(|address| address.as_str()?.parse().ok()).collect(),
        calls: calls.unwrap_or_default(),
    })
}

fn list_all() -> CliResult<String> {
    docker(&["ps", "--all", "--quiet", "--no-trunc"], [])
}

/// Returns the project's containers, and all others that run.
fn containers(project: &str) -> CliResult<Vec<Container>> {
    let read = || -> CliResult<Vec<Container>> {
        let all = inspect("container", &Vec::from_iter(list_all()?.lines()))?;
        let names = all.iter().flat_map(mounts_of).filter_map(|mount| mount["Name"].as_str());
        let volumes = inspect("volume", &Vec::from_iter(names))?;

        let parsed = all.iter().map(|container| parse_container(container, project, &volumes));
        let mut containers = parsed.collect::<CliResult<Vec<_>>>()?;
        containers.retain(|container| container.is_running || container.service.is_some());
        Ok(containers)
    };
    (1..LISTINGS_MAX).fold(read(), |result, _| result.or_else(|_| read()))
}

pub(super) fn engine(project: &str) -> CliResult<Engine> {
    Ok(Engine {
        machine: crate::job::compose::local_machine(),
        containers: containers(project)?,
        volumes: docker(&["volume", "ls", "--quiet"], [])?.lines().map(str::to_owned).collect(),
    })
}

/// Returns the paths that a container has added to its own layer, or changed there.
pub(super) fn written_paths(container: &str) -> CliResult<BTreeSet<String>> {
    let changes = docker(&["diff"], [container])?;
    let written =
        changes.lines().filter_map(|line| line.strip_prefix("A ").or(line.strip_prefix("C ")));
    Ok(written.map(str::to_owned).collect())
}

/// Copies a file out of a container, which may be stopped.
pub(super) fn copy_out(container: &str, path: &str, to: &Path) -> CliResult {
    docker(&["cp"], [format!("{container}:{path}").as_str(), &*to.to_string_lossy()]).map(drop)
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

/// Returns the ID of an image that may have a container's manifest. In containerd's store, a build deletes
/// the index that had the image's name, although containers still refer to it.
fn current_id(image: &Image) -> CliResult<String> {
    let found = inspect("image", &[&image.id]).or_else(|reason| match image.manifest {
        Some(_) => inspect("image", &[&image.name]),
        None => Err(reason),
    })?;
    Ok(found.first().map(|found| text(&found["Id"])).unwrap_or_default())
}

pub(super) fn save_image(image: &Image, out: &mut dyn Write) -> CliResult {
    let id = current_id(image)?;
    let mut child =
        client().args(["save", &id]).stdout(Stdio::piped()).spawn().map_err(cannot_run)?;

    let copied = child.stdout.take().map(|mut saved| io::copy(&mut saved, out));
    let status = child.wait().map_err(cannot_run)?;
    copied.transpose().map_err(|e| e.to_string())?;
    if status.success() { Ok(()) } else { Err(format!("`docker save` has failed ({status})")) }
}
