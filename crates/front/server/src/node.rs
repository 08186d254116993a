//! A node's lifecycle: starting its member and APIs, and shutting down.

use crate::config::{env_vars, origins, preflight};
use crate::security::guard::guard;
use crate::security::{local_access, tasks};
use crate::settings::{LogFormat, ServerArgs, Settings};
use crate::{
    CliResult, ServerResult, cell_listeners, consul, full_disk, job_agent, listeners, monitor,
    object_store, sd_notify, security::certificates, timeline, zookeeper,
};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_api_etcd::{DiskSpaceProbe, EtcdApi, EtcdConfig};
use synod_api_jobs::status::JobScanner;
use synod_api_otlp::Otlp;
use synod_backup_service::status::BackupStatus;
use synod_console::RootRedirect;
use synod_console::actions::ConsoleActions;
use synod_diagnose_collector::{CollectorConfig, Recording};
use synod_event_service::Events;
use synod_http::{
    ConnectionLimits, ListenConfig, Request, Router, ServerHandle, ServerStats, reserve_descriptors,
};
use synod_kv_coordination::RequiredAccess;
use synod_kv_runtime::{MemberHandle, contain_panics, panics_are_contained};
use synod_kv_services::cells::NodeDiskSpace;
use synod_kv_services::{AutoCompaction, Keyspace};
use synod_monitor::Monitor;
use synod_notify_service::FailingReceivers;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// File with the token that this node's monitor presents to other members.
pub const MEMBER_TOKEN: &str = "member-token";
/// Polling interval for readiness.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Timeout for the leadership transfer at shutdown.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Renewal interval of the member token, which is valid for a day.
const TOKEN_RENEWAL_INTERVAL: Duration = Duration::from_secs(3_600);

/// Runs `synod server`. `known_vars` lists the environment variables that Synod's commands read.
pub fn run(args: &ServerArgs, known_vars: &BTreeSet<String>) -> ServerResult {
    start(args, known_vars).map_err(|mut error| {
        error.message = origins::annotate(error.message, args.config.as_deref());
        error
    })
}

fn start(args: &ServerArgs, known_vars: &BTreeSet<String>) -> ServerResult {
    let mut settings = args.resolve()?;
    if args.print_config {
        preflight::check(&settings)?;
        print!("{}", toml::to_string(&settings).map_err(|e| e.to_string())?);
        return Ok(());
    }
    start_logging(&settings)?;
    if args.with_parent {
        die_with_parent();
    }
    choose_owner(args.owner_uid, &settings)?;

    // Only `synod up` and `synod demo` name an owner, and their clusters expect no backups.
    if args.owner_uid.is_some() && settings.backup_to.is_empty() {
        settings.backup_max_age_s = 0;
    }
    env_vars::warn_unknown("SYNOD_", known_vars);
    run_node(&settings)
}

/// Gives the node the owner that `synod up` has named, or else the default one.
fn choose_owner(named: Option<u32>, settings: &Settings) -> CliResult {
    let result = set_owner(named.or_else(|| tasks::default_owner(settings)));
    if named.is_some() || settings.jobs {
        return result;
    }

    // The node can serve without an owner, because workers then refuse its jobs.
    if let Err(error) = result {
        tracing::warn!(error, "this node has no owner");
    }
    local_access::mark_as_plain();
    Ok(())
}

/// Makes this process part of a local cluster that belongs to a user.
pub(crate) fn set_owner(uid: Option<u32>) -> CliResult {
    uid.map_or(Ok(()), synod_process::owner::set).map_err(|e| e.to_string())
}

/// Terminates this process when its parent dies, so that killing `synod up` leaves no orphans.
pub fn die_with_parent() {
    #[cfg(target_os = "linux")]
    if let Err(e) =
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))
    {
        tracing::warn!(error = %e, "cannot set the parent-death signal");
    }
}

