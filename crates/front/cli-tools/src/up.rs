//! `synod up`: runs a local cluster with one process per node.

mod banner;
mod ownership;
mod port_claims;

use crate::CliResult;
use banner::{print_banner, s3_banner_lines};
use clap::Args;
use port_claims::ProxyMover;
use std::fs::File;
use std::io::Write;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::Stdio;
use std::time::{Duration, Instant};
use synod_advice::shell_quote;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use synod_client::Client;
use synod_jobs_client::JobClient;
use synod_server::security::tasks::invoking_user;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

/// Port offset between the first node and the second.
const PORT_STEP: u16 = 20_000;
/// The first node's ports. The fourth node wraps around to these plus 100, to stay below 65536.
const CLIENT_PORT: u16 = 2_379;
const HTTP_PORT: u16 = 7_070;
const S3_PORT: u16 = 9_000;
const ZOOKEEPER_PORT: u16 = 2_181;
const CONSUL_PORT: u16 = 8_500;
const NODES_MAX: usize = 9;
/// File in the data directory that stores the port offset, since member addresses depend on it.
const OFFSET_FILE: &str = "port-offset";
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const AGENTS_TIMEOUT: Duration = Duration::from_secs(5);

/// Arguments of `synod up`.
#[derive(Args)]
pub struct UpArgs {
    /// Number of nodes (prefer an odd number: the next even number tolerates no more failures)
    #[arg(long, default_value_t = 3, value_name = "COUNT")]
    nodes: usize,
    /// Directory for the nodes' data; reused on the next start
    #[arg(long, default_value = "synod-data", value_name = "DIR")]
    data_dir: PathBuf,
    /// Delete the data of earlier runs from the data directory before starting
    #[arg(long)]
    fresh: bool,
    /// Consensus protocol: raft, paxos or zab. Defaults to raft for a new cell; an existing cell
    /// keeps its protocol
    #[arg(long, value_name = "NAME")]
    protocol: Option<synod_consensus::Protocol>,
    /// Schedule and run jobs on the nodes (see `synod job run`)
    #[arg(long)]
    jobs: bool,
    /// Listen address of the load balancer for registered services, or `off` [default:
    /// 127.0.0.1:8080, if available]
    #[arg(long, value_name = "HOST:PORT")]
    proxy: Option<String>,
    /// Add this offset to all ports, to run alongside another cluster; saved with the data
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(..=20_000))]
    port_offset: Option<u16>,
    /// Additional `synod server` flags for every node (after --)
    #[arg(last = true, value_name = "SETTINGS")]
    settings: Vec<String>,
}

struct Node {
    name: String,
    client_port: u16,
    peer_port: u16,
    http_port: u16,
    /// The S3 port, if object storage is enabled.
    s3: Option<u16>,
    /// The ZooKeeper client port, if it is free.
    zookeeper: Option<u16>,
    /// The Consul client port, if it is free.
    consul: Option<u16>,
    dir: PathBuf,
}

impl UpArgs {
    /// Returns the arguments for a fresh three-node cluster with jobs enabled.
    pub(crate) fn scratch(data_dir: &str, port_offset: Option<u16>) -> UpArgs {
        UpArgs {
            nodes: 3,
            data_dir: std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.into()),
            fresh: true,
            protocol: None,
            jobs: true,
            proxy: None,
            port_offset,
            settings: Vec::new(),
        }
    }
}

/// The addresses of a cluster that has started.
pub(crate) struct LocalCluster {
    /// The client addresses, separated by commas.
    pub endpoints: String,
    /// The shell command that selects this cluster, unless it has the default ports.
    pub export: Option<String>,
    pub console: String,
    pub proxy: Option<String>,
}

