//! `synod proxy`: a load balancer in front of the registered services.

use crate::proxy_load::Balancer;
use crate::series_reports::Reporter;
use crate::settings::{LogFormat, Parsed, Settings as NodeSettings};
use crate::{CliResult, ServerResult, consul, node, proxy_load, sd_notify};
use clap::Args;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::cell::Cell;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_api_consul::ConsulRegistrar;
use synod_api_consul::Registrar;
use synod_cli_base::access::{MembersArgs, access, connect};
use synod_diagnose::ProbeReport;
use synod_event_client::Sender;
use synod_jobs::model::releases::PortReport;
use synod_join::identity::{BALANCER_REVOKED, Holder, Identity, Interruption};
use synod_proxy::{
    AcmeSettings, AdminServer, Catalog, DnsServer, HashBy, LETS_ENCRYPT, Networks, Prober, Proxy,
    Settings, Timeouts, follow_certificate_requests, maintain_certificates,
};
use synod_proxy_balance::{BalancerOptions, Policy};
use synod_public_dns::Presence;
use synod_tls::{Tls, TlsOptions};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// Default listen address for clients.
pub const DEFAULT_LISTEN: &str = "127.0.0.1:8080";
/// Default address of the admin pages. HAProxy dashboards expect this port.
pub const DEFAULT_ADMIN: &str = "127.0.0.1:8404";
/// Default DNS address, the same as Consul's.
pub const DEFAULT_DNS: &str = "127.0.0.1:8600";
/// Time allowed for registration agents to close their sessions.
const AGENT_STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Arguments of `synod proxy`.
#[derive(Args)]
pub struct ProxyArgs {
    #[command(flatten)]
    members: MembersArgs,
    /// Directory with the certificate that `synod init` or `synod join` has stored for this balancer,
    /// which renews it and finds the members by itself
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Address to listen on for trusted clients, which can reach any service by name
    #[arg(long, default_value = DEFAULT_LISTEN, value_name = "HOST:PORT")]
    listen: String,
    /// Address to listen on for untrusted clients. Serves only routes, and omits service names from
    /// errors
    #[arg(long, conflicts_with = "service", value_name = "HOST:PORT")]
    public_listen: Option<String>,
    /// Address on which to serve the routes by HTTPS, with the certificates that `synod route set
    /// --certificate auto` asks for. Their hosts are then redirected from --public-listen, which the
    /// certificate authority must reach on port 80
    #[arg(long, requires = "public_listen", conflicts_with = "tls_cert", value_name = "HOST:PORT")]
    https_listen: Option<String>,
    /// ACME directory of the certificate authority, whose terms you accept by using it
    #[arg(long, env = "SYNOD_ACME_DIRECTORY", default_value = LETS_ENCRYPT, value_name = "URL")]
    acme_directory: String,
    /// Contact address of the account at the certificate authority
    #[arg(long, env = "SYNOD_ACME_EMAIL", value_name = "ADDRESS")]
    acme_email: Option<String>,
    /// CA certificates with which to verify --acme-directory (PEM) [default: the system's]
    #[arg(long, env = "SYNOD_ACME_CACERT", value_name = "FILE")]
    acme_cacert: Option<PathBuf>,
    /// Send all requests to this service. By default, the host (NAME or NAME.service.synod) or the
    /// path prefix (/NAME/) selects the service
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// Forward raw TCP connections to --service, for protocols other than HTTP
    #[arg(long, requires = "service")]
    tcp: bool,
    /// Load balancing policy: random, round_robin, least (fewest in-flight requests), peak_ewma
    /// (lowest expected latency) or hash
    #[arg(long, default_value_t, value_name = "NAME")]
    policy: Policy,
    /// Request attribute that `--policy hash` uses to pick an instance: address, header:NAME or
    /// cookie:NAME
    #[arg(long, default_value = "address", value_name = "WHAT")]
    hash_by: HashBy,
    /// Maximum in-flight requests per service; further requests get a 503
    #[arg(
        long, default_value_t = 16_384, value_name = "COUNT",
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    open_max: u32,
    /// Ramp-up period during which a new instance gets a reduced share of requests; 0 disables it
    #[arg(long, default_value_t = 0, value_name = "SECONDS")]
    slow_start: u32,
    /// How long a request waits when no instance is active, such as during a failover
    #[arg(long, default_value_t = 1_000, value_name = "MS")]
    wait: u32,
    /// How long a request waits while a service's only instance is updated, restarted or moved
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    hold: u32,
    /// TLS certificate to present to clients (PEM); enables TLS and is reloaded when it changes
    #[arg(long, requires = "tls_key", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert (PEM)
    #[arg(long, requires = "tls_cert", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// Addresses or CIDR blocks of the load balancers in front, separated by commas. Their
    /// X-Forwarded-* and Forwarded headers are kept, and name the client
    #[arg(long, env = "SYNOD_TRUSTED_PROXIES", value_name = "CIDRS")]
    trusted_proxies: Option<Networks>,
    /// Require a PROXY protocol header (version 1 or 2), in which a load balancer in front passes the
    /// client's address: from --trusted-proxies only or, without that option, on every connection
    #[arg(long, env = "SYNOD_PROXY_PROTOCOL", value_parser = clap::builder::BoolishValueParser::new())]
    proxy_protocol: bool,
    /// Do not record the requests and latency of services in the cluster's series
    #[arg(long)]
    no_record: bool,
    /// Address for /metrics, the status page at /, and service discovery for Prometheus and Consul
    /// clients [default: 127.0.0.1:8404, if available]
    #[arg(long, value_name = "HOST:PORT")]
    pages: Option<String>,
    /// Accept service registrations through the Consul API on the --pages address, and store them
    /// in this directory
    #[arg(long, value_name = "DIR")]
    register: Option<PathBuf>,
    /// Address of the DNS server that resolves NAME.service.synod [default: 127.0.0.1:8600, if
    /// available]
    #[arg(long, value_name = "HOST:PORT")]
    dns: Option<String>,
    /// DNS domain for service names: a single label, such as `consul`
    #[arg(long, default_value = "synod", value_name = "WORD", value_parser = parse_dns_label)]
    dns_domain: String,
    /// Datacenter name for Consul clients, in DNS and on the --pages address [default: synod, with
    /// dc1 as an alias]
    #[arg(long, value_name = "WORD", value_parser = parse_dns_label)]
    datacenter: Option<String>,
    /// Log level; logs go to standard error
    #[arg(long, env = "SYNOD_LOG_LEVEL", default_value = "info", value_name = "LEVEL")]
    log_level: String,
    /// Log format: text or json
    #[arg(long, env = "SYNOD_LOG_FORMAT", default_value = "text", value_name = "FORMAT")]
    log_format: Parsed<LogFormat>,
    /// Exit when the parent process exits
    #[arg(long, hide = true)]
    with_parent: bool,
    /// Let only this user, root and the process's own user run programs or administer the cluster
    #[arg(long, hide = true, value_name = "UID")]
    owner_uid: Option<u32>,
}

