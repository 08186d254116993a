//! Keeps a node's router as the cluster's records and the node's leases say.
//!
//! **Invariant**: the rules change only when all records have been read. Until then, and while the
//! cluster is unreachable, the containers keep the last ones.

use super::forwards::Forwards;
use super::names::NameOwners;
use super::peers::Peers;
use super::records::{LINK_LOCAL, NAMES, NETWORK, NODES, record};
use super::topology::{Topology, add_zones};
use crate::directory::{Directory, Listing, Updates};
use crate::mirrored::Mirrored;
use crate::registration::host_of;
use crate::{NodeSettings, adopt, isolated, load_gate};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use synod_client::Client;
use synod_jobs::model::state::records::{decode, encode};
use synod_jobs::{NodeRecord, now_ms};
use synod_jobs_containers::Zone;
use synod_jobs_network::{
    CONTAINERS_MAX, Lease, Leases, LocalContainer, NameRecord, NetworkRecord, NodeNetwork, Policy,
    Subnet,
};
use synod_jobs_router::{Attachment, Peer, Router, replace_file};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

pub(super) const ROUTER_DIR: &str = "network";
const LEASES_FILE: &str = "leases.json";
/// Changes are batched for as long as the last ones took to apply, within these limits.
const BATCH_MIN: Duration = Duration::from_millis(5);
const BATCH_MAX: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long the first containers of a new router wait for the node to join, so that their connections
/// do not begin on the relay.
const JOIN_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a container waits for names that have no address yet.
const NAMES_TIMEOUT: Duration = Duration::from_secs(3);

type Reply = oneshot::Sender<Result<Attachment, String>>;

pub(super) enum Request {
    Lease(Lease, Reply),
    /// A task of this agent uses the run's lease.
    Guard(String),
    Unguard(String),
    Remove(oneshot::Sender<()>),
}

/// The records that are followed once the cluster has a network.
struct Sources {
    names: Mirrored<NameRecord>,
    nodes: Mirrored<NodeRecord>,
    link_local: Mirrored<bool>,
}

pub(super) struct Controller {
    client: Client,
    settings: NodeSettings,
    dir: PathBuf,
    /// The runtime on which the records are followed.
    main: Handle,
    network: Mirrored<(NetworkRecord, i64)>,
    sources: Option<Sources>,
    directory: Directory,
    /// The services, which are followed from the first container on.
    services: Option<Updates>,
    router: Option<Router>,
    /// The socket at which the keepers announce new bindings.
    bell: Option<UnixListener>,
    created_at: Option<Instant>,
    peers: Peers,
    leases: Leases,
    forwards: Forwards,
    guarded: BTreeSet<String>,
    waiting: Vec<(u16, Instant, Reply)>,
    /// The zones that are on disk.
    zones: BTreeMap<String, Zone>,
    report: watch::Sender<NodeNetwork>,
}

/// Waits for a change, or forever if nothing is followed.
async fn changed<T>(receiver: Option<&mut watch::Receiver<T>>) {
    if async { receiver?.changed().await.ok() }.await.is_none() {
        std::future::pending().await
    }
}

fn is_unloaded(settings: &NodeSettings, lease: &Lease) -> bool {
    load_gate::closed_marker(&settings.dir.join(&lease.run)).is_some()
}

/// Returns the connection of the next keeper that asks for new rules.
async fn rung(bell: Option<&UnixListener>) -> UnixStream {
    match async { bell?.accept().await.ok() }.await {
        Some((keeper, _)) => keeper,
        None => std::future::pending().await,
    }
}

impl Controller {
    pub fn new(
        client: Client,
        settings: NodeSettings,
        directory: Directory,
        main: Handle,
    ) -> io::Result<Controller> {
        let dir = settings.dir.join(ROUTER_DIR);
        let leases = match std::fs::read(dir.join(LEASES_FILE)) {
            Err(e) if e.kind() != ErrorKind::NotFound => return Err(e),
            // Only a power cut leaves a partial file, and no container outlives that.
            read => read.ok().and_then(|bytes| decode(&bytes)).unwrap_or_default(),
        };
        let network = main.block_on(async { NETWORK.follow(&client) });
        let (sources, services, created_at, guarded, waiting, zones, report) = Default::default();
        let mut controller = Controller {
            router: Router::adopt(&dir)?,
            peers: Peers::resume(&dir),
            client,
            settings,
            dir,
            main,
            network,
            sources,
            directory,
            services,
            created_at,
            leases,
            bell: None,
            forwards: Forwards::default(),
            guarded,
            waiting,
            zones,
            report,
        };
        controller.release_unused();
        controller.publish(Ok(()));
        Ok(controller)
    }