impl LocalCluster {
    fn new(nodes: &[Node], proxy_plan: &ProxyPlan) -> LocalCluster {
        let endpoints: Vec<_> =
            nodes.iter().map(|n| format!("127.0.0.1:{}", n.client_port)).collect();
        let endpoints = endpoints.join(",");
        let export = format!("export SYNOD_ENDPOINTS={endpoints}");
        LocalCluster {
            endpoints,
            export: (nodes[0].client_port != CLIENT_PORT).then_some(export),
            console: format!("http://127.0.0.1:{}/console", nodes[0].client_port),
            proxy: match proxy_plan {
                ProxyPlan::Enabled(ports) => Some(ports.listen.clone()),
                ProxyPlan::Unavailable(_) | ProxyPlan::Disabled => None,
            },
        }
    }
}

/// A future that runs against a local cluster. The cluster stops when the future completes.
pub(crate) type Workload = Pin<Box<dyn Future<Output = CliResult>>>;

/// Runs `synod up`.
pub fn run(args: UpArgs) -> CliResult {
    run_with(args, None)
}

/// Runs a local cluster. A `workload` replaces the banner.
pub(crate) fn run_with(args: UpArgs, workload: Option<fn(LocalCluster) -> Workload>) -> CliResult {
    if args.nodes == 0 || args.nodes > NODES_MAX {
        return Err(format!("--nodes must be from 1 to {NODES_MAX}"));
    }
    ownership::check(&args, workload.is_some())?;

    let offset = port_offset(&args)?;
    let mut nodes: Vec<Node> = (0..args.nodes).map(|i| node(i, &args.data_dir, offset)).collect();
    check_ports(&nodes)?;
    let s3_disabled = s3_disabled_reason(&args, &nodes);
    if s3_disabled.is_some() {
        nodes.iter_mut().for_each(|node| node.s3 = None);
    }
    let zookeeper_ports = nodes.iter_mut().map(|node| &mut node.zookeeper);
    let zookeeper = keep_free_ports(&args, "--listen-zookeeper-urls", zookeeper_ports);
    let consul_ports = nodes.iter_mut().map(|node| &mut node.consul);
    let consul = keep_free_ports(&args, "--listen-consul-urls", consul_ports);
    let apis = [("ZooKeeper", zookeeper), ("Consul", consul)];
    let proxy_plan = plan_proxy(args.proxy.as_deref(), offset)?;
    prepare_dirs(&args, &nodes)?;
    let file = args.data_dir.join(OFFSET_FILE);
    std::fs::write(&file, offset.to_string())
        .map_err(|e| format!("cannot write {}: {e}", file.display()))?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| format!("cannot start a runtime: {e}"))?;
    runtime.block_on(supervise(&args, &nodes, proxy_plan, s3_disabled, &apis, workload))
}

/// Returns why the default S3 ports are not used: one is taken, or the settings override them.
fn s3_disabled_reason(args: &UpArgs, nodes: &[Node]) -> Option<String> {
    if args.settings.iter().any(|setting| setting.starts_with("--listen-s3-urls")) {
        return Some("the configured address".into());
    }
    nodes.iter().filter_map(|node| node.s3).find_map(|port| {
        let e = TcpListener::bind(("127.0.0.1", port)).err()?;
        Some(format!("disabled, because 127.0.0.1:{port} is in use: {e}"))
    })
}

/// Disables an optional API's ports that are in use, or all of them if the settings have its `flag`.
/// Returns the text for the banner.
fn keep_free_ports<'a>(
    args: &UpArgs,
    flag: &str,
    ports: impl Iterator<Item = &'a mut Option<u16>>,
) -> String {
    if args.settings.iter().any(|setting| setting.starts_with(flag)) {
        ports.for_each(|port| *port = None);
        return "the configured address".into();
    }
    let mut free = Vec::new();
    let mut taken = Vec::new();
    for slot in ports {
        let Some(port) = *slot else { continue };
        match TcpListener::bind(("127.0.0.1", port)) {
            Ok(_) => free.push(format!("127.0.0.1:{port}")),
            Err(e) => {
                *slot = None;
                taken.push(format!("(cannot use port {port}: {e})"));
            }
        }
    }
    free.append(&mut taken);
    free.join("  ")
}