/// Validates and lowercases a DNS label.
fn parse_dns_label(text: &str) -> Result<String, String> {
    let is_label_char = |c: char| c.is_ascii_alphanumeric() || c == '-';
    if (1..=63).contains(&text.len()) && text.chars().all(is_label_char) {
        Ok(text.to_ascii_lowercase())
    } else {
        Err("expected a single DNS label: letters, digits and hyphens".into())
    }
}

/// Runs `synod proxy`.
pub fn run(args: ProxyArgs) -> ServerResult {
    let log_level = args.log_level.clone();
    let log_format = args.log_format.clone();
    node::start_logging(&NodeSettings { log_level, log_format, ..NodeSettings::default() })?;
    if args.with_parent {
        node::die_with_parent();
    }
    node::set_owner(args.owner_uid)?;
    raise_file_limit();
    // A single CPU does not need the work-stealing scheduler.
    let mut builder = match std::thread::available_parallelism().map_or(1, usize::from) {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime =
        builder.enable_all().build().map_err(|e| format!("cannot start a runtime: {e}"))?;
    runtime.block_on(serve(args))
}

/// Raises the open-file limit: each request takes two descriptors, and the default limit is low.
fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    if let Err(e) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(error = %e, "cannot raise the open file limit");
    }
}

fn settings(args: &ProxyArgs) -> CliResult<Settings> {
    let trusted_proxies = args.trusted_proxies.clone().unwrap_or_default();
    if args.proxy_protocol && trusted_proxies.is_empty() {
        tracing::warn!(
            "any peer can choose its address with a PROXY protocol header; name the load balancers in front with --trusted-proxies"
        );
    }
    if args.tcp && !args.proxy_protocol && !trusted_proxies.is_empty() {
        tracing::warn!("with --tcp, --trusted-proxies has no effect without --proxy-protocol");
    }
    let tls_options =
        args.tls_cert.clone().zip(args.tls_key.clone()).map(|(cert, key)| TlsOptions {
            cert,
            key,
            protocols: if args.tcp { Vec::new() } else { vec!["h2", "http/1.1"] },
            ..TlsOptions::default()
        });
    Ok(Settings {
        service: args.service.clone(),
        tcp: args.tcp,
        balance: BalancerOptions {
            policy: args.policy,
            open_max: args.open_max,
            slow_start_ms: u64::from(args.slow_start) * 1_000,
        },
        hash_by: args.hash_by.clone(),
        timeouts: Timeouts {
            wait: Duration::from_millis(args.wait.into()),
            hold: Duration::from_secs(args.hold.into()),
            ..Timeouts::default()
        },
        tls: tls_options.map(Tls::open).transpose()?,
        proxy_protocol: args.proxy_protocol,
        trusted_proxies,
        record: !args.no_record,
        domain: args.dns_domain.clone(),
        datacenters: args
            .datacenter
            .clone()
            .map_or(Settings::default().datacenters, |name| vec![name]),
    })
}