    pub fn subscribe(&self) -> watch::Receiver<NodeNetwork> {
        self.report.subscribe()
    }

    pub async fn run(mut self, mut requests: mpsc::UnboundedReceiver<Request>) {
        let mut probed_at = Instant::now();
        let mut synced = Ok(());
        let mut maintained = Ok(());
        let mut batch = BATCH_MIN;
        loop {
            let interval = self.router.as_ref().map(|router| self.peers.interval(router.subnet()));
            let is_pending = synced.is_err() || !self.waiting.is_empty();
            let interval = interval.into_iter().chain(is_pending.then_some(RETRY_DELAY)).min();
            let mut request = None;
            let mut is_due = false;
            let mut keepers = Vec::new();
            let (names, nodes, link_local) = match &mut self.sources {
                Some(all) => {
                    (Some(&mut all.names), Some(&mut all.nodes), Some(&mut all.link_local))
                }
                None => (None, None, None),
            };
            tokio::select! {
                biased;
                () = sleep_until(probed_at + interval.unwrap_or_default()), if interval.is_some() => {
                    is_due = true;
                }
                next = requests.recv() => match next {
                    Some(next) => request = Some(next),
                    None => return,
                },
                () = changed(Some(&mut self.network)) => {}
                () = changed(names) => {}
                () = changed(nodes) => {}
                () = changed(link_local) => {}
                () = changed(self.services.as_mut()) => {}
                keeper = rung(self.bell.as_ref()) => keepers.push(keeper),
            }
            let mut is_stale = !is_due || is_pending;
            if is_due && let Some(router) = &mut self.router {
                is_stale |= self.peers.probe(router, &self.dir) || router.is_broken();
                let result = router.maintain().map_err(|e| e.to_string());
                is_stale |= router.blocked_uplink() != self.report.borrow().blocked_uplink;
                is_stale |= std::mem::replace(&mut maintained, result) != maintained;
            } else {
                sleep(batch).await;
            }
            probed_at = if is_due { Instant::now() } else { probed_at };
            while let Some(next) = request.take().or_else(|| requests.try_recv().ok()) {
                is_stale = true;
                if let Some(reply) = self.handle(next) {
                    self.router.take().into_iter().for_each(Router::destroy);
                    return reply.send(()).unwrap_or_default();
                }
            }
            if self.release_unused() || is_stale {
                let started = Instant::now();
                self.accept_keepers(&mut keepers);
                synced = self.sync().map_err(|e| e.to_string());
                drop(keepers);

                self.publish(synced.clone().and(maintained.clone()));
                batch = started.elapsed().clamp(BATCH_MIN, BATCH_MAX);
            }
        }
    }

    /// Adds the connections of further keepers that wait for the next rules.
    fn accept_keepers(&self, keepers: &mut Vec<UnixStream>) {
        let Some(bell) = &self.bell else { return };
        let mut context = Context::from_waker(Waker::noop());

        while let Poll::Ready(Ok((keeper, _))) = bell.poll_accept(&mut context) {
            keepers.push(keeper);
        }
    }

    /// Returns the reply to a request to remove the router.
    fn handle(&mut self, request: Request) -> Option<oneshot::Sender<()>> {
        match request {
            Request::Guard(run) => drop(self.guarded.insert(run)),
            Request::Unguard(run) => drop(self.guarded.remove(&run)),
            Request::Remove(reply) => return Some(reply),
            Request::Lease(lease, reply) => {
                self.release_unused();
                let full =
                    || format!("a node can run at most {CONTAINERS_MAX} isolated containers");
                let reserved = self.leases.held().find(|(_, held)| held.run == lease.run);
                let reserved = reserved.map(|(index, _)| index);
                let index =
                    reserved.or_else(|| self.leases.acquire(lease, now_ms())).ok_or_else(full);

                match index.and_then(|index| self.save_leases().map(|()| index)) {
                    Ok(index) => self.waiting.push((index, Instant::now(), reply)),
                    Err(error) => drop(reply.send(Err(error))),
                }
            }
        }
        None
    }

    fn save_leases(&self) -> Result<(), String> {
        let saved = std::fs::create_dir_all(&self.dir)
            .and_then(|()| replace_file(&self.dir.join(LEASES_FILE), &encode(&self.leases)));
        saved.map_err(|e| e.to_string())
    }