/// Initializes logging to stderr.
pub fn start_logging(settings: &Settings) -> CliResult {
    let filter = crate::log_filter::parse(&settings.log_level)?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| crate::log_tail::TeeStderr);
    match settings.log_format.value() {
        LogFormat::Json => builder.json().init(),
        LogFormat::Etcd => builder.event_format(crate::etcd_log_format::ZapFormat).init(),
        LogFormat::Text => builder.with_ansi(false).init(),
    }
    Ok(())
}

/// Aborts the process on a panic in any thread that has not called [`contain_panics`], so that
/// peers see the failure instead of a member that only seems alive.
fn abort_on_panic() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        default_hook(panic);
        if !panics_are_contained() {
            let thread = std::thread::current();
            let name = thread.name().unwrap_or_default();
            eprintln!("synod: aborting the node because its thread {name:?} panicked");
            std::process::abort();
        }
    }));
}

/// Runs a node until it is signaled to stop or fails.
pub fn run_node(settings: &Settings) -> ServerResult {
    abort_on_panic();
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
    let result = runtime.block_on(serve_or_restart(settings));
    // Do not let a running query delay the exit.
    runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    result
}

/// Returns the member's configuration, after any recovery that is due in its data directory.
async fn prepare_member(settings: &Settings) -> ServerResult<synod_kv_runtime::MemberConfig> {
    let mut config = settings.checked_member_config()?;
    config.cell.leases_paused = true;
    let continued = synod_kv_runtime::continue_alone(&config, synod_backup_service::keep_identity);
    continued.await.map_err(|e| start_failure(settings, e.to_string()))?;
    Ok(config)
}

/// Counts a failed start as a removal if the data directory says that no start will succeed.
fn start_failure(settings: &Settings, reason: String) -> synod_facts::Error {
    match synod_kv_runtime::is_superseded(&settings.data_dir) {
        Ok(true) => crate::removal(reason),
        Ok(false) | Err(_) => reason.into(),
    }
}

/// Waits until the member has stopped.
async fn member_end(handle: &MemberHandle) -> ServerResult {
    match handle.stopped().await {
        Err(reason) if handle.was_removed() => Err(crate::removal(reason)),
        end => end.map_err(Into::into),
    }
}

/// The signals that a node handles.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

/// Serves, and replaces the process if a full disk ends that.
async fn serve_or_restart(settings: &Settings) -> ServerResult {
    // Resolve the path now: an upgrade may replace the file later.
    let program = std::env::current_exe();
    let mut signals = Signals {
        terminate: signal(SignalKind::terminate()).map_err(|e| e.to_string())?,
        interrupt: signal(SignalKind::interrupt()).map_err(|e| e.to_string())?,
        hangup: signal(SignalKind::hangup()).map_err(|e| e.to_string())?,
    };

    // Dropping the agent would stop the tasks, which the next agent is to adopt.
    let mut jobs = None;
    let error = match serve(settings, &mut signals, &mut jobs).await {
        Err(error) if full_disk::explains(settings, &error) => error,
        ended => return ended,
    };

    // The next program would not see a signal that has arrived meanwhile.
    tokio::select! {
        biased;
        _ = signals.terminate.recv() => return Err(error),
        _ = signals.interrupt.recv() => return Err(error),
        () = tokio::time::sleep(POLL_INTERVAL) => {}
    }

    tracing::error!(error = %error, "restarting the node because its disk is full");
    let failure = match program {
        Ok(program) => full_disk::restart(&program),
        Err(e) => e,
    };
    Err(format!("{error}; the node cannot restart itself: {failure}").into())
}