/// Returns the port offset from the flag, or the one the data directory was created with.
fn port_offset(args: &UpArgs) -> CliResult<u16> {
    let saved_offset = std::fs::read_to_string(args.data_dir.join(OFFSET_FILE)).unwrap_or_default();
    let saved_offset = saved_offset.trim().parse().unwrap_or(0);
    let is_new = args.fresh || !node_dir(0, &args.data_dir).join("member.json").exists();
    match args.port_offset {
        Some(wanted) if is_new || wanted == saved_offset => Ok(wanted),
        None if is_new => Ok(0),
        None => Ok(saved_offset),
        Some(_) => Err(format!(
            "{} holds a cluster with --port-offset {saved_offset}: start it with that offset, or start over with --fresh",
            args.data_dir.display()
        )),
    }
}

/// Returns a node's data directory.
fn node_dir(i: usize, data_dir: &Path) -> PathBuf {
    data_dir.join(format!("n{}", i + 1))
}

fn node(i: usize, data_dir: &Path, offset: u16) -> Node {
    let name = format!("n{}", i + 1);
    // Ports in groups of three: 2379, 22379, 32379, then 2479, 22479, 32479, ...
    let row = (i / 3) as u16 * 100 + offset;
    let column = (i % 3) as u16;
    let step = if column == 0 { 0 } else { PORT_STEP + (column - 1) * 10_000 };
    Node {
        client_port: CLIENT_PORT + row + step,
        peer_port: CLIENT_PORT + 1 + row + step,
        http_port: HTTP_PORT + row + step,
        s3: Some(S3_PORT + row + step),
        zookeeper: Some(ZOOKEEPER_PORT + row + step),
        // The fourth node's port would be that of the proxy's DNS, 8600.
        consul: (i != 3).then_some(CONSUL_PORT + row + step),
        dir: node_dir(i, data_dir),
        name,
    }
}

fn check_ports(nodes: &[Node]) -> CliResult {
    for node in nodes {
        for (purpose, port) in
            [("clients", node.client_port), ("peers", node.peer_port), ("http", node.http_port)]
        {
            if let Err(e) = TcpListener::bind(("127.0.0.1", port)) {
                return Err(format!(
                    "port {port} ({purpose} of {}) is not free: {e}; is another cluster or an etcd \
                     running here? Stop it first (`ss -ltnp 'sport = :{port}'` shows the \
                     process), or use other ports with --port-offset 1000",
                    node.name
                ));
            }
        }
    }
    Ok(())
}

/// Whether a proxy runs alongside the nodes.
enum ProxyPlan {
    /// The proxy listens on these addresses.
    Enabled(ProxyPorts),
    /// The proxy cannot start, for this reason.
    Unavailable(String),
    Disabled,
}

/// The proxy's listen addresses.
#[derive(Clone)]
struct ProxyPorts {
    /// The address for service traffic.
    listen: String,
    /// The status page and DNS addresses, if their ports are free.
    pages: Option<String>,
    dns: Option<String>,
}

/// Adds the offset to a default address's port.
fn offset_address(address: &str, offset: u16) -> String {
    let parts =
        address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
    parts.map_or(address.to_owned(), |(host, port)| format!("{host}:{}", port + offset))
}

