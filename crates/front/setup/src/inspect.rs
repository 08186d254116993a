//! Gathers the facts about this machine. It changes nothing.

use crate::error::{Error, Result};
use crate::layout::{
    BALANCER_DIR, BINARY, CLUSTER_FILE, FOUNDING, Machine, NODE_DIR, RECORD_FILE, S3_PORT, Service,
    USERS, WORKER_DIR, s3_port_in,
};
use crate::plan::rejoin::Certificates;
use crate::plan::{Binary, Facts, ServiceFacts, Settings};
use crate::system::{self, OWN_BINARY, UnitState, exists, has_program, io_error, optional};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::net::{IpAddr, TcpListener, ToSocketAddrs, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use synod_join::identity::{self, Holder, Identity};

/// The packages that a container worker needs, each with the programs that satisfy the need.
const PROGRAMS: [(&str, &[&str]); 2] = [("runc", &["runc", "crun"]), ("nftables", &["nft"])];
/// The package for Compose's `init: true`, with its programs. Containers run without it.
const INIT_PROGRAMS: (&str, &[&str]) = ("tini", &["tini-static", "catatonit", "docker-init"]);
/// The places of the system's CA certificates, with which the balancer verifies an ACME server.
const CA_BUNDLES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
];
/// The package's worker for jobs without containers, which excludes the container worker.
const PLAIN_WORKER_UNIT: &str = "synod-worker.service";
const PLAIN_WORKER_DIR: &str = "/var/lib/synod-worker";
/// Addresses that are reserved for documentation, so that only a default route leads to them.
pub const BEYOND_DEFAULT_ROUTE: [&str; 2] = ["192.0.2.1:9", "[2001:db8::1]:9"];

/// Returns the host name without its domain.
pub fn host_name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    name.split('.').next().unwrap_or_default().to_owned()
}

/// Returns the address from which this machine would reach the first routable destination. Connecting
/// a UDP socket only looks up the route, and sends nothing.
pub fn source_address(destinations: &[impl AsRef<str>]) -> Result<IpAddr> {
    let resolved = destinations.iter().filter_map(|one| one.as_ref().to_socket_addrs().ok());
    let source = resolved.flatten().find_map(|destination| {
        let socket =
            UdpSocket::bind(if destination.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
        socket.connect(destination).and_then(|()| socket.local_addr()).ok()
    });
    source.map(|address| address.ip()).ok_or(Error::NoAddress)
}

/// Returns the address of the balancer's public listeners, on a machine with this address.
pub fn public_address(own: IpAddr) -> IpAddr {
    let is_v6_only = fs::read("/proc/sys/net/ipv6/bindv6only").is_ok_and(|value| value != b"0\n");
    crate::layout::public_address(
        own,
        source_address(&BEYOND_DEFAULT_ROUTE[1..]).is_ok(),
        is_v6_only,
    )
}

/// Checks that the address is this machine's, and that others could reach it.
pub fn check_address(address: IpAddr) -> Result {
    let is_special = address.is_loopback() || address.is_unspecified() || address.is_multicast();
    if is_special || TcpListener::bind((address, 0)).is_err() {
        return Err(Error::BadAddress(address));
    }
    Ok(())
}

/// Returns the record of an earlier run.
pub fn record() -> Result<Option<Machine>> {
    let parsed = system::read(RECORD_FILE)?.map(|text| serde_json::from_str(&text)).transpose();
    parsed.map_err(|e| Error::System(format!("{RECORD_FILE}: {e}")))
}

/// Returns the port of the object store, once the machine's node has its settings.
pub fn s3_port() -> Result<Option<u16>> {
    Ok(system::read(Service::Node.settings_file())?.as_deref().and_then(s3_port_in))
}

/// Returns the worker's identity, once the machine is enrolled.
pub fn worker_identity() -> Result<Option<Identity>> {
    Identity::stored(Path::new(WORKER_DIR), Holder::Worker).map_err(Error::System)
}

/// Tries the certificates of an enrolled machine.
pub async fn certificates(worker: &Identity) -> Result<Certificates> {
    let balancer =
        Identity::stored(Path::new(BALANCER_DIR), Holder::Balancer).map_err(Error::System)?;
    let mut are_accepted = balancer.is_some();
    for identity in balancer.iter().chain([worker]) {
        are_accepted = are_accepted
            && !identity.has_expired()
            && identity.is_accepted().await.map_err(Error::System)?;
    }
    let no_address =
        |_| Error::AlreadySetUp(format!("has a worker that joined as {}", worker.host));
    Ok(Certificates { address: worker.host.parse().map_err(no_address)?, are_accepted })
}

/// Returns the machine's record, if later runs must keep it.
pub fn claim() -> Result<Option<Machine>> {
    Ok(credentials()?.claim().cloned())
}

/// Returns the CA certificates of the cluster that a claimed machine belongs to.
pub fn cluster_ca() -> Result<String> {
    match worker_identity()? {
        Some(identity) => identity.ca().map_err(Error::System),
        None => synod_tls::ClusterCa::open(Path::new(CLUSTER_FILE))
            .map(|ca| ca.pem())
            .map_err(Error::System),
    }
}

fn credentials() -> Result<Facts> {
    Ok(Facts {
        record: record()?,
        has_cluster_file: exists(CLUSTER_FILE)?,
        is_enrolled: worker_identity()?.is_some(),
        ..Facts::default()
    })
}

/// Returns the packages that are missing. An optional one counts only if it can be installed.
pub fn missing_packages() -> Vec<&'static str> {
    let wanted = PROGRAMS.into_iter().chain(has_program("apt-get").then_some(INIT_PROGRAMS));
    let missing = wanted.filter(|(_, programs)| !programs.iter().copied().any(has_program));
    let has_roots = CA_BUNDLES.iter().any(|file| Path::new(file).exists());
    missing.map(|(package, _)| package).chain((!has_roots).then_some("ca-certificates")).collect()
}

