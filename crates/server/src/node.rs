//! A node's lifecycle: starting its member and APIs, and shutting down.

use crate::actions::Actions;
use crate::guard::guard;
use crate::job_load::{self, JobLoad};
use crate::settings::{LogFormat, ServerArgs, Settings};
use crate::{
    Outcome, addresses, cells, changes, jobs, monitor, notify, objects, secure, variables,
    zookeeper,
};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_console::{Own, Recording, Rooted};
use synod_coord::Need;
use synod_door_etcd::{AskRooms, Etcd, EtcdConfig};
use synod_door_prom::Monitor;
use synod_host::{Handle, contain_panics, panics_are_contained};
use synod_http::{Front, Limits, Listen, Request, Serving, reserve_descriptors};
use synod_services::cells::Rooms;
use synod_services::{Compaction, Keyspace};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

/// File with the token that this node's monitor presents to other members.
pub const MEMBER_TOKEN: &str = "member-token";
/// Polling interval for readiness.
const LOOK_AGAIN: Duration = Duration::from_millis(10);
/// Timeout for the leadership transfer at shutdown.
const HANDED_WITHIN: Duration = Duration::from_secs(1);
const STOPPED_WITHIN: Duration = Duration::from_secs(5);
/// Renewal interval of the member token, which is valid for a day.
const TOKEN_RENEWED: Duration = Duration::from_secs(3_600);

/// Runs `synod server`. `known` lists the variables that Synod's commands read.
pub fn run(args: &ServerArgs, known: &BTreeSet<String>) -> Outcome {
    let settings = args.resolve()?;
    if args.print_config {
        print!("{}", toml::to_string(&settings).map_err(|e| e.to_string())?);
        return Ok(());
    }
    start_logging(&settings)?;
    if args.with_parent {
        end_with_parent();
    }
    variables::warn_unknown("SYNOD_", known);
    run_node(&settings)
}

/// Terminates this process when its parent dies, so that killing `synod up` leaves no orphans.
pub fn end_with_parent() {
    #[cfg(target_os = "linux")]
    if let Err(e) =
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))
    {
        tracing::warn!(error = %e, "this process goes on if the one that started it is killed");
    }
}

/// Initializes logging to stderr.
pub fn start_logging(settings: &Settings) -> Outcome {
    let filter = log_filter(&settings.log_level)?;
    let builder =
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| crate::log_tail::Stderr);
    match settings.log_format.value() {
        LogFormat::Json => builder.json().init(),
        LogFormat::Etcd => builder.event_format(crate::zap::Zap).init(),
        LogFormat::Text => builder.with_ansi(false).init(),
    }
    Ok(())
}

/// Parses a log filter: a level, or per-module directives such as `synod_host=debug`.
fn log_filter(text: &str) -> Outcome<EnvFilter> {
    let levels = ["error", "warn", "info", "debug", "trace", "off"];
    // Any other word would be taken as a module name and silence everything else.
    let is_meant = |part: &str| {
        let part = part.trim().to_ascii_lowercase();
        levels.contains(&&*part) || part.starts_with("synod") || part.contains('=')
    };
    let filter = EnvFilter::try_new(text).ok().filter(|_| text.split(',').all(is_meant));
    filter.ok_or_else(|| format!("log-level is {text:?}; say error, warn, info, debug or trace"))
}

/// Aborts the process on a panic in any thread that has not called [`contain_panics`], so that
/// peers see the failure instead of a member that only seems alive.
fn end_with_a_panic() {
    let tell = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        tell(panic);
        if !panics_are_contained() {
            let thread = std::thread::current();
            let name = thread.name().unwrap_or_default();
            eprintln!("synod: the node ends, since its thread {name:?} did");
            std::process::abort();
        }
    }));
}

/// Runs a node until it is signaled to stop or fails.
pub fn run_node(settings: &Settings) -> Outcome {
    end_with_a_panic();
    // This thread runs API tasks if the runtime has no workers.
    contain_panics();
    let threads = match settings.door_threads {
        0 => std::thread::available_parallelism().map_or(1, usize::from).div_ceil(2),
        n => n,
    };
    let mut builder = if threads == 1 {
        tokio::runtime::Builder::new_current_thread()
    } else {
        tokio::runtime::Builder::new_multi_thread()
    };
    if threads > 1 {
        builder.worker_threads(threads);
    }
    builder.on_thread_start(contain_panics);
    let runtime =
        builder.enable_all().build().map_err(|e| format!("cannot start a runtime: {e}"))?;
    let done = runtime.block_on(serve(settings));
    // Do not let a running query delay the exit.
    runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    done
}