/// Chooses the proxy's addresses. A busy port is an error only if `--proxy` was given.
fn plan_proxy(requested: Option<&str>, offset: u16) -> CliResult<ProxyPlan> {
    let address =
        requested.map_or_else(|| offset_address(synod_server::PROXY_LISTEN, offset), str::to_owned);
    if address == "off" {
        return Ok(ProxyPlan::Disabled);
    }
    let free = |address: &str| {
        let address = offset_address(address, offset);
        let free = TcpListener::bind(&address).is_ok() && UdpSocket::bind(&address).is_ok();
        free.then_some(address)
    };
    match (TcpListener::bind(&address), requested) {
        (Ok(_), _) => Ok(ProxyPlan::Enabled(ProxyPorts {
            listen: address,
            pages: free(synod_server::PROXY_PAGES),
            dns: free(synod_server::PROXY_DNS),
        })),
        (Err(e), Some(_)) => Err(format!("--proxy {address}: cannot listen there: {e}")),
        (Err(e), None) => Ok(ProxyPlan::Unavailable(format!(
            "{address}: {e}; choose another address with --proxy HOST:PORT"
        ))),
    }
}

fn prepare_dirs(args: &UpArgs, nodes: &[Node]) -> CliResult {
    if args.fresh && args.data_dir.exists() {
        // Remove only node directories, in case `--data-dir` was mistyped.
        for i in 0..NODES_MAX {
            let dir = node_dir(i, &args.data_dir);
            if dir.join("LOCK").exists() {
                std::fs::remove_dir_all(&dir)
                    .map_err(|e| format!("cannot remove {}: {e}", dir.display()))?;
            }
        }
    }
    let extra = node_dir(nodes.len(), &args.data_dir);
    if extra.join("member.json").exists() {
        return Err(format!(
            "{} holds a cluster with more than {} nodes: start it with its original --nodes, or \
             start over with --fresh",
            args.data_dir.display(),
            nodes.len()
        ));
    }
    let existing = nodes.iter().filter(|n| n.dir.join("member.json").exists()).count();
    if existing > 0 && existing < nodes.len() && !nodes[existing..].iter().all(|n| n.dir.exists()) {
        return Err(format!(
            "{} holds a cluster of {existing} nodes: start it with --nodes {existing}, or start \
             over with --fresh",
            args.data_dir.display(),
        ));
    }
    for node in nodes {
        std::fs::create_dir_all(&node.dir)
            .map_err(|e| format!("cannot create {}: {e}", node.dir.display()))?;
    }
    Ok(())
}

/// Returns the arguments for starting a node.
fn server_args(node: &Node, nodes: &[Node], args: &UpArgs) -> Vec<String> {
    let members: Vec<_> =
        nodes.iter().map(|n| format!("{}=http://127.0.0.1:{}", n.name, n.peer_port)).collect();
    let mut arguments = vec!["server".to_owned()];
    let mut add_flag = |name: &str, value: String| arguments.extend([format!("--{name}"), value]);
    add_flag("name", node.name.clone());
    add_flag("data-dir", node.dir.display().to_string());
    add_flag("listen-client-urls", format!("http://127.0.0.1:{}", node.client_port));
    add_flag("listen-peer-urls", format!("http://127.0.0.1:{}", node.peer_port));
    add_flag("listen-http-urls", format!("http://127.0.0.1:{}", node.http_port));
    if let Some(port) = node.s3 {
        add_flag("listen-s3-urls", format!("http://127.0.0.1:{port}"));
    }
    if let Some(port) = node.zookeeper {
        add_flag("listen-zookeeper-urls", format!("http://127.0.0.1:{port}"));
    }
    if let Some(port) = node.consul {
        add_flag("listen-consul-urls", format!("http://127.0.0.1:{port}"));
    }
    add_flag("initial-cluster", members.join(","));
    add_flag("owner-uid", invoking_user().to_string());
    if let Some(protocol) = args.protocol {
        add_flag("protocol", protocol.to_string());
    }
    arguments.extend(args.jobs.then(|| "--jobs".to_owned()));
    arguments.extend(args.settings.iter().cloned());
    arguments
}

fn start(node: &Node, nodes: &[Node], args: &UpArgs) -> CliResult<Child> {
    spawn(&server_args(node, nodes, args), &node.dir.join("log"))
        .map_err(|e| format!("cannot start {}: {e}", node.name))
}