/// Loads the identity in `--data-dir`, and makes the connections to the cluster use it.
fn load_identity(args: &mut ProxyArgs) -> ServerResult<Option<Identity>> {
    let Some(dir) = &args.data_dir else { return Ok(None) };
    if args.members.access.has_credentials() {
        return Err("--data-dir cannot be used with --cert, --key or --user".into());
    }
    let identity = Identity::stored(dir, Holder::Balancer)?.ok_or_else(|| {
        format!("{} has no certificate: `synod init` and `synod join` store one", dir.display())
    })?;
    if identity.is_revoked() {
        return Err(crate::removal(BALANCER_REVOKED));
    }
    identity.adopt(&mut args.members)?;
    Ok(Some(identity))
}

/// The work that a balancer does with the cluster.
struct ClusterWork<'a> {
    catalog: &'a Arc<Catalog>,
    acme: Option<AcmeSettings>,
    presence: Option<Presence>,
    /// The address that `--listen` resolved to.
    address: SocketAddr,
    balancer: Balancer<'a>,
    /// The latest one, which also sends the last report.
    reporter: Cell<Option<Reporter>>,
}

impl ClusterWork<'_> {
    /// Follows the services, reports load and orders certificates. If the balancer has an identity,
    /// reconnects when the cluster gains a member, and fails when the identity is revoked.
    async fn run(
        &self,
        mut endpoints: Vec<String>,
        mut identity: Option<Identity>,
    ) -> ServerResult {
        let catalog = self.catalog;
        let address = self.address;
        loop {
            let client = connect(&endpoints).await?;
            let reporter = Reporter::new(&endpoints, access());
            self.reporter.set(Some(reporter.clone()));
            let maintain = async {
                let Some(identity) = &mut identity else { return std::future::pending().await };
                match identity.maintain(access().clone(), endpoints.clone()).await {
                    Interruption::NewMember => Ok(identity.endpoints.clone()),
                    Interruption::Revoked(reason) => Err(crate::removal(reason)),
                }
            };
            endpoints = tokio::select! {
                () = catalog.follow(&client) => return Ok(()),
                () = proxy_load::report_load(&client, catalog, self.balancer) => return Ok(()),
                () = synod_proxy::log_shipping::ship(Sender::new(&endpoints, access(), ""), &catalog.access_log) => return Ok(()),
                () = reporter.report_requests(catalog.clone(), address) => return Ok(()),
                () = self.run_acme(&client) => return Ok(()),
                () = synod_proxy::announce_presence(catalog, &client, self.presence.as_ref()) => return Ok(()),
                current = maintain => current?,
            };
            tracing::info!("the cluster has a new member; reconnecting");
        }
    }

    async fn run_acme(&self, client: &synod_client::Client) {
        let is_public = self.presence.is_some();
        match &self.acme {
            Some(settings) => maintain_certificates(self.catalog, client, settings).await,
            None if is_public => follow_certificate_requests(self.catalog, client).await,
            None => std::future::pending().await,
        }
    }
}