async fn serve(settings: &Settings) -> Outcome {
    secure::prepare(settings)?;
    let listening = settings.listen()?;
    let mut config = settings.host()?;
    config.cell.leases_paused = true;
    let mut terminate = signal(SignalKind::terminate()).map_err(|e| e.to_string())?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(|e| e.to_string())?;
    let mut hangup = signal(SignalKind::hangup()).map_err(|e| e.to_string())?;
    let handle = tokio::select! {
        started = synod_host::start(config) => started.map_err(|e| e.to_string())?,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    tokio::select! {
        founded = secure::found(settings, &handle) => founded?,
        end = handle.stopped() => return end,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    }
    let token = settings.data_dir.join(MEMBER_TOKEN);
    write_secret(&token, "").map_err(|e| format!("cannot write {}: {e}", token.display()))?;
    let monitor = monitor::start(settings, &handle)?;
    let shown = objects::ObjectsPage::default();
    let (serving, recording, door) =
        open(settings, &handle, monitor.as_ref(), &shown, &listening).await?;
    handle.client_ports_opened();
    let objects = objects::start(settings, &door, &shown).await?;
    let jobs = jobs::start(settings, &handle, &listening, serving.inside())?;
    let (mut ready, mut stop) = (false, synod_jobs::Stop::Ends);
    let end = loop {
        tokio::select! {
            () = announced(&handle), if !ready => {
                ready = true;
                // Supervisors wait for this line, which matches etcd's.
                tracing::info!(
                    node = settings.name,
                    member = %handle.id(),
                    address = settings.listen_client_urls,
                    "ready to serve client requests"
                );
                notify::ready();
            }
            end = handle.stopped() => break Some(end),
            _ = terminate.recv() => {
                stop = jobs::terminated();
                break None;
            }
            _ = interrupt.recv() => break None,
            _ = hangup.recv() => monitor::reload(monitor.as_ref()),
        }
    };
    let why = match &end {
        None => synod_diagnose::ASKED_TO,
        Some(Ok(())) => "it stopped by itself",
        Some(Err(why)) => why,
    };
    recording.end(why).await;
    if end.is_none() {
        tracing::info!("stopping");
        notify::stopping();
        if let Some(jobs) = jobs {
            jobs.stop(stop).await;
        }
        hand_over(&handle).await;
        // Keep the member running while clients receive their last responses.
        let objects = async {
            if let Some(objects) = &objects {
                objects.leave().await;
            }
        };
        tokio::join!(serving.leave(), objects);
        handle.stop();
        let _ = tokio::time::timeout(STOPPED_WITHIN, handle.stopped()).await;
    }
    if let Some(objects) = objects {
        objects.close();
    }
    if let Some(monitor) = monitor {
        monitor.close();
    }
    end.unwrap_or(Ok(()))
}

/// Waits until the cluster knows this member's client URLs, without which it does not count as
/// started and membership changes fail. Also waits for a quorum, because a rolling restart proceeds
/// once this node is ready.
async fn announced(handle: &Handle) {
    let is_known = || {
        let published = handle.published();
        published.members().get(&handle.id()).is_some_and(|me| !me.client_urls.is_empty())
    };
    while !is_known() || handle.barrier().await.is_err() {
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

/// Builds the router with all of the node's APIs and starts listening.
async fn open(
    settings: &Settings,
    handle: &Handle,
    monitor: Option<&Monitor>,
    objects: &objects::ObjectsPage,
    listening: &[Listen],
) -> Outcome<(Serving, Recording, Etcd)> {
    let master_keys = crate::sealing::master_keys(settings)?;
    let door = Etcd::new(handle.clone(), EtcdConfig { master_keys, ..settings.door()? });
    let history = (settings.auto_compaction_s, settings.auto_compaction_revisions);
    if let Some(compaction) = Compaction::new(history.0, history.1) {
        door.keyspace().jobs().add(compaction);
    }
    tokio::spawn(tell_members(door.keyspace().clone(), settings.data_dir.join(MEMBER_TOKEN)));
    let guard = guard(&door, settings.open_metrics);
    let mut front = Front::new(guard, settings.cors.value().clone(), door.connections().clone());
    let ask = monitor::asker(settings)?;
    if let Some(monitor) = monitor {
        monitor::route(&mut front, monitor, (&settings.name, handle, &ask));
    }
    objects.route(&mut front);
    crate::object_key::route(&mut front, door.keyspace());
    crate::sealing::start(&mut front, door.keyspace());
    if settings.jobs {
        jobs::route(&mut front, &settings.data_dir);
    }
    let of_zookeeper = settings.listen_zookeeper()?;
    let zookeeper = zookeeper::open(&of_zookeeper, &door).await?;
    zookeeper::route(&mut front, door.keyspace());
    let everywhere = [listening, &of_zookeeper].concat();
    let load = JobLoad::watch(handle.clone());
    job_load::route(&mut front, handle.clone());
    crate::job_logs::route(&mut front, door.keyspace(), settings);
    crate::log_tail::route(&mut front);
    let actions = Actions::route(&mut front, handle, settings);
    let own = Own {
        record_bytes: settings.recorder_bytes,
        heal: settings.heal,
        election_ms: settings.election_ms,
        quota_bytes: settings.quota_bytes,
        settings: changes::settings(settings),
        things: changes::things,
        clients: door.connections().clone(),
        jobs: {
            let load = load.clone();
            Arc::new(move || load.signals())
        },
        zookeeper: {
            let server = zookeeper.clone();
            Arc::new(move || server.as_deref().map(zookeeper::signals).unwrap_or_default())
        },
        series: crate::series_load::watch(monitor.cloned()),
        lost_copies: {
            let objects = objects.clone();
            Arc::new(move || objects.lost())
        },
        sealing: crate::sealing::watch(door.keyspace().clone()),
        open: {
            let (settings, handle, all) = (settings.clone(), handle.clone(), everywhere.clone());
            Arc::new(move || {
                let are_users = handle.published().users().enabled;
                addresses::open_to_everybody(&settings, &all, are_users)
            })
        },
    };
    let recording = synod_console::route(&mut front, handle, ask, own);
    door.ask_rooms_by(rooms(settings, &recording));
    front.show(move |page| load.show(page));
    if let Some(zookeeper) = zookeeper {
        front.show(move |page| zookeeper.show(page));
    }
    front.route("/", needs_elsewhere, Rooted(synod_door_etcd::api(door.clone(), front.sources())));
    let connections = match settings.max_connections {
        0 => reserve_descriptors(raise_descriptors()),
        most => most,
    };
    let connections_of_one = match settings.max_connections_per_address {
        0 => connections.div_ceil(2),
        most => most,
    };
    let limits =
        Limits { connections, connections_of_one, streams: settings.max_concurrent_streams };
    let of_pages = (settings.cors.value().clone(), settings.open_metrics);
    let own = (handle.clone(), door.clone(), listening.to_vec());
    tokio::spawn(cells::listen(own.0, own.1, own.2, of_pages, limits));
    let serving = listen(front, settings, listening, limits).await?;
    actions.open(serving.inside());
    addresses::tell(settings, &everywhere, handle.published().users().enabled);
    Ok((serving, recording, door))
}

/// Serves the router on its TCP ports and Unix sockets.
async fn listen(
    front: Front,
    settings: &Settings,
    ports: &[Listen],
    limits: Limits,
) -> Outcome<Serving> {
    let mut serving = front.serve(ports, limits).await.map_err(|e| e.to_string())?;
    for file in settings.socket_files() {
        let failed = |e| format!("listen-client-urls: cannot listen on {}: {e}", file.display());
        serving.serve_file(&file, limits.streams).map_err(failed)?;
    }
    Ok(serving)
}

/// Returns the permission for etcd's paths, and for monitor paths on a node without a monitor.
fn needs_elsewhere(request: &Request) -> Need {
    match synod_door_etcd::needs(request) {
        _ if synod_console::is_root(request) => Need::Nothing,
        Need::Root => monitor::needs(request),
        need => need,
    }
}

/// Returns the disk space check for new cells. A new journal takes two segments at once, and a
/// third lets the other cells keep writing.
fn rooms(settings: &Settings, recording: &Recording) -> AskRooms {
    let (needed, recording) = (3 * settings.segment_bytes, recording.clone());
    Arc::new(move || {
        let recording = recording.clone();
        Box::pin(async move { Rooms { needed, free: recording.free_disks().await } })
    })
}

/// Keeps the monitor's member token file current while authentication is enabled.
async fn tell_members(keyspace: Keyspace, path: PathBuf) {
    let mut written: Option<(Option<bytes::Bytes>, Instant)> = None;
    loop {
        let users = keyspace.users();
        let secret = keyspace.sealer().signing_secret(&users).ok().filter(|_| users.enabled);
        let is_good = written
            .as_ref()
            .is_some_and(|(used, at)| *used == secret && at.elapsed() < TOKEN_RENEWED);
        if !is_good {
            let token = secret.as_deref().map(synod_services::login::member_token);
            written = Some((secret, Instant::now()));
            if let Err(e) = write_secret(&path, &token.unwrap_or_default()) {
                tracing::warn!(file = %path.display(), error = %e, "this node cannot ask the others");
            }
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
}

/// Writes a file that only its owner can read.
pub(crate) fn write_secret(path: &Path, text: &str) -> std::io::Result<()> {
    use std::os::unix::fs::OpenOptionsExt;
    let mut options = std::fs::File::options();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(path)?;
    std::io::Write::write_all(&mut file, text.as_bytes())
}

/// Raises the open-file limit to the hard limit, and returns the limit in effect.
pub fn raise_descriptors() -> u64 {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => maximum.unwrap_or(u64::MAX),
        Err(_) => current.unwrap_or(u64::MAX),
    }
}

/// Transfers the leadership of all cells before shutdown, to avoid waiting for elections.
async fn hand_over(handle: &Handle) {
    let leads = |cell: &Handle| cell.leads() && cell.status().consensus.membership.voters.len() > 1;
    let cells: Vec<Handle> = handle.of_all_cells().into_iter().filter(leads).collect();
    let all = futures_util::future::join_all(cells.iter().map(|cell| cell.transfer(None)));
    let _ = tokio::time::timeout(HANDED_WITHIN, all).await;
}

#[cfg(test)]
mod tests {
    use super::{contain_panics, end_with_a_panic, log_filter};
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    #[test]
    fn a_level_that_is_none_is_refused() {
        for level in ["info", "WARN", "info,synod_host=trace", "synod_cell"] {
            assert!(log_filter(level).is_ok(), "{level}");
        }
        for wrong in ["inof", "", "info,verbose", "a=b=c"] {
            assert!(log_filter(wrong).is_err(), "{wrong}");
        }
    }

    const ASKED: &str = "TEST_PANIC_OF";
    /// The only thread in the test that opts out.
    const CONTAINED: &str = "recorder";

    /// Runs itself again, as a process whose thread of this name panics.
    fn ends(thread: &str) -> std::process::Output {
        let test = std::env::current_exe().expect("a test");
        let name = "node::tests::a_panic_of_the_core_ends_the_process";
        let mut command = Command::new(test);
        command.args(["--exact", name, "--nocapture"]).env(ASKED, thread).output().expect("it ran")
    }

    #[test]
    fn a_panic_of_the_core_ends_the_process() {
        if let Ok(thread) = std::env::var(ASKED) {
            end_with_a_panic();
            let opts_out = thread == CONTAINED;
            let panics = std::thread::Builder::new().name(thread).spawn(move || {
                if opts_out {
                    contain_panics();
                }
                panic!("a bug")
            });
            assert!(panics.expect("a thread").join().is_err());
            return;
        }
        // A name alone exempts no thread.
        for thread in ["core", "journal", "state-flush", "state-compact", "tokio-impostor"] {
            let out = ends(thread);
            let said = String::from_utf8_lossy(&out.stderr);
            assert!(out.status.signal().is_some() && said.contains("the node ends"), "{said}");
        }
        assert!(ends(CONTAINED).status.success());
    }
}
