//! The names and the containers of each network, as the agent passes them to the keepers of a node.

use super::Endpoint;
use super::gateway::Gateway;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use synod_jobs_router::{Attachment, replace_file};

const ZONES_DIR: &str = "zones";
/// The most zones that a process keeps parsed.
const CACHED_MAX: usize = 256;

/// One network's names and containers. Keepers of the previous version must be able to read it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Zone {
    pub names: BTreeMap<String, ServiceName>,
    pub members: BTreeMap<Ipv4Addr, Member>,
}

/// A name's virtual address, and the instances behind it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct ServiceName {
    pub address: Ipv4Addr,
    pub endpoints: Vec<Endpoint>,
    /// `None` if the name resolves to its virtual address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answer: Option<Answer>,
}

/// The containers to whose own addresses a name resolves.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Answer {
    pub containers: Vec<Candidate>,
    /// The number of instances that the name should have.
    pub wanted: usize,
}

/// A container that has a name, is about to have it, or has had it last.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Candidate {
    pub address: Ipv4Addr,
    pub job: String,
    /// Whether it takes the name's calls, and the kernel reaches it. Otherwise its address may need a forward.
    pub is_routed: bool,
}

/// A container on a network.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Member {
    pub job: String,
    /// Its name in the service registry.
    pub instance: String,
    /// `None` if its node is down, because its replacement has the same name.
    pub hostname: Option<String>,
    /// Whether its volumes wait for their data.
    #[serde(default)]
    pub is_unloaded: bool,
}

impl Member {
    pub fn is_on_silent_node(&self) -> bool {
        self.hostname.is_none()
    }
}

/// A parsed zone. Each look-up and each recorded connection checks that it is current.
struct Cached {
    zone: Arc<Zone>,
    router_dir: PathBuf,
    path: PathBuf,
    inode: u64,
    /// Keeps a later version from getting the same inode.
    _file: File,
}

/// The parsed zones, by network.
static CACHE: Mutex<BTreeMap<String, Cached>> = Mutex::new(BTreeMap::new());

impl Zone {
    fn path(router_dir: &Path, network: &str) -> PathBuf {
        let hash = digest(&SHA256, network.as_bytes());
        let name = String::from_iter(hash.as_ref()[..16].iter().map(|byte| format!("{byte:02x}")));
        router_dir.join(ZONES_DIR).join(name)
    }

    pub fn save(&self, router_dir: &Path, network: &str) -> io::Result<()> {
        fs::create_dir_all(router_dir.join(ZONES_DIR))?;
        replace_file(&Zone::path(router_dir, network), &serde_json::to_vec(self)?)
    }

    /// Removes the zones of all other networks.
    pub fn keep_only<'a>(router_dir: &Path, networks: impl Iterator<Item = &'a String>) {
        let kept = Vec::from_iter(networks.map(|network| Zone::path(router_dir, network)));
        let files = fs::read_dir(router_dir.join(ZONES_DIR)).into_iter().flatten().flatten();
        for file in files.map(|entry| entry.path()).filter(|file| !kept.contains(file)) {
            let _ = fs::remove_file(file);
        }
    }

    /// Returns the zone that was last saved for a network.
    pub fn saved(router_dir: &Path, network: &str) -> io::Result<Arc<Zone>> {
        let mut cache = CACHE.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(cached) = cache.get(network)
            && cached.router_dir.as_os_str() == router_dir
            && fs::metadata(&cached.path)?.ino() == cached.inode
        {
            return Ok(cached.zone.clone());
        }

        let path = Zone::path(router_dir, network);
        let file = File::open(&path)?;
        let zone = Arc::new(serde_json::from_str::<Zone>(&io::read_to_string(&file)?)?);
        if cache.len() >= CACHED_MAX {
            cache.clear();
        }

        let router_dir = router_dir.to_owned();
        let inode = file.metadata()?.ino();
        let cached = Cached { zone: zone.clone(), router_dir, path, inode, _file: file };
        cache.insert(network.to_owned(), cached);
        Ok(zone)
    }
}

/// A container's address and networks. Later releases must be able to read it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Membership {
    pub attachment: Attachment,
    /// The IDs of its networks. A name on an earlier one shadows the same name on a later one.
    pub networks: Vec<String>,
    /// Its names for the cluster's own APIs.
    pub apis: Vec<String>,
    /// Whether its service's names resolve to the other replicas too, after its own address.
    #[serde(default)]
    pub finds_replicas: bool,
}

impl Membership {
    pub(super) fn zones(&self) -> io::Result<Zones> {
        let load = |network: &String| Zone::saved(&self.attachment.dir, network);
        self.networks.iter().map(load).collect::<io::Result<_>>().map(Zones)
    }

    /// Splits `NAME.NETWORK` into the name and the position of the network. Docker calls the network
    /// `default` of the project `shop` `shop_default`.
    pub(super) fn split_network<'a>(&self, name: &'a str) -> Option<(&'a str, usize)> {
        self.networks.iter().enumerate().find_map(|(position, id)| {
            let network = id.trim_start_matches('/').replacen('/', "_", 1).to_ascii_lowercase();
            Some((name.strip_suffix(&network)?.strip_suffix('.')?, position))
        })
    }

    /// Returns each name of the cluster's APIs, with its position at the gateway and its address.
    pub(super) fn api_addresses(&self) -> impl Iterator<Item = (&str, usize, Ipv4Addr)> {
        self.apis.iter().filter_map(|name| {
            let position = Gateway::position(name)?;
            Some((&**name, position, self.attachment.range.virtual_address(position as u32)?))
        })
    }
}

/// The zones of one container.
#[derive(Default)]
pub(super) struct Zones(pub Vec<Arc<Zone>>);

impl Zones {
    pub fn names(&self) -> impl Iterator<Item = (&String, &ServiceName)> {
        self.0.iter().flat_map(|zone| &zone.names)
    }

    /// Returns the name that has a virtual address.
    pub fn name(&self, address: Ipv4Addr) -> Option<&ServiceName> {
        self.names().map(|(_, name)| name).find(|name| name.address == address)
    }

    /// Returns the instances behind a virtual address.
    pub fn endpoints(&self, address: Ipv4Addr) -> Option<&[Endpoint]> {
        self.name(address).map(|name| &*name.endpoints)
    }

    pub fn member(&self, address: Ipv4Addr) -> Option<&Member> {
        self.0.iter().find_map(|zone| zone.members.get(&address))
    }

    /// Returns the job behind a virtual address or a container's.
    pub fn job(&self, address: Ipv4Addr) -> Option<&str> {
        let named = || Some(&*self.endpoints(address)?.first()?.service);
        self.member(address).map(|member| &*member.job).or_else(named)
    }
}