    /// Frees the addresses of the runs that have ended. Returns whether there were any.
    fn release_unused(&mut self) -> bool {
        let has_ended = |(_, lease): &(u16, &Lease)| {
            !self.guarded.contains(&lease.run)
                && !adopt::may_have_shim(&self.settings.dir.join(&lease.run))
        };
        let ended = Vec::from_iter(self.leases.held().filter(has_ended).map(|(index, _)| index));
        ended.iter().for_each(|index| self.leases.release(*index, now_ms()));
        self.waiting.retain(|(index, ..)| !ended.contains(index));
        // The next agent finds out by itself.
        let _ = (!ended.is_empty()).then(|| self.save_leases());
        !ended.is_empty()
    }

    /// Makes sure that the router has the subnet that the record gives to this node.
    fn prepare_router(&mut self, record: &NetworkRecord) -> io::Result<()> {
        let Some(subnet) = record.subnet(&self.settings.name) else { return Ok(()) };
        let is_outdated = |router: &mut Router| {
            (router.range(), router.subnet()) != (record.range, subnet) || router.is_broken()
        };
        if let Some(router) = self.router.take_if(is_outdated) {
            tracing::warn!(address = %subnet.net(), "replacing this node's router; its containers restart");
            self.bell = None;
            router.destroy();
        }
        if self.router.is_none() {
            let own = Some(isolated::relay_ip(&self.settings.address)).filter(IpAddr::is_loopback);
            let listen = own.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
            let router = Router::create(&self.dir, record.range, subnet, listen)?;
            tracing::info!(address = %subnet.net(), "created the router of this node's containers");
            (self.peers, self.created_at) = (Peers::default(), Some(Instant::now()));
            // A failure is reported when this is repeated.
            let _ = self.router.insert(router).maintain();
        }

        // The last agent may still have the socket. Until then, only other changes update the rules.
        if let Some(router) = self.router.as_ref().filter(|_| self.bell.is_none()) {
            self.bell = router.open_bell().and_then(UnixListener::from_std).ok();
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let stored = self.network.borrow_and_update().as_ref().and_then(record).cloned();
        let Some(record) = stored else { return Ok(()) };
        let following = self.main.enter();
        let client = &self.client;
        self.sources.get_or_insert_with(|| Sources {
            names: NAMES.follow(client),
            nodes: NODES.follow(client),
            link_local: LINK_LOCAL.follow(client),
        });
        if self.services.is_none() && self.leases.held().next().is_some() {
            self.services = Some(self.directory.subscribe(client));
        }
        drop(following);
        self.prepare_router(&record)?;
        let Some(mut plan) = self.plan(&record) else { return Ok(()) };
        let Some(router) = &mut self.router else { return Ok(()) };

        let earlier = |network: &str| Zone::saved(&self.dir, network).ok();
        plan.owners.answer(&mut plan.zones, &plan.policy, earlier);
        self.forwards.reload(&self.settings.dir, &self.leases, router.subnet());
        self.forwards.apply(&mut plan.policy, &plan.zones, &plan.direct, &plan.owners);

        // On a full disk, the rules must still follow the cluster.
        let has_peers = router.set_peers(&plan.peers);
        router.set_policy(&plan.policy)?;
        router.set_gateways(plan.direct)?;

        if !plan.zones.keys().eq(self.zones.keys()) {
            Zone::keep_only(&self.dir, plan.zones.keys());
            self.zones.retain(|network, _| plan.zones.contains_key(network));
        }
        for (network, zone) in plan.zones {
            if self.zones.get(&network) != Some(&zone) {
                zone.save(&self.dir, &network)?;
                self.zones.insert(network, zone);
            }
        }

        let is_joining = !record.joined.contains(&self.settings.name)
            && self.created_at.is_some_and(|at| at.elapsed() < JOIN_TIMEOUT);
        let subnet = router.subnet();
        let is_ready = |(index, since, _): &mut (u16, Instant, Reply)| {
            plan.stored.contains(&subnet.container(*index))
                && (plan.has_all_names || since.elapsed() >= NAMES_TIMEOUT)
                && !is_joining
        };
        for (index, _, reply) in self.waiting.extract_if(.., is_ready) {
            let _ = reply.send(Ok(router.attachment(subnet.container(index))));
        }
        has_peers
    }

    /// Returns what is to be applied, once all records have been read.
    fn plan(&mut self, record: &NetworkRecord) -> Option<Plan> {
        let router = self.router.as_ref()?;
        let sources = self.sources.as_mut()?;
        // The node's runtime waits while these borrows last, so nothing here blocks.
        let names = sources.names.borrow_and_update();
        let nodes = sources.nodes.borrow_and_update();
        let link_local = sources.link_local.borrow_and_update();
        let names = names.as_ref()?;
        let nodes = nodes.as_ref()?;
        let link_local = link_local.as_ref()?;
        let node = &*self.settings.name;
        if record.subnet(node) != Some(router.subnet()) {
            return None;
        }
        let topology = Topology { node, record, nodes };
        let peers = self.peers.update(router.public_key(), &topology);
        let Listing { applications, owners, fenced_jobs, .. } = match &mut self.services {
            Some(services) => services.borrow_and_update().clone()?,
            None => Listing::default(),
        };
        let is_unloaded = |lease: &Lease| is_unloaded(&self.settings, lease);
        let own = self.leases.addresses(router.subnet(), is_unloaded);
        let mut policy = Policy::empty(record.range, router.subnet(), router.uplink());
        for (index, lease) in self.leases.held() {
            let container = LocalContainer {
                is_internal: lease.is_internal,
                has_link_local: link_local.get(&lease.application) == Some(&Some(true)),
                is_closed: lease.is_gated && is_unloaded(lease),
            };
            policy.containers.insert(router.subnet().container(index), container);
        }
        policy.silent = self.peers.silent();
        let direct = topology.direct(|subnet| self.peers.is_usable(subnet));
        let zones = topology.zones(&own, names, &applications, &fenced_jobs);
        add_zones(&mut policy, &zones, &direct);
        let named = |network| applications.get(network).map_or(0, BTreeMap::len);
        let has_all_names = zones.iter().all(|(network, zone)| zone.names.len() == named(network));
        let report = nodes.get(node).and_then(|stored| stored.as_ref()?.network.as_ref());
        let listed = report.iter().flat_map(|report| &report.containers);
        let stored = listed.filter(|one| own.contains(one)).map(|one| one.address).collect();
        Some(Plan { peers, policy, direct, zones, owners, stored, has_all_names })
    }

    /// Updates what the node's record is to say.
    fn publish(&mut self, result: Result<(), String>) {
        let router = self.router.as_ref();
        let stored = self.network.borrow().as_ref().and_then(record).cloned();
        let range = router.map(Router::range).or(stored.as_ref().map(|record| record.range));
        let is_unloaded = |lease: &Lease| is_unloaded(&self.settings, lease);
        let mut report = NodeNetwork {
            routes: synod_jobs_router::routes(range),
            subnet: router.map(Router::subnet).or_else(|| Router::last_subnet(&self.dir)),
            tunnel: router.map(|router| router.tunnel(&host_of(&self.settings.address))),
            containers: router
                .map(|router| self.leases.addresses(router.subnet(), is_unloaded))
                .unwrap_or_default(),
            blocked_uplink: router.and_then(Router::blocked_uplink),
            error: result.err().unwrap_or_default(),
            ..NodeNetwork::default()
        };
        let nodes = self.sources.as_ref().map(|sources| sources.nodes.borrow());
        if let Some((record, nodes)) =
            stored.as_ref().zip(nodes.as_deref().and_then(Option::as_ref))
        {
            let node = &*self.settings.name;
            let liveness = &self.peers.liveness;
            let topology = Topology { node, record, nodes };
            for (name, subnet, _) in topology.others() {
                if liveness.is_reached(subnet) && !topology.has_joined(node) {
                    report.reached.insert(name.to_owned());
                } else if liveness.is_silent(subnet) && topology.is_live(name) {
                    report.unreachable.insert(name.to_owned());
                }
                if self.peers.loses_large_packets(subnet) {
                    report.loses_large_packets.insert(name.to_owned());
                }
            }
        }
        drop(nodes);
        self.report.send_if_modified(|last| {
            if !report.error.is_empty() && report.error != last.error {
                tracing::warn!(error = report.error, "cannot set up the containers' network");
            }
            for node in report.unreachable.difference(&last.unreachable) {
                tracing::warn!(node, "cannot reach a node by WireGuard");
            }
            std::mem::replace(last, report) != *last
        });
    }
}

struct Plan {
    peers: Vec<Peer>,
    policy: Policy,
    /// The subnets to which the kernel carries calls.
    direct: BTreeSet<Subnet>,
    zones: BTreeMap<String, Zone>,
    owners: Arc<NameOwners>,
    /// The addresses of this node's containers that the other nodes can know.
    stored: BTreeSet<Ipv4Addr>,
    has_all_names: bool,
}