/// Returns the facts about a machine that is to listen on `address`.
pub fn facts(address: IpAddr) -> Result<Facts> {
    let services =
        Service::ALL.into_iter().map(|service| Ok((service, service_facts(service, address)?)));
    let node_settings = system::read(Service::Node.settings_file())?.unwrap_or_default();
    Ok(Facts {
        missing_packages: missing_packages(),
        has_apt: has_program("apt-get"),
        binary: binary()?,
        missing_users: USERS.into_iter().filter(|user| system::user_id(user).is_none()).collect(),
        services: services.collect::<Result<_>>()?,
        has_node_data: has_entries(NODE_DIR, &[])?,
        may_found: node_settings.lines().any(|line| line == FOUNDING),
        other_traces: other_traces()?,
        ..credentials()?
    })
}

fn service_facts(service: Service, address: IpAddr) -> Result<ServiceFacts> {
    let state = UnitState::of(service.unit())?;
    let settings = match system::read(service.settings_file())? {
        None => Settings::Missing,
        Some(text) if service.is_packaged(&text) => Settings::Packaged,
        Some(_) => Settings::Custom,
    };
    // A service that has started holds its ports itself.
    let mut listeners = if state.is_stopped() {
        service.listeners(address, public_address(address), s3_port()?.unwrap_or(S3_PORT))
    } else {
        Vec::new()
    };
    listeners.retain(|listener| {
        TcpListener::bind(listener).is_err_and(|e| e.kind() == ErrorKind::AddrInUse)
    });
    Ok(ServiceFacts {
        has_unit: exists(&service.unit_file())?,
        settings,
        is_running: state.active == "active" && state.is_enabled,
        busy_ports: listeners.iter().map(|listener| listener.port()).collect(),
    })
}

/// Returns whether a directory holds anything but these names. It may be the root of a file system.
pub fn has_entries(dir: &str, except: &[&str]) -> Result<bool> {
    for entry in optional(fs::read_dir(dir), dir)?.into_iter().flatten() {
        let name = entry.map_err(io_error("read", dir))?.file_name();
        if name != "lost+found" && except.iter().all(|excepted| name != *excepted) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn other_traces() -> Result<Vec<String>> {
    let mut traces = Vec::new();
    // An interrupted run may have left its keys there.
    let keys = &[identity::DIR][..];
    for (dir, except) in [(WORKER_DIR, keys), (BALANCER_DIR, keys), (PLAIN_WORKER_DIR, &[])] {
        traces.extend(has_entries(dir, except)?.then(|| dir.to_owned()));
    }
    for unit in Service::ALL.map(Service::unit).into_iter().chain([PLAIN_WORKER_UNIT]) {
        let replacement = format!("/etc/systemd/system/{unit}");
        traces.extend(exists(&replacement)?.then_some(replacement));
        traces.extend((!UnitState::of(unit)?.is_stopped()).then(|| format!("{unit} is running")));
    }
    Ok(traces)
}

/// Returns whether a file is a copy of this program, or `None` if there is no such file.
pub fn is_this_program(path: &str) -> Result<Option<bool>> {
    let Some(other) = optional(File::open(path), path)? else { return Ok(None) };
    let own = File::open(OWN_BINARY).map_err(io_error("read", OWN_BINARY))?;
    is_same_content(own, other).map(Some).map_err(io_error("read", path))
}

fn binary() -> Result<Binary> {
    Ok(match is_this_program(BINARY)? {
        None => Binary::Missing,
        Some(true) => Binary::Same,
        Some(false) => Binary::Other,
    })
}

fn is_same_content(left: File, right: File) -> io::Result<bool> {
    let a = left.metadata()?;
    let b = right.metadata()?;
    if (a.dev(), a.ino()) == (b.dev(), b.ino()) || a.len() != b.len() {
        return Ok(a.len() == b.len());
    }
    let [mut left, mut right] = [left, right].map(|file| BufReader::with_capacity(1 << 20, file));
    loop {
        let a = left.fill_buf()?;
        let b = right.fill_buf()?;
        let count = a.len().min(b.len());
        if count == 0 || a[..count] != b[..count] {
            return Ok(a.is_empty() && b.is_empty());
        }
        left.consume(count);
        right.consume(count);
    }
}