/// Returns the arguments for starting the proxy.
fn proxy_args(args: &UpArgs, ports: &ProxyPorts, nodes: &[Node]) -> Vec<String> {
    let members: Vec<_> = nodes.iter().map(|n| format!("127.0.0.1:{}", n.client_port)).collect();
    let registered = args.data_dir.join("registered").display().to_string();
    let listen = &ports.listen;
    let members = members.join(",");
    let mut arguments =
        vec!["proxy", "--listen", listen, "--endpoints", &members, "--register", &registered];
    let owner = invoking_user().to_string();
    arguments.extend(["--owner-uid", &owner]);
    for (option, address) in [("--pages", &ports.pages), ("--dns", &ports.dns)] {
        arguments.extend(address.iter().flat_map(|address| [option, address]));
    }
    arguments.into_iter().map(str::to_owned).collect()
}

fn proxy_log(args: &UpArgs) -> PathBuf {
    args.data_dir.join("proxy.log")
}

/// Spawns this binary as a child that exits when this process does.
fn spawn(args: &[String], log: &Path) -> CliResult<Child> {
    let program = std::env::current_exe()
        .map_err(|e| format!("cannot find the path of the synod executable: {e}"))?;
    let log = File::options()
        .create(true)
        .append(true)
        .open(log)
        .map_err(|e| format!("cannot open {}: {e}", log.display()))?;
    let mut command = Command::new(program);
    command
        .args(args)
        .arg("--with-parent")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        // Use a separate process group, so that Ctrl-C does not reach the nodes directly.
        .process_group(0)
        .kill_on_drop(true);
    command.spawn().map_err(|e| e.to_string())
}

async fn supervise(
    args: &UpArgs,
    nodes: &[Node],
    mut proxy_plan: ProxyPlan,
    s3_disabled: Option<String>,
    apis: &[(&str, String)],
    workload: Option<fn(LocalCluster) -> Workload>,
) -> CliResult {
    let started = Instant::now();
    let mut interrupt = signal(SignalKind::interrupt()).map_err(|e| e.to_string())?;
    let mut terminate = signal(SignalKind::terminate()).map_err(|e| e.to_string())?;
    // SIGHUP means the terminal was closed.
    let mut hangup = signal(SignalKind::hangup()).map_err(|e| e.to_string())?;
    let mut children = Vec::new();
    for node in nodes {
        children.push(start(node, nodes, args)?);
    }
    let mut reported = vec![false; nodes.len()];
    let abort_reason = tokio::select! {
        ready = wait_ready(nodes, &mut children) => ready.err(),
        _ = interrupt.recv() => Some(String::new()),
        _ = terminate.recv() => Some(String::new()),
        _ = hangup.recv() => Some(String::new()),
    };
    if let Some(reason) = abort_reason {
        stop(&mut children).await;
        return if reason.is_empty() { Ok(()) } else { Err(reason) };
    }
    if args.jobs {
        // A node that has exited never registers, and is reported below.
        let _ = tokio::time::timeout(AGENTS_TIMEOUT, wait_for_agents(nodes)).await;
    }

    let mut mover: Option<ProxyMover> = None;
    let mut proxy = match &mut proxy_plan {
        ProxyPlan::Enabled(ports) => {
            // A workload's services know the proxy's address, so it has to stay there.
            if args.jobs && workload.is_none() {
                mover.insert(ProxyMover::start(args, nodes, ports.clone()).await).update(ports);
            }
            Some(spawn(&proxy_args(args, ports, nodes), &proxy_log(args))?)
        }
        ProxyPlan::Unavailable(_) | ProxyPlan::Disabled => None,
    };
    let mut workload = if let Some(workload) = workload {
        workload(LocalCluster::new(nodes, &proxy_plan))
    } else {
        let startup_time = started.elapsed();
        let s3_lines = match s3_disabled {
            Some(reason) => vec![reason],
            None => s3_banner_lines(nodes).await,
        };
        print_banner(args, nodes, &mut children, &proxy_plan, (&s3_lines, apis), startup_time);
        Box::pin(std::future::pending())
    };
    let outcome = loop {
        report_exits(args, nodes, &mut children, &mut reported);
        if let ProxyPlan::Enabled(ports) = &mut proxy_plan
            && let Some(child) = proxy.take()
        {
            proxy = supervise_proxy(args, nodes, ports, mover.as_ref(), child).await;
        }
        if reported.iter().all(|t| *t) {
            return Err("all nodes have exited; see their logs".into());
        }
        tokio::select! {
            _ = interrupt.recv() => break Ok(()),
            _ = terminate.recv() => break Ok(()),
            _ = hangup.recv() => break Ok(()),
            outcome = &mut workload => break outcome,
            () = tokio::time::sleep(Duration::from_millis(300)) => {}
        }
    };
    drop(workload);
    print_line("stopping");
    children.extend(proxy);
    stop(&mut children).await;
    outcome
}

