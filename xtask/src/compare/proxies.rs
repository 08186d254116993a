//! Compares the load balancer with HAProxy and nginx on CPU per request, latency and throughput.
//! Each proxy has one thread on one core. The load generator and backend share the other core.

use super::servers::{ChildGuard, PORTS, Side, cpu_of, free_port, fresh_dir, spawn};
use super::{build, describe_machine, publish};
use crate::peers::{self, Balancers};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

/// Number of interleaved runs per proxy.
/// A shared machine's speed drifts within seconds, so many short runs compare better than a few long ones.
const ROUNDS: usize = 30;
const SECONDS: &str = "1";
/// The rounds that also measure latency and throughput, and the length of a run for latency.
const FULL_ROUNDS: usize = 2;
const LATENCY_SECONDS: &str = "5";
const CLIENTS: u64 = 64;
/// The request rate for the latency comparison, per second.
const RATE: u64 = 6_400;
/// Download size for the TCP throughput test, in MiB.
const FILE_MIB: usize = 512;

/// Names a build of the proxy crate's example `balancer`, which is measured in place of the whole binary.
/// It builds much faster. Its results are printed, and not published.
const EXAMPLE_ENV: &str = "SYNOD_BALANCER_EXAMPLE";
/// The row with the access log off, as it is in the other proxies, and the row with it on.
const PLAIN: &str = "Synod";
const LOGGED: &str = "Synod with its access log";

/// Returns the URL to request. Its path selects Synod's route with the log on or off.
fn url_of(name: &str, port: u16) -> String {
    format!("http://127.0.0.1:{port}/{}", if name == LOGGED { "on" } else { "off" })
}

/// The proxies under test.
struct Sides<'a> {
    tools: &'a Balancers,
    /// HTTP port, optional TCP port and process ID, by name.
    proxies: BTreeMap<&'static str, (u16, Option<u16>, u32)>,
    _running: ChildGuard,
}