async fn serve(
    settings: &Settings,
    Signals { terminate, interrupt, hangup }: &mut Signals,
    jobs: &mut Option<job_agent::AgentHandle>,
) -> ServerResult {
    let preparing = async {
        full_disk::await_space(settings).await;
        certificates::prepare(settings)?;
        let listening = settings.listen()?;
        prepare_member(settings).await.map(|config| (listening, config))
    };
    let (listening, config) = tokio::select! {
        prepared = preparing => prepared?,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };

    let handle = tokio::select! {
        started = synod_kv_runtime::start(config) => started.map_err(|e| start_failure(settings, e.to_string()))?,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    synod_clock::keep_history(&settings.data_dir).map_err(|e| e.to_string())?;
    tokio::select! {
        founded = certificates::bootstrap(settings, &handle) => founded?,
        end = member_end(&handle) => return end,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    }
    let token_path = settings.data_dir.join(MEMBER_TOKEN);
    write_secret(&token_path, "")
        .map_err(|e| format!("cannot write {}: {e}", token_path.display()))?;
    let object_slot = object_store::ObjectStoreSlot::default();
    let etcd = start_etcd(settings, &handle)?;
    let monitor = monitor::start(settings, etcd.keyspace())?;
    let offered = job_agent::add_readiness_check(settings, &etcd);
    let keyspace = etcd.keyspace().clone();
    let clients = etcd.connections().clone();
    start_keyspace_tasks(settings, &keyspace);
    let context = ApiContext {
        settings,
        handle: &handle,
        keyspace: &keyspace,
        clients: &clients,
        monitor: monitor.as_ref(),
        objects: &object_slot,
    };
    let (serving, recording, events) = start_apis(context, &etcd, &listening).await?;
    handle.client_ports_opened();
    let objects = object_store::start(settings, &keyspace, &clients, &object_slot).await?;
    *jobs = job_agent::start(settings, &handle, &listening, serving.in_process(), offered)?;
    let scheduler = job_agent::start_scheduler(settings, &keyspace, serving.in_process());
    crate::public_dns::start(settings, &keyspace, serving.in_process());
    crate::backup::start_schedule(settings, &keyspace, &listening, serving.in_process())?;
    let mut ready = false;
    let mut stop = synod_jobs_agent::AgentStop::Shutdown;
    let member_exit = loop {
        tokio::select! {
            () = wait_until_ready(&handle), if !ready => {
                ready = true;
                announce_ready(settings, &handle);
            }
            end = member_end(&handle) => break Some(end),
            _ = terminate.recv() => {
                stop = job_agent::sigterm_reason();
                break None;
            }
            _ = interrupt.recv() => break None,
            _ = hangup.recv() => monitor::reload(monitor.as_ref()),
        }
    };
    let reason = match &member_exit {
        None => synod_diagnose::GRACEFUL_STOP.to_owned(),
        Some(Ok(())) => "the node stopped unexpectedly".to_owned(),
        Some(Err(reason)) if full_disk::explains(settings, reason) => {
            format!("{reason}; the node starts again by itself when its disk has free space")
        }
        Some(Err(reason)) => reason.to_string(),
    };
    recording.record_shutdown(&reason).await;
    if member_exit.is_none() {
        tracing::info!("stopping");
        sd_notify::stopping();
        if let Some(jobs) = jobs.take() {
            jobs.stop(stop).await;
        }
        scheduler.await;
        crate::events::flush(&events).await;
        transfer_leadership(&handle).await;
        // Keep the member running while clients receive their last responses.
        let objects = async {
            if let Some(objects) = &objects {
                objects.shut_down().await;
            }
        };
        tokio::join!(serving.shut_down(), objects);
        handle.stop();
        let _ = tokio::time::timeout(STOP_TIMEOUT, handle.stopped()).await;
    }
    if let Some(objects) = objects {
        objects.close();
    }
    if let Some(monitor) = monitor {
        monitor.close();
    }
    member_exit.unwrap_or(Ok(()))
}

/// Reports in the log and to systemd that the node serves clients.
fn announce_ready(settings: &Settings, handle: &MemberHandle) {
    // Supervisors wait for this line, which matches etcd's.
    tracing::info!(
        node = settings.name,
        member = %handle.id(),
        address = settings.listen_client_urls,
        "ready to serve client requests"
    );
    sd_notify::ready();
}

/// Waits until the cluster knows this member's client URLs, without which it does not count as
/// started and membership changes fail. Also waits for a quorum, because a rolling restart proceeds
/// once this node is ready.
async fn wait_until_ready(handle: &MemberHandle) {
    let is_known = || {
        let published = handle.published();
        published.members().get(&handle.id()).is_some_and(|me| !me.client_urls.is_empty())
    };
    while !is_known() || handle.barrier().await.is_err() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The parts of a node that its APIs share.
#[derive(Clone, Copy)]
struct ApiContext<'a> {
    settings: &'a Settings,
    handle: &'a MemberHandle,
    keyspace: &'a Keyspace,
    clients: &'a Arc<ServerStats>,
    monitor: Option<&'a Monitor>,
    objects: &'a object_store::ObjectStoreSlot,
}

/// Creates the etcd API, and with it the keyspace that all APIs share.
fn start_etcd(settings: &Settings, handle: &MemberHandle) -> CliResult<EtcdApi> {
    let master_keys = crate::security::sealing::master_keys(settings)?;
    Ok(EtcdApi::new(handle.clone(), EtcdConfig { master_keys, ..settings.etcd_config()? }))
}

/// Starts automatic compaction, the guard of the disks, and the renewal of the member token.
fn start_keyspace_tasks(settings: &Settings, keyspace: &Keyspace) {
    let history = (settings.auto_compaction_s, settings.auto_compaction_revisions);
    if let Some(compaction) = AutoCompaction::new(history.0, history.1) {
        keyspace.jobs().add(compaction);
    }
    synod_task::spawn(keyspace.clone().guard_disks());
    synod_task::spawn(refresh_member_token(keyspace.clone(), settings.data_dir.join(MEMBER_TOKEN)));
}

/// Builds the router with all of the node's APIs and starts listening.
async fn start_apis(
    context: ApiContext<'_>,
    etcd: &EtcdApi,
    listening: &[ListenConfig],
) -> CliResult<(ServerHandle, Recording, Events)> {
    let ApiContext { settings, handle, keyspace, clients, monitor, objects } = context;
    let guard = guard(keyspace, etcd.login(), settings.open_metrics);
    let mut router = Router::new(guard, settings.cors.value().clone(), clients.clone());
    let fetch = monitor::peer_fetcher(settings)?;
    let viewers = synod_diagnose_collector::viewer::Viewers::new(handle);
    if let Some(monitor) = monitor {
        monitor::route(&mut router, monitor, &viewers, (&settings.name, keyspace, &fetch));
    }
    objects.route(&mut router);
    crate::zones::start(&mut router, keyspace, objects, settings);
    route_backups(&mut router, context);
    synod_migrations::start(&mut router, keyspace);
    router.register_metrics(synod_public_dns_service::write_metrics);
    crate::security::s3_key::route(&mut router, keyspace);
    crate::security::sealing::start(&mut router, keyspace);
    if settings.jobs {
        clients.usage().identify_jobs();
        synod_api_jobs::output::route(
            &mut router,
            job_agent::jobs_dir(&settings.data_dir),
            synod_api_jobs::Authority::Member(keyspace.clone()),
        );
    }
    let zookeeper_listeners = settings.listen_zookeeper()?;
    let zookeeper = zookeeper::open(settings, &zookeeper_listeners, keyspace, clients).await?;
    zookeeper::route(&mut router, keyspace);
    let consul_listeners = settings.listen_consul()?;
    let all_listeners = [listening, &zookeeper_listeners, &consul_listeners].concat();
    let load =
        JobScanner::watch(handle.clone(), crate::schemas::all(), crate::backup::policy(settings));
    synod_api_jobs::list::route(&mut router, keyspace.clone());
    let job_api = synod_api_jobs::route(&mut router, keyspace, job_api_config(context)?)?;
    let events = job_api.events.clone();
    let otlp = Otlp::new(events.clone(), monitor.cloned(), viewers.clone());
    otlp.route(&mut router, synod_jobs_agent::CONTAINER_PREFIX);
    synod_api_loki::route(&mut router, &events, synod_jobs_agent::CONTAINER_PREFIX);
    monitor::load_documents(&mut router, keyspace, monitor, (&events, &viewers, &fetch));
    synod_join::routes::route(
        &mut router,
        keyspace,
        certificates::signing_file(settings),
        &settings.listen_s3_urls,
        !settings.backup_to.is_empty(),
    );
    tasks::NodeTrust::new(settings, listening, handle).route(&mut router);
    crate::log_tail::route(&mut router);
    let actions = ConsoleActions::route(&mut router, keyspace, monitor::member_client(settings));
    let failing = FailingReceivers::default();
    let mut diagnosis_config = collector_config(
        context,
        load.clone(),
        zookeeper.clone(),
        all_listeners.clone(),
        &failing,
        &events,
    );
    crate::remedies::start(&router, keyspace, monitor.cloned(), &mut diagnosis_config);
    synod_diagnose_services::ranking::publish(&router, monitor, &diagnosis_config.findings);
    if let Some(monitor) = monitor {
        crate::series_reports::route(&mut router, monitor, &diagnosis_config.findings, handle);
        synod_task::spawn(crate::series_reports::report_sent_errors(
            monitor.clone(),
            settings.name.clone(),
            otlp,
        ));
    }
    let recording = synod_diagnose_collector::start(handle, fetch.clone(), &diagnosis_config);
    crate::events::erase_quotes(&events, keyspace, &recording);
    let node = (settings, monitor.cloned());
    crate::notify::start(&mut router, node, keyspace, &recording, fetch, failing);
    synod_console::add_routes(&mut router, &recording, &viewers, keyspace);
    let console_host = synod_console::host::ConsoleHost::route(&mut router, keyspace, clients);
    etcd.set_disk_space_probe(disk_space_check(settings, &recording));
    let scanner = load.clone();
    router.register_metrics(move |page| load.write_metrics(page));
    if let Some(zookeeper) = zookeeper {
        router.register_metrics(move |page| zookeeper.write_metrics(page));
    }
    router.route(
        "/",
        fallback_permission,
        RootRedirect(synod_api_etcd::service(etcd.clone(), router.sources())),
    );
    let limits = connection_limits(settings);
    let consul = consul::start(settings, etcd, &mut router, !consul_listeners.is_empty());
    let page_options = (settings.cors.value().clone(), settings.open_metrics);
    synod_task::spawn(cell_listeners::listen(
        handle.clone(),
        etcd.clone(),
        listening.to_vec(),
        page_options,
        limits,
    ));
    let serving = listen(router, settings, listening, limits).await?;
    if let Some(consul) = consul {
        consul.serve(&consul_listeners, limits).await.map_err(|e| e.to_string())?;
    }
    actions.connect(serving.in_process());
    job_api.connect(serving.in_process());
    scanner.connect(serving.in_process());
    console_host.connect(serving.in_process());
    listeners::log_listeners(settings, &all_listeners, handle.published().users().enabled);
    Ok((serving, recording, events))
}

fn route_backups(router: &mut Router, context: ApiContext<'_>) {
    let ApiContext { settings, handle, keyspace, .. } = context;
    synod_backup_service::endpoint::route(router, keyspace);
    synod_backup_service::wal_archive::route(router, crate::backup::config(settings), keyspace);
    let backups = BackupStatus::new(&crate::backup::config(settings), handle);
    router.register_metrics(move |page| backups.write_metrics(page));
    router.register_metrics(synod_backup_service::operations::write_metrics);
}

fn job_api_config(
    ApiContext { settings, objects, monitor, .. }: ApiContext<'_>,
) -> CliResult<synod_api_jobs::Config> {
    let objects = objects.clone();
    let monitor = monitor.cloned();
    Ok(synod_api_jobs::Config {
        authorities: [settings.trusted_ca_file.clone(), settings.peer_trusted_ca_file.clone()],
        schemas: crate::schemas::all(),
        events: crate::events::config(settings),
        call_member: crate::events::member_caller(settings)?,
        open_bucket: Arc::new(move |name| objects.system_bucket(name)),
        series_of: Arc::new(move |name| Some(monitor.as_ref()?.application_series(name))),
        operations: crate::backup::abilities(settings),
        backup_max_age_s: settings.backup_max_age_s,
    })
}

/// Connects the diagnosis to this node's subsystems. `ports` lists all of its client listeners.
fn collector_config(
    context: ApiContext<'_>,
    jobs: JobScanner,
    zookeeper: Option<Arc<synod_api_zookeeper::Server>>,
    ports: Vec<ListenConfig>,
    failing: &FailingReceivers,
    events: &Events,
) -> CollectorConfig {
    let ApiContext { settings, handle, keyspace, clients, monitor, objects } = context;
    CollectorConfig {
        record_bytes: settings.recorder_bytes,
        heal: settings.heal,
        election_ms: settings.election_ms,
        quota_bytes: settings.quota_bytes,
        settings: timeline::settings(settings),
        tracked_objects: timeline::tracked_objects,
        check_output: synod_console::check_output,
        version_label: timeline::version_label,
        rare_writes: keyspace.rare_writes().clone(),
        clients: clients.clone(),
        jobs: Arc::new(move || jobs.signals()),
        zookeeper: Arc::new(move || {
            zookeeper.as_deref().map(zookeeper::signals).unwrap_or_default()
        }),
        series: crate::series_limit::watch(monitor.cloned()),
        findings: synod_diagnose_services::ranking::watch(
            monitor.cloned(),
            events.clone(),
            handle.clone(),
            timeline::job_facts,
        ),
        lost_replicas: {
            let objects = objects.clone();
            Arc::new(move || objects.lost_replicas())
        },
        sealing: crate::security::sealing::watch(keyspace.clone()),
        stalled_archives: {
            let handle = (!settings.backup_to.is_empty()).then(|| handle.clone());
            Arc::new(move || {
                handle.iter().flat_map(synod_backup_service::wal_archive::stalled).collect()
            })
        },
        backups: {
            let status = BackupStatus::new(&crate::backup::config(settings), handle);
            Arc::new(move || status.problems())
        },
        backup_target: {
            let status = BackupStatus::new(&crate::backup::config(settings), handle);
            Arc::new(move || status.target())
        },
        backup_warnings: {
            let status = BackupStatus::new(&crate::backup::config(settings), handle);
            Arc::new(move || status.warnings())
        },
        failing_receivers: {
            let failing = failing.clone();
            Arc::new(move || failing.names())
        },
        sites: crate::sites::watch(handle.clone()),
        open_addresses: {
            let settings = settings.clone();
            let handle = handle.clone();
            Arc::new(move || {
                let auth_enabled = handle.published().users().enabled;
                listeners::exposed_addresses(&settings, &ports, auth_enabled)
            })
        },
    }
}

/// Returns the limits on client connections. Raises the open-file limit if they derive from it.
fn connection_limits(settings: &Settings) -> ConnectionLimits {
    let connections = match settings.max_connections {
        0 => reserve_descriptors(raise_open_file_limit()),
        max => max,
    };
    let connections_per_address = match settings.max_connections_per_address {
        0 => connections.div_ceil(2),
        max => max,
    };
    ConnectionLimits {
        connections,
        connections_per_address,
        streams: settings.max_concurrent_streams,
    }
}

/// Serves the router on its TCP ports and Unix sockets.
async fn listen(
    router: Router,
    settings: &Settings,
    ports: &[ListenConfig],
    limits: ConnectionLimits,
) -> CliResult<ServerHandle> {
    let mut serving = router.serve(ports, limits).await.map_err(|e| e.to_string())?;
    for file in settings.socket_files() {
        let failed = |e| format!("listen-client-urls: cannot listen on {}: {e}", file.display());
        serving.serve_unix(&file, limits.streams).map_err(failed)?;
    }
    Ok(serving)
}

/// Returns the permission for etcd's paths, and for monitor paths on a node without a monitor.
fn fallback_permission(request: &Request) -> RequiredAccess {
    match synod_api_etcd::required_permission(request) {
        _ if synod_console::is_root(request) => RequiredAccess::Public,
        RequiredAccess::Root => monitor::permission(request),
        need => need,
    }
}

/// Returns the disk space check for new cells. A new journal takes two segments at once, and a
/// third lets the other cells keep writing.
fn disk_space_check(settings: &Settings, recording: &Recording) -> DiskSpaceProbe {
    let needed = 3 * settings.segment_bytes;
    let recording = recording.clone();
    Arc::new(move || {
        let recording = recording.clone();
        Box::pin(async move { NodeDiskSpace { needed, free: recording.free_disks().await } })
    })
}

/// Keeps the monitor's member token file current while authentication is enabled.
async fn refresh_member_token(keyspace: Keyspace, path: PathBuf) {
    let mut written: Option<(Option<bytes::Bytes>, Instant)> = None;
    let mut is_failing = false;
    loop {
        let users = keyspace.users();
        let secret = keyspace.sealer().signing_secret(&users).ok().filter(|_| users.enabled);
        let is_current = written
            .as_ref()
            .is_some_and(|(used, time)| *used == secret && time.elapsed() < TOKEN_RENEWAL_INTERVAL);
        if !is_current {
            let token = secret.as_deref().map(synod_kv_services::login::member_token);
            let result = write_secret(&path, &token.unwrap_or_default());
            written = result.is_ok().then(|| (secret, Instant::now()));

            let was_failing = std::mem::replace(&mut is_failing, result.is_err());
            if let Err(e) = result
                && !was_failing
            {
                tracing::warn!(file = %path.display(), error = %e, "cannot write the token file that this node needs to query the other nodes");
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
pub fn raise_open_file_limit() -> u64 {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => maximum.unwrap_or(u64::MAX),
        Err(_) => current.unwrap_or(u64::MAX),
    }
}

/// Transfers the leadership of all cells before shutdown, to avoid waiting for elections.
async fn transfer_leadership(handle: &MemberHandle) {
    let can_transfer = |cell: &MemberHandle| {
        cell.is_leader() && cell.status().consensus.membership.voters.len() > 1
    };
    let cells: Vec<MemberHandle> = handle.all_cells().into_iter().filter(can_transfer).collect();
    let transfers = futures_util::future::join_all(cells.iter().map(|cell| cell.transfer(None)));
    let _ = tokio::time::timeout(TRANSFER_TIMEOUT, transfers).await;
}

#[cfg(test)]
mod tests {
    use super::{abort_on_panic, contain_panics};
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    const THREAD_VARIABLE: &str = "TEST_PANIC_OF";
    /// The only thread in the test that opts out.
    const CONTAINED: &str = "recorder";

    /// Reruns the test in a child process in which the named thread panics.
    fn run_with_panic(thread: &str) -> std::process::Output {
        let test = std::env::current_exe().unwrap();
        let name = "node::tests::panic_in_the_core_aborts_the_process";
        let mut command = Command::new(test);
        command
            .args(["--exact", name, "--nocapture"])
            .env(THREAD_VARIABLE, thread)
            .output()
            .unwrap()
    }

    #[test]
    fn panic_in_the_core_aborts_the_process() {
        if let Ok(thread) = std::env::var(THREAD_VARIABLE) {
            abort_on_panic();
            let opts_out = thread == CONTAINED;
            let panics = std::thread::Builder::new().name(thread).spawn(move || {
                if opts_out {
                    contain_panics();
                }
                panic!("a bug")
            });
            assert!(panics.unwrap().join().is_err());
            return;
        }
        // A name alone exempts no thread.
        for thread in ["core", "journal", "state-flush", "state-compact", "tokio-impostor"] {
            let out = run_with_panic(thread);
            let printed = String::from_utf8_lossy(&out.stderr);
            assert!(
                out.status.signal().is_some() && printed.contains("aborting the node"),
                "{printed}"
            );
        }
        assert!(run_with_panic(CONTAINED).status.success());
    }
}