/// Reports the proxy's exit, or restarts it if it has to move. Returns the proxy that runs afterwards.
async fn supervise_proxy(
    args: &UpArgs,
    nodes: &[Node],
    ports: &mut ProxyPorts,
    mover: Option<&ProxyMover>,
    mut proxy: Child,
) -> Option<Child> {
    if let Ok(Some(status)) = proxy.try_wait() {
        print_line(&exit_message("the proxy", &proxy_log(args), &status));
        print_line(&restart_hint(&proxy_args(args, ports, nodes)));
        return None;
    }

    let moves = mover.map(|mover| mover.update(ports)).unwrap_or_default();
    if moves.is_empty() {
        return Some(proxy);
    }

    stop(&mut [proxy]).await;
    print_line(&moves.join("\n"));
    let restarted = spawn(&proxy_args(args, ports, nodes), &proxy_log(args));
    restarted.inspect_err(|e| print_line(&format!("cannot start the proxy: {e}"))).ok()
}

/// Reports nodes that exited or were killed, for example as a failure drill. The other nodes keep
/// running.
fn report_exits(args: &UpArgs, nodes: &[Node], children: &mut [Child], reported: &mut [bool]) {
    for ((node, child), reported) in nodes.iter().zip(children).zip(reported) {
        if let (false, Ok(Some(status))) = (*reported, child.try_wait()) {
            *reported = true;
            print_line(&exit_message(&node.name, &node.dir.join("log"), &status));
            print_line(&restart_hint(&server_args(node, nodes, args)));
        }
    }
}

fn restart_hint(args: &[String]) -> String {
    let args: Vec<_> = args.iter().map(|a| shell_quote(a)).collect();
    format!("start it again:  {} {}", this_program(), args.join(" "))
}

fn exit_message(name: &str, log: &Path, status: &std::process::ExitStatus) -> String {
    // A node killed by a signal logged no reason.
    let summary = match status.code() {
        Some(_) => exit_log_lines(&std::fs::read_to_string(log).unwrap_or_default(), 3),
        None => String::new(),
    };
    format!("{name} exited ({status}):\n{summary}  (its log: {})", log.display())
}

/// Returns the log lines that explain an exit: from the last error on, or else the last lines.
fn exit_log_lines(log: &str, count: usize) -> String {
    let lines: Vec<&str> = log.lines().filter(|l| !l.trim().is_empty()).collect();
    let is_error_line =
        |l: &&str| l.starts_with("error:") || l.starts_with("synod:") || l.contains(" ERROR ");
    let from = lines.iter().rposition(is_error_line).unwrap_or(lines.len().saturating_sub(count));
    lines[from..].iter().take(count).map(|l| format!("  {l}\n")).collect()
}

