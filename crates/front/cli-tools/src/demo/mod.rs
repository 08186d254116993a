//! `synod demo`: a local cluster that runs a small shop under traffic, and faults to inject into it.

mod service;

use crate::CliResult;
use crate::up::{self, LocalCluster, print_line, this_program};
use clap::{Args, Subcommand, ValueEnum};
use std::process::Stdio;
use std::time::Duration;
use synod_cli::client::ConnectArgs;
use synod_client::Client;

/// The data directory, which is emptied at each start.
const DATA_DIR: &str = "synod-demo";
/// The key that holds the injected fault, as `SERVICE FAULT`.
const FAULT_KEY: &str = "demo/fault";
const REQUEST_INTERVAL: Duration = Duration::from_millis(125);
/// Time to learn a service's baseline, which the ranker needs before it evaluates latency.
const BASELINE_TIME: Duration = Duration::from_secs(100);

/// Arguments of `synod demo`.
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct DemoArgs {
    #[command(subcommand)]
    command: Option<DemoCommand>,
    /// Add this offset to all ports, to run alongside another cluster
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(..=20_000))]
    port_offset: Option<u16>,
}

#[derive(Subcommand)]
enum DemoCommand {
    /// Inject a fault into a service of the running demo; its health checks keep passing
    Break {
        /// The service to break
        #[arg(value_enum, default_value_t = Service::Payment)]
        service: Service,
        /// The fault to inject
        #[arg(long, value_enum, default_value_t = Fault::Errors)]
        fault: Fault,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Remove the injected fault
    Repair {
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Run one instance of a demo service
    #[command(hide = true)]
    Serve {
        service: Service,
        /// The address of the load balancer
        proxy: String,
        #[command(flatten)]
        connect: ConnectArgs,
    },
}

/// A service of the shop. Callees come first, which is the order of deployment.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Service {
    Payment,
    Catalog,
    Checkout,
    Shop,
}

impl Service {
    fn callees(self) -> &'static [Service] {
        match self {
            Service::Shop => &[Service::Catalog, Service::Checkout],
            Service::Checkout => &[Service::Payment],
            Service::Catalog | Service::Payment => &[],
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Fault {
    /// Every third request fails with status 500
    Errors,
    /// Every request takes 400 ms longer
    Slow,
}

/// Returns a value's name on the command line.
fn name(value: impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// Returns the value of [`FAULT_KEY`] for a fault.
fn fault_value(service: Service, fault: Fault) -> String {
    format!("{} {}", name(service), name(fault))
}

impl DemoArgs {
    /// Returns whether this command starts a cluster.
    pub fn starts_cluster(&self) -> bool {
        self.command.is_none()
    }
}

/// Runs `synod demo`.
pub fn run(args: DemoArgs) -> CliResult {
    let Some(command) = args.command else {
        return up::run_with(up::UpArgs::scratch(DATA_DIR, args.port_offset), Some(run_shop));
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| format!("cannot start a runtime: {e}"))?;
    runtime.block_on(async {
        let synod = this_program();
        match command {
            DemoCommand::Break { service, fault, connect } => {
                set_fault(&connect, fault_value(service, fault)).await?;
                let service = name(service);
                print_line(&format!(
                    "Injected a fault into {service}. In half a minute, run `{synod} explain`."
                ));
            }
            DemoCommand::Repair { connect } => {
                set_fault(&connect, String::new()).await?;
                print_line("Removed the fault. The incident ends in about a minute.");
            }
            DemoCommand::Serve { service, proxy, connect } => {
                service::serve(service, proxy, connect_to(&connect).await?).await?;
            }
        }
        Ok(())
    })
}

async fn connect_to(connect: &ConnectArgs) -> CliResult<Client> {
    synod_cli_base::access::connect(&connect.endpoints).await
}

async fn set_fault(connect: &ConnectArgs, value: String) -> CliResult {
    let client = connect_to(connect).await?;
    // The demo creates the key, so that this command never writes to a real cluster.
    if client.get(FAULT_KEY).await.map_err(|e| e.to_string())?.is_none() {
        return Err("this cluster does not run the demo; start it with `synod demo`".into());
    }
    client.put(FAULT_KEY, value, 0).await.map_err(|e| e.to_string())
}

/// Deploys the shop and sends it requests, until the cluster stops.
fn run_shop(cluster: LocalCluster) -> up::Workload {
    Box::pin(async move {
        let proxy = cluster.proxy.ok_or(
            "the demo's load balancer cannot listen on port 8080; free the port, or use other ports with --port-offset 1000",
        )?;
        let client = Client::connect(cluster.endpoints.split(',')).await;
        let client = client.map_err(|e| e.to_string())?;
        client.put(FAULT_KEY, "", 0).await.map_err(|e| e.to_string())?;
        print_line("Started three nodes. Deploying the shop...");
        for service in Service::value_variants() {
            deploy(*service, &cluster.endpoints, &proxy).await?;
        }
        let synod = this_program();
        let export = cluster.export.map(|line| format!("  {line}\n")).unwrap_or_default();
        print_line(&format!(
            "\nThe shop is running, with two instances of each service, and gets 8 requests a second:\n\
             \n  shop -+-> catalog\n        +-> checkout -> payment\n\
             \nOpen {}, and continue in a second terminal:\n\
             \n{export}  {synod} demo break payment\n  {synod} explain\n  {synod} demo repair\n\
             \nCtrl-C stops the demo. Its files are in {DATA_DIR}.",
            cluster.console
        ));
        let announce_baseline = async {
            tokio::time::sleep(BASELINE_TIME).await;
            print_line(&format!(
                "\nSynod has now learned the baseline latencies. Try `{synod} demo break catalog \
                 --fault slow`."
            ));
        };
        tokio::join!(announce_baseline, send_requests(&proxy));
        Ok(())
    })
}

async fn deploy(service: Service, endpoints: &str, proxy: &str) -> CliResult {
    let program = std::env::current_exe()
        .map_err(|e| format!("cannot find the path of the synod executable: {e}"))?;
    let service = name(service);
    let output = tokio::process::Command::new(&program)
        .args(["deploy", &service, "--count", "2", "--check-path", service::HEALTH_PATH])
        // The shop is known to work, and the user is waiting.
        .args(["--min-healthy-time", "0s"])
        .args(["--endpoints", endpoints, "--command"])
        .arg(&program)
        .args(["demo", "serve", &service, proxy, "--endpoints", endpoints])
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .map_err(|e| format!("cannot run {}: {e}", program.display()))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(format!("cannot deploy {service}: {}", stderr.trim()));
    }
    print_line(&format!("  {service} is healthy"));
    Ok(())
}

/// Sends requests at a fixed rate, as independent visitors would. Their timeout bounds how many are
/// open at once.
async fn send_requests(proxy: &str) {
    let mut interval = tokio::time::interval(REQUEST_INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    loop {
        interval.tick().await;
        let proxy = proxy.to_owned();
        synod_task::spawn(async move { service::visit(&proxy).await });
    }
}