pub(super) fn wait_for_port(port: u16) -> Result<(), String> {
    let started = Instant::now();
    while TcpStream::connect(("127.0.0.1", port)).is_err() {
        if started.elapsed() > Duration::from_secs(10) {
            return Err(format!("nobody listens on port {port}"));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Starts a single-threaded program pinned to one core.
pub(super) fn spawn_pinned(
    core: &str,
    tools: &Balancers,
    program: &Path,
    args: &[String],
    log: &Path,
) -> Result<Child, String> {
    let libraries = format!("LD_LIBRARY_PATH={}", tools.libraries);
    let first = ["-c", core, "env", "TOKIO_WORKER_THREADS=1", &libraries].map(str::to_owned);
    let taskset_args = [&first[..], &[program.display().to_string()], args].concat();
    spawn(Path::new("taskset"), &taskset_args, log)
}

/// Configures nginx as a single process, so that its CPU time is the worker's and no child is left
/// behind. Such a process keeps its user, but the default one's group must exist, and Debian lacks it.
pub(super) fn nginx_config(dir: &Path, server: &str) -> String {
    let dir = dir.display();
    format!(
        "daemon off; master_process off; worker_processes 1; pid {dir}/nginx.pid; error_log {dir}/errors;\n\
         user root; events {{ worker_connections 4096; }}\n\
         http {{ access_log off; keepalive_requests 100000000; sendfile on;\n\
         client_body_temp_path {dir}/a; proxy_temp_path {dir}/b; fastcgi_temp_path {dir}/c;\n\
         uwsgi_temp_path {dir}/d; scgi_temp_path {dir}/e;\n{server}\n}}\n"
    )
}

pub(super) fn write(path: &Path, text: impl AsRef<[u8]>) -> Result<String, String> {
    std::fs::write(path, text).map_err(|e| format!("{}: {e}", path.display()))?;
    Ok(path.display().to_string())
}

/// Starts a balancer for HTTP and one for TCP, and returns the first one's process ID.
fn start_synod(
    synod: &Path,
    is_example: bool,
    addresses: &[String; 3],
    run: &mut impl FnMut(&str, &Path, &[&str], &str) -> Result<u32, String>,
) -> Result<u32, String> {
    let [backend, http, tcp] = addresses.each_ref().map(String::as_str);
    if is_example {
        run("0", synod, &[tcp, backend, "tcp"], "tcp.log")?;
        return run("0", synod, &[http, backend, "http"], "http.log");
    }
    let mut start = |core: &str, line: String, log: &str| {
        let line = format!("{line} --endpoints 127.0.0.1:{}", PORTS[0]);
        run(core, synod, &Vec::from_iter(line.split(' ')), log)
    };
    let register = "service register web --instance a --mode active/active";
    start("1", format!("{register} --address {backend}"), "agent.log")?;
    for log in ["on", "off"] {
        start("1", format!("route set 127.0.0.1/{log} web --access-log {log}"), "route.log")?;
    }
    // Let the routes be stored first.
    std::thread::sleep(Duration::from_secs(2));
    let proxy = "proxy --pages 127.0.0.1:0 --dns 127.0.0.1:0";
    start("0", format!("{proxy} --service web --tcp --listen {tcp}"), "tcp.log")?;
    start("0", format!("{proxy} --listen 127.0.0.1:0 --public-listen {http}"), "http.log")
}

impl<'a> Sides<'a> {
    fn start(
        tools: &'a Balancers,
        synod: &Path,
        is_example: bool,
        dir: &Path,
    ) -> Result<Sides<'a>, String> {
        let mut running = ChildGuard(Vec::new());
        let mut run = |core: &str, program: &Path, args: &[&str], name: &str| {
            let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
            let child = spawn_pinned(core, tools, program, &args, &dir.join(name))?;
            let pid = child.id();
            running.0.push(child);
            Ok::<u32, String>(pid)
        };
        let backend_port = free_port()?;
        write(&dir.join("big"), vec![0; FILE_MIB << 20])?;
        let directory = |name: &str| {
            let directory = dir.join(name);
            std::fs::create_dir_all(&directory).map(|()| directory).map_err(|e| e.to_string())
        };
        let root = dir.display();
        let server = format!(
            "server {{ listen 127.0.0.1:{backend_port}; location / {{ return 200 \"hello from the server\\n\"; }}\n\
             location /big {{ root {root}; }} }}"
        );
        let backend_dir = directory("behind")?;
        let config = write(&backend_dir.join("config"), nginx_config(&backend_dir, &server))?;
        run("1", &tools.nginx, &["-c", &config], "behind.log")?;
        wait_for_port(backend_port)?;

        let http = free_port()?;
        let bytes = free_port()?;
        let config = format!(
            "global\n  nbthread 1\n  maxconn 4096\ndefaults\n  mode http\n  timeout connect 2s\n  \
             timeout client 60s\n  timeout server 60s\n  http-reuse always\nfrontend h\n  \
             bind 127.0.0.1:{http}\n  default_backend b\nbackend b\n  server a 127.0.0.1:{backend_port}\n\
             listen t\n  mode tcp\n  bind 127.0.0.1:{bytes}\n  server a 127.0.0.1:{backend_port}\n"
        );
        let config = write(&dir.join("haproxy.cfg"), config)?;
        let pid = run("0", &tools.haproxy, &["-db", "-f", &config], "haproxy.log")?;
        let mut proxies = BTreeMap::from([("HAProxy 2.6", (http, Some(bytes), pid))]);

        let http = free_port()?;
        let server = format!(
            "upstream b {{ server 127.0.0.1:{backend_port}; keepalive 128; keepalive_requests 100000000; }}\n\
             server {{ listen 127.0.0.1:{http}; location / {{ proxy_pass http://b; proxy_http_version 1.1; \
             proxy_set_header Connection \"\"; }} }}"
        );
        let nginx_dir = directory("nginx")?;
        let config = write(&nginx_dir.join("config"), nginx_config(&nginx_dir, &server))?;
        let pid = run("0", &tools.nginx, &["-c", &config], "nginx.log")?;
        proxies.insert("nginx 1.31", (http, None, pid));

        let http = free_port()?;
        let bytes = free_port()?;
        let addresses = [backend_port, http, bytes].map(|port| format!("127.0.0.1:{port}"));
        let pid = start_synod(synod, is_example, &addresses, &mut run)?;
        proxies.extend([(PLAIN, (http, Some(bytes), pid)), (LOGGED, (http, None, pid))]);
        for (port, bytes, _) in proxies.values() {
            wait_for_port(*port)?;
            bytes.map_or(Ok(()), wait_for_port)?;
        }
        // Wait for the agent to report the backend as healthy.
        std::thread::sleep(Duration::from_secs(3));
        Ok(Sides { tools, proxies, _running: running })
    }

    fn tool(&self, program: &Path, args: &[&str]) -> Result<String, String> {
        let out = Command::new("taskset")
            .args(["-c", "1"])
            .arg(program)
            .args(args)
            .env("LD_LIBRARY_PATH", &self.tools.libraries)
            .output()
            .map_err(|e| e.to_string())?;
        let text = String::from_utf8_lossy(&out.stdout).into_owned();
        let errors = String::from_utf8_lossy(&out.stderr);
        if out.status.success() { Ok(text) } else { Err(format!("{args:?}: {text}{errors}")) }
    }

    /// Measures requests per second, and per CPU second of the proxy.
    fn request_rate(&self, name: &str) -> Result<(f64, f64), String> {
        let (port, _, pid) = self.proxies[name];
        let url = url_of(name, port);
        let before = cpu_of(pid);
        let clients = format!("-c{CLIENTS}");
        let text = self.tool(&self.tools.wrk, &["-t1", &clients, "-d", SECONDS, &url])?;
        if text.contains("Non-2xx") {
            return Err(format!("{name}: {text}"));
        }
        let figure = |before: &str, after: &str| {
            let line = text.lines().find(|line| line.contains(before) && line.contains(after))?;
            line.split_whitespace().find_map(|word| word.parse::<f64>().ok())
        };
        let requests = figure(" requests in ", "").ok_or_else(|| text.clone())?;
        let rate = figure("Requests/sec:", "").ok_or_else(|| text.clone())?;
        Ok((rate, requests / (cpu_of(pid) - before)))
    }

    /// Measures p99 latency at the fixed request rate, in ms.
    fn p99_latency(&self, name: &str, log: &Path) -> Result<f64, String> {
        let (port, ..) = self.proxies[name];
        let _ = std::fs::remove_file(log);
        let clients = CLIENTS.to_string();
        let rate = (RATE / CLIENTS).to_string();
        let url = url_of(name, port);
        let log_file = format!("--log-file={}", log.display());
        let args =
            ["--h1", "-t1", "-c", &clients, "--rps", &rate, "-D", LATENCY_SECONDS, &log_file, &url];
        self.tool(&self.tools.h2load, &args)?;
        let text = std::fs::read_to_string(log).map_err(|e| e.to_string())?;
        let us = |line: &str| line.split_whitespace().nth(2)?.parse::<u64>().ok();
        let mut times: Vec<u64> = text.lines().filter_map(us).collect();
        times.sort_unstable();
        let index = times.len() * 99 / 100;
        times.get(index).map(|us| *us as f64 / 1e3).ok_or_else(|| "h2load noted no request".into())
    }

    /// Measures the throughput of one large response, in MiB/s.
    fn throughput(&self, name: &str) -> Result<f64, String> {
        let (_, Some(port), _) = self.proxies[name] else { return Ok(f64::NAN) };
        let url = format!("http://127.0.0.1:{port}/big");
        let started = Instant::now();
        self.tool(Path::new("curl"), &["-sSf", "-o", "/dev/null", &url])?;
        Ok(FILE_MIB as f64 / started.elapsed().as_secs_f64())
    }
}

fn median(mut all: Vec<f64>) -> f64 {
    all.sort_by(f64::total_cmp);
    (all[(all.len() - 1) / 2] + all[all.len() / 2]) / 2.0
}

/// `cargo xtask compare proxies`.
pub fn proxies(root: &Path) -> Result<(), String> {
    let example = std::env::var_os(EXAMPLE_ENV);
    let is_example = example.is_some();
    let synod = example.map_or_else(|| build(root), |path| Ok(path.into()))?;
    let tools = peers::balancers(root)?;
    let _node =
        (!is_example).then(|| Side::Synod(synod.clone(), "raft").start(root, 1)).transpose()?;
    let dir = fresh_dir(root, "proxies")?;
    let sides = Sides::start(&tools, &synod, is_example, &dir)?;
    let names: Vec<&'static str> = sides.proxies.keys().copied().collect();
    let mut seen: BTreeMap<&str, [Vec<f64>; 4]> = BTreeMap::new();
    for round in 0..ROUNDS {
        let mut order = names.clone();
        if round % 2 == 1 {
            order.reverse();
        }
        for name in order {
            let (rate, per_cpu) = sides.request_rate(name)?;
            let mut figures = vec![rate, per_cpu];
            if round < FULL_ROUNDS {
                figures.extend([
                    sides.p99_latency(name, &dir.join("times"))?,
                    sides.throughput(name)?,
                ]);
            }
            eprintln!("{name}: {figures:.1?}");
            let history = seen.entry(name).or_default();
            history.iter_mut().zip(figures).for_each(|(history, figure)| history.push(figure));
        }
    }
    let medians: BTreeMap<&str, [f64; 4]> =
        seen.into_iter().map(|(name, all)| (name, all.map(median))).collect();
    let mut text = format!(
        "Machine: {}.\n\n\
         - Each proxy runs one thread, pinned to one core. The load generators (wrk 4.1, h2load 1.52, curl) \
         and the backend (nginx) share the other core.\n\
         - There are {CLIENTS} clients on keep-alive connections. The table shows the medians of {ROUNDS} \
         interleaved runs per proxy, each {SECONDS} s long.\n\
         - Synod serves a route on its public listener. Only one row has an access log. There, each line is \
         built and offered to the buffer, but none is sent to a node or stored.\n\
         - The p99 latency is measured at a fixed rate of {RATE} requests per second, in {FULL_ROUNDS} runs of {LATENCY_SECONDS} s.\n\
         - Throughput (MiB/s) is measured as often, in TCP mode, without HTTP parsing, on a single response of \
         {FILE_MIB} MiB.\n\n\
         | proxy | requests/s | requests per CPU second | p99 ms | MiB/s |\n\
         |---|---|---|---|---|\n",
        describe_machine()
    );
    for (name, [rate, per_cpu, late, bytes]) in &medians {
        let bytes = if bytes.is_nan() { "–".to_owned() } else { format!("{bytes:.0}") };
        let _ = writeln!(text, "| {name} | {rate:.0} | {per_cpu:.0} | {late:.2} | {bytes} |");
    }
    let own = medians[PLAIN];
    let peer = medians["HAProxy 2.6"];
    let _ = writeln!(
        text,
        "\nThe ratio of Synod to HAProxy is {:.2} for requests per CPU second, {:.2} for p99 \
         latency, and {:.2} for throughput.",
        own[1] / peer[1],
        own[2] / peer[2],
        own[3] / peer[3]
    );
    if is_example {
        println!("{text}");
        return Ok(());
    }
    publish(root, "proxies", &text)
}