async fn serve(mut args: ProxyArgs) -> ServerResult {
    if args.hash_by != HashBy::default() && args.policy != Policy::Hash {
        return Err("--hash-by requires --policy hash".into());
    }
    let mut terminate = signal(SignalKind::terminate()).map_err(|e| e.to_string())?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(|e| e.to_string())?;
    let identity = load_identity(&mut args)?;
    let client = connect(&args.members.endpoints).await?;
    let serves_all = args.service.is_none();
    let catalog = Catalog::new(settings(&args)?);
    if args.public_listen.is_some() {
        synod_task::spawn(synod_proxy::refuse_unless_ready(catalog.clone()));
    }
    let sender = Sender::new(&args.members.endpoints, access(), "");
    let _dns_server = start_dns(args.dns.as_deref(), &catalog).await?;
    let opened =
        args.register.map(|dir| ConsulRegistrar::open(&dir, &client, &args.members.endpoints));
    let (registered, agents) = opened.transpose()?.unzip();
    let sweeping = registered.clone();
    let sweep = async move {
        match sweeping {
            Some(registered) => registered.sweep().await,
            None => std::future::pending().await,
        }
    };
    let registrar = registered.clone().map(|registered| registered as Arc<dyn Registrar>);
    let _admin_server = start_admin(args.pages.as_deref(), &catalog, registrar).await?;
    let proxy = Proxy::start(&args.listen, catalog.clone()).await.map_err(|e| e.to_string())?;
    let public = start_public(args.public_listen.as_deref(), &catalog).await?;
    let acme =
        || AcmeSettings::new(args.acme_directory, args.acme_email, args.acme_cacert.as_deref());
    let acme = args.https_listen.is_some().then(acme).transpose()?;
    let https = start_https(args.https_listen.as_deref(), &catalog).await?;
    let internal = serves_all.then(|| proxy.address());
    let (prober, probes) =
        prepare_probes(&catalog, identity.as_ref(), [&public, &https], internal)?;
    let exposed = exposed_address(proxy.address(), serves_all);
    if let Some(address) = exposed {
        tracing::warn!(
            %address,
            "anyone who can reach this address can reach every service; use --public-listen for \
             untrusted clients"
        );
    }
    tracing::info!(address = %proxy.address(), "ready to serve requests for services");
    sd_notify::ready();
    let ports = own_ports(identity.as_ref(), [&public, &https]);
    let balancer = Balancer { name: &args.listen, exposed, probes: &probes, ports: &ports };
    let presence = public.as_ref().map(|public| presence(identity.as_ref(), public));
    let (address, reporter) = (proxy.address(), Cell::default());
    let work = ClusterWork { catalog: &catalog, acme, presence, address, balancer, reporter };
    let result = tokio::select! {
        () = run_probes(prober, &probes) => Ok(()),
        result = work.run(args.members.endpoints, identity) => result,
        () = serve_ports(public.as_ref(), &catalog) => Ok(()),
        () = sweep => Ok(()),
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    };
    tracing::info!("stopping");
    sd_notify::stopping();
    if let Some(registered) = registered {
        registered.stop();
    }
    let stop = async |listener: Option<Proxy>| match listener {
        Some(listener) => listener.stop().await,
        None => true,
    };
    let stop_all = async { tokio::join!(proxy.stop(), stop(public), stop(https)) };
    // A second signal skips the drain.
    let drained = tokio::select! {
        answered = stop_all => answered == (true, true, true),
        _ = terminate.recv() => false,
        _ = interrupt.recv() => false,
    };
    if !drained {
        tracing::warn!("stopped with requests still in flight");
    }
    let report = async {
        if let Some(reporter) = work.reporter.take() {
            reporter.finish_requests(&catalog, address).await;
        }
    };
    tokio::join!(report, synod_proxy::log_shipping::flush(sender, &catalog.access_log));
    let deadline = Instant::now() + AGENT_STOP_TIMEOUT;
    while agents.as_ref().is_some_and(|agents| !agents.is_finished()) && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    result
}

/// Returns the internal listener's address if it exposes all services to other machines.
fn exposed_address(address: SocketAddr, serves_all: bool) -> Option<SocketAddr> {
    (serves_all && !address.ip().to_canonical().is_loopback()).then_some(address)
}

async fn start_public(
    configured: Option<&str>,
    catalog: &Arc<Catalog>,
) -> CliResult<Option<Proxy>> {
    let Some(address) = configured else { return Ok(None) };
    let public = Proxy::start_public(address, catalog.clone()).await.map_err(|e| e.to_string())?;
    tracing::info!(address = %public.address(), "serving routes on the public listener");
    Ok(Some(public))
}

async fn start_https(configured: Option<&str>, catalog: &Arc<Catalog>) -> CliResult<Option<Proxy>> {
    let Some(address) = configured else { return Ok(None) };
    let https = Proxy::start_https(address, catalog.clone()).await.map_err(|e| e.to_string())?;
    tracing::info!(address = %https.address(), "serving routes over HTTPS");
    Ok(Some(https))
}

