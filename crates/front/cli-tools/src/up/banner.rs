//! The addresses and first commands that `synod up` prints once the cluster is ready.

use super::{LocalCluster, Node, ProxyPlan, ProxyPorts, UpArgs, print_line, this_program};
use std::time::Duration;
use synod_cli::object;
use synod_client::Client;
use tokio::process::Child;

/// Timeout for the S3 keys, which the first node creates once there is a leader.
const S3_KEYS_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the banner lines with the S3 URLs and credentials.
pub(super) async fn s3_banner_lines(nodes: &[Node]) -> Vec<String> {
    let ports: Vec<u16> = nodes.iter().filter_map(|node| node.s3).collect();
    if ports.is_empty() {
        return Vec::new();
    }
    let urls: Vec<_> = ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect();
    let keys = async {
        let endpoints = nodes.iter().map(|node| format!("127.0.0.1:{}", node.client_port));
        let client = Client::connect(endpoints).await.ok()?;
        loop {
            if let Ok(access) = object::cluster_key_pair(&client).await {
                return Some(object::shell_variables(&access));
            }
            tokio::time::sleep(Duration::from_millis(30)).await;
        }
    };
    let keys = tokio::time::timeout(S3_KEYS_TIMEOUT, keys).await.ok().flatten();
    let keys_hint = || format!("run `{} object key` to see the keys", this_program());
    vec![urls.join("  "), keys.unwrap_or_else(keys_hint)]
}

pub(super) fn print_banner(
    args: &UpArgs,
    nodes: &[Node],
    children: &mut [Child],
    proxy_plan: &ProxyPlan,
    (objects, apis): (&[String], &[(&str, String)]),
    startup_time: Duration,
) {
    let list = |port: fn(&Node) -> u16| {
        nodes.iter().map(|n| format!("127.0.0.1:{}", port(n))).collect::<Vec<_>>().join("  ")
    };
    let running =
        children.iter_mut().filter_map(|child| child.try_wait().ok()).filter(Option::is_none);
    let running = running.count();
    let startup_time = startup_time.as_secs_f64();
    if running == nodes.len() {
        print_line(&format!("{running} nodes are up after {startup_time:.1} s"))
    } else {
        print_line(&format!("{running} of {} nodes are up after {startup_time:.1} s", nodes.len()))
    }
    print_line(&format!("  etcd clients  {}", list(|n| n.client_port)));
    print_line(&format!("  http          {}  (/metrics, /health)", list(|n| n.http_port)));
    let cluster = LocalCluster::new(nodes, proxy_plan);
    print_line(&format!("  console       {}", cluster.console));
    match proxy_plan {
        ProxyPlan::Enabled(ProxyPorts { listen, pages, dns }) => {
            let pages = pages.iter().map(|address| format!("  (status page: http://{address}/)"));
            let dns = dns.iter().map(|address| format!("  (DNS: {address})"));
            let extra_lines: String = pages.chain(dns).collect();
            print_line(&format!("  services      http://{listen}/NAME/{extra_lines}"));
        }
        ProxyPlan::Unavailable(reason) => {
            print_line(&format!("  services      disabled, cannot listen on {reason}"))
        }
        ProxyPlan::Disabled => {}
    }
    for (title, line) in ["objects (S3)", ""].iter().zip(objects) {
        print_line(&format!("  {title:<12}  {line}"));
    }
    for (title, line) in apis {
        print_line(&format!("  {title:<12}  {line}"));
    }
    print_line(&format!("  data, logs    {}", args.data_dir.display()));
    if args.jobs && !rustix::process::geteuid().is_root() {
        print_line("  containers    disabled, because they need root; other jobs run");
    }
    let synod = this_program();
    let examples = ["put greeting hello", "keyspace watch greeting --from 1", "status"];
    let mut hints: Vec<String> =
        examples.iter().map(|examples| format!("{synod} {examples}")).collect();
    if let Some(export) = cluster.export {
        hints.insert(0, export);
    }
    for (i, hint) in hints.iter().enumerate() {
        print_line(&format!("{}{hint}", if i == 0 { "try   " } else { "      " }));
    }
    print_line("Ctrl-C stops them; the data is kept.");
}