/// Waits until every running node knows a leader. A minority may have exited, so that one damaged
/// member does not block the rest.
async fn wait_ready(nodes: &[Node], children: &mut [Child]) -> CliResult {
    let started = Instant::now();
    let mut ready = vec![false; nodes.len()];
    loop {
        let mut exit_messages = Vec::new();
        for ((node, child), ready) in nodes.iter().zip(children.iter_mut()).zip(&mut ready) {
            if let Ok(Some(status)) = child.try_wait() {
                exit_messages.push(exit_message(&node.name, &node.dir.join("log"), &status));
                *ready = true;
            } else if !*ready {
                *ready = knows_leader(node).await;
            }
        }
        if exit_messages.len() * 2 >= nodes.len() {
            return Err(exit_messages.remove(0));
        }
        if ready.iter().all(|ready| *ready) {
            return Ok(());
        }
        if started.elapsed() > READY_TIMEOUT {
            let unready = nodes.iter().zip(&ready).filter(|(_, ready)| !**ready);
            let names: Vec<_> = unready.map(|(node, _)| &*node.name).collect();
            return Err(format!(
                "{} did not become ready within {READY_TIMEOUT:?}",
                names.join(", ")
            ));
        }
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
}

/// Waits until all nodes accept jobs, which is a moment after they serve requests. Returns `None` if
/// the cluster does not say, for example because it needs credentials.
async fn wait_for_agents(nodes: &[Node]) -> Option<()> {
    let endpoints: Vec<_> =
        nodes.iter().map(|node| format!("127.0.0.1:{}", node.client_port)).collect();
    let jobs = JobClient::new(Client::connect(endpoints.iter().map(String::as_str)).await.ok()?);
    while jobs.view().await.ok()?.offers.len() < nodes.len() {
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    Some(())
}

async fn knows_leader(node: &Node) -> bool {
    let Ok(mut client) =
        MaintenanceClient::connect(format!("http://127.0.0.1:{}", node.client_port)).await
    else {
        return false;
    };
    match client.status(pb::StatusRequest {}).await {
        Ok(status) => status.into_inner().leader != 0,
        // With authentication enabled, a serving node refuses this anonymous call.
        Err(refusal) => refusal.code() == tonic::Code::InvalidArgument,
    }
}

/// Prints a line, ignoring errors so that the nodes survive a closed stdout.
pub(crate) fn print_line(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Returns `synod` if `PATH` resolves that to this binary, or else the quoted path.
pub(crate) fn this_program() -> String {
    let Ok(program) = std::env::current_exe() else { return "synod".into() };
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).map(|dir| dir.join("synod")).find(|p| p.exists());
    if found.and_then(|found| found.canonicalize().ok()) == program.canonicalize().ok() {
        "synod".into()
    } else {
        shell_quote(&program.display().to_string())
    }
}

async fn stop(children: &mut [Child]) {
    for child in children.iter_mut() {
        if let (Ok(None), Some(id)) = (child.try_wait(), child.id()) {
            terminate(id);
        }
    }
    for child in children {
        let wait_result = tokio::time::timeout(Duration::from_secs(10), child.wait()).await;
        if wait_result.is_err() {
            let _ = child.kill().await;
        }
    }
}

fn terminate(id: u32) {
    let Ok(id) = i32::try_from(id) else { return };
    if let Some(pid) = rustix::process::Pid::from_raw(id) {
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
    }
}

#[cfg(test)]
mod tests {
    use super::exit_log_lines;

    #[test]
    fn log_excerpt_shows_the_error_line() {
        let wrong_flag = "error: unexpected argument '--x' found\n\nUsage: a\n\nFor more, try b.\n";
        assert!(
            exit_log_lines(wrong_flag, 3).starts_with("  error: unexpected argument '--x' found\n")
        );
        assert_eq!(exit_log_lines("INFO a\nsynod: no room\n", 3), "  synod: no room\n");
        assert_eq!(exit_log_lines("1\n2\n3\n4\n", 3), "  2\n  3\n  4\n");
        assert_eq!(exit_log_lines("", 3), "");
    }
}