/// Serves the TCP routes at the public listener's address.
async fn serve_ports(public: Option<&Proxy>, catalog: &Arc<Catalog>) {
    match public {
        Some(public) => synod_proxy::serve_ports(catalog, public.address().ip()).await,
        None => std::future::pending().await,
    }
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

fn presence(identity: Option<&Identity>, public: &Proxy) -> Presence {
    let bound = Some(public.address().ip()).filter(|ip| !ip.is_unspecified());
    let machine = identity.map_or_else(host_name, |own| own.name.clone());
    Presence { machine, address: bound.or_else(|| identity?.host.parse().ok()) }
}

fn own_ports(identity: Option<&Identity>, listeners: [&Option<Proxy>; 2]) -> PortReport {
    let [http, https] = listeners.map(|listener| listener.as_ref().map(|one| one.address().port()));
    let machine = identity.map_or_else(host_name, |own| own.name.clone());
    let port_space = synod_jobs_agent::port_space();
    PortReport { machine, port_space, http, https, ..PortReport::default() }
}

/// Returns the prober of the public and the HTTPS listener, or else of an `internal` one that serves routes,
/// and its first report.
fn prepare_probes(
    catalog: &Arc<Catalog>,
    identity: Option<&Identity>,
    listeners: [&Option<Proxy>; 2],
    internal: Option<SocketAddr>,
) -> CliResult<(Option<Prober>, watch::Sender<ProbeReport>)> {
    let [public, https] = listeners.map(|listener| listener.as_ref().map(Proxy::address));
    let balancer = identity.map(|own| own.name.clone()).unwrap_or_else(|| {
        let host = host_name();
        public.map_or(host.clone(), |address| format!("{host} ({address})"))
    });
    let report = ProbeReport { balancer, is_public: public.is_some(), ..ProbeReport::default() };
    let prober = match public {
        Some(public) => Some(Prober::new(catalog.clone(), public, https)),
        None => internal.map(|internal| Prober::internal(catalog.clone(), internal)),
    };
    Ok((prober.transpose()?, watch::Sender::new(report)))
}

async fn run_probes(prober: Option<Prober>, report: &watch::Sender<ProbeReport>) {
    match prober {
        Some(prober) => prober.run(report).await,
        None => std::future::pending().await,
    }
}

async fn start_dns(
    configured: Option<&str>,
    catalog: &Arc<Catalog>,
) -> CliResult<Option<DnsServer>> {
    match DnsServer::start(configured.unwrap_or(DEFAULT_DNS), catalog.clone()).await {
        Ok(names) => {
            tracing::info!(address = %names.address(), "serving DNS");
            Ok(Some(names))
        }
        Err(e) if configured.is_some() => Err(e.to_string()),
        // Another proxy on this machine may have the default port.
        Err(e) => {
            tracing::warn!(error = %e, "cannot serve DNS; choose another address with --dns HOST:PORT");
            Ok(None)
        }
    }
}

async fn start_admin(
    configured: Option<&str>,
    catalog: &Arc<Catalog>,
    registrar: Option<Arc<dyn Registrar>>,
) -> CliResult<Option<AdminServer>> {
    let consul = Some(consul::proxy_handler(catalog, registrar));
    match AdminServer::start_with(configured.unwrap_or(DEFAULT_ADMIN), catalog.clone(), consul)
        .await
    {
        Ok(pages) => {
            tracing::info!(address = %pages.address(), "serving metrics and the status page");
            Ok(Some(pages))
        }
        Err(e) if configured.is_some() => Err(e.to_string()),
        // Another proxy on this machine may have the default port.
        Err(e) => {
            tracing::warn!(error = %e, "cannot serve metrics; choose another address with --pages HOST:PORT");
            Ok(None)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catch_all_listener_beyond_loopback_is_exposed() {
        for (address, serves_all, is_exposed) in [
            ("0.0.0.0:80", true, true),
            ("[::]:80", true, true),
            ("192.0.2.1:80", true, true),
            ("192.0.2.1:80", false, false),
            ("127.0.0.1:80", true, false),
            ("[::ffff:127.0.0.1]:80", true, false),
        ] {
            let found = exposed_address(address.parse().unwrap(), serves_all);
            assert_eq!(found.is_some(), is_exposed, "{address}");
        }
    }
}
