//! Takes the steps of a plan on this machine.

use crate::error::{Error, Result};
use crate::inspect;
use crate::layout::{
    BACKUP_KEY_FILE, BACKUP_SETTINGS_FILE, BALANCER_DIR, BALANCER_PAGES, BINARY, CLUSTER_FILE,
    FOUNDED, FOUNDING, Machine, NODE_USER, RECORD_FILE, S3_PORT, Service, WORKER_DIR,
    balancer_settings, worker_settings,
};
use crate::plan::Step;
use crate::restore::founder::{self, Record};
use crate::system::{self, OWN_BINARY, UnitState, io_error, run};
use serde_json::json;
use std::fs::File;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::time::{Duration, Instant};
use synod_cli_base::note;
use synod_client::{Access, Client};
use synod_jobs_placement::{CONTAINER_ERROR_ATTRIBUTE, ISOLATION_ATTRIBUTE};
use synod_jobs_records::{NodeOffer, Registry};
use synod_join::identity::{ADD_AGAIN, Identity};
use synod_join::machine::{self, Applicant, Token};
use synod_join::messages::{Members, NewToken, Returning, TokenRequest};
use synod_kv_coordination::JOBS;
use synod_tls::ClusterCa;

/// How long a service may take to start, and the cluster to reach an expected state.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout of one attempt during such a wait, and the delay before the next.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(35);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The lifetime of the token with which the first machine enrols itself.
const OWN_TOKEN_TTL_S: u64 = 300;
/// Makes apt wait for its lock, which a new machine's automatic updates often hold.
const APT_LOCK_TIMEOUT: &str = "-oDPkg::Lock::Timeout=300";
/// The files that apt's errors name, in any language, if another program holds them.
const APT_LOCKS: [&str; 2] = ["/var/lib/apt/lists/lock", "/var/cache/apt/archives/lock"];
const APT_WAIT: Duration = Duration::from_secs(300);
const APT_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The mode of files that hold no secret.
const PUBLIC: u32 = 0o644;

/// The outcome of an attempt that has not failed for good: its result, or why to try again.
pub type Attempt<T> = std::result::Result<T, String>;

/// Repeats an attempt until it has a result, fails, or the time is up.
pub async fn wait_for<T>(attempt: impl AsyncFnMut() -> Result<Attempt<T>>) -> Result<T> {
    wait_within(WAIT_TIMEOUT, attempt).await
}

/// Like [`wait_for`], with another timeout.
pub async fn wait_within<T>(
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> Result<Attempt<T>>,
) -> Result<T> {
    let started = Instant::now();
    loop {
        let reason = match tokio::time::timeout(ATTEMPT_TIMEOUT.min(timeout), attempt()).await {
            Ok(Ok(Ok(done))) => return Ok(done),
            Ok(Ok(Err(reason))) => reason,
            Ok(Err(e)) => return Err(e),
            Err(_) => "the cluster does not answer".to_owned(),
        };
        if started.elapsed() > timeout {
            return Err(Error::Cluster(format!("{reason} (after {} s)", timeout.as_secs())));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub fn root_access() -> Result<Access> {
    let access = Access::default().with_cluster_file(Path::new(CLUSTER_FILE), "root");
    access.map_err(|e| Error::System(e.to_string()))
}

fn worker_identity() -> Result<Identity> {
    let missing = || Error::System(format!("the worker's certificate is gone from {WORKER_DIR}"));
    inspect::worker_identity()?.ok_or_else(missing)
}

/// The setup of this machine.
pub struct Setup {
    pub machine: Machine,
    /// The token of `synod join`.
    pub token: Option<Token>,
    /// Set if a machine that has joined is brought up to date.
    pub returning: Option<Returning>,
    /// The members, once [`Step::Promote`] has asked for them.
    pub members: Option<Members>,
}

impl Setup {
    pub fn applicant(&self) -> Applicant<'_> {
        Applicant {
            name: &self.machine.name,
            address: self.machine.address,
            is_founder: self.machine.is_founder,
            returning: self.returning,
            worker_dir: Path::new(WORKER_DIR),
            balancer_dir: Path::new(BALANCER_DIR),
        }
    }

    pub async fn apply(&mut self, step: &Step) -> Result {
        let write = |path: &str, text: &str| system::write(path, text.as_bytes(), PUBLIC, None);
        match step {
            Step::WriteRecord => write(RECORD_FILE, &format!("{}\n", json!(self.machine))),
            Step::InstallPackages(packages) => install_packages(packages),
            Step::InstallBinary => copy_program(OWN_BINARY, BINARY),
            Step::AddUser(user) => add_user(user),
            Step::WriteUnit(service) => write_unit(*service),
            Step::CreateClusterFile => {
                write_secret(CLUSTER_FILE, &ClusterCa::generate().map_err(Error::System)?)
            }
            Step::WriteSettings(service) => {
                let text = match service {
                    Service::Node => self.machine.node_settings(&[], founder::s3_port()?),
                    Service::Worker => worker_settings(),
                    Service::Balancer => {
                        balancer_settings(inspect::public_address(self.machine.address))
                    }
                };
                // Users add tokens and keys to the variables, which only systemd reads.
                let mode = if *service == Service::Node { PUBLIC } else { 0o600 };
                system::write(service.settings_file(), text.as_bytes(), mode, None)
            }
            Step::RestoreNode => Record::open()?.restore_node(&self.machine),
            Step::ForgetOldMachines => Record::open()?.forget_machines(&self.machine).await,
            Step::Start(service) => start(*service).await,
            Step::FinishFounding => edit_node_settings(|text| text.replace(FOUNDING, FOUNDED)),
            Step::Enroll => self.enroll(None).await,
            Step::Stop(service) => run("systemctl", &["stop", service.unit()]).map(drop),
            Step::StopTasks => {
                let local = [("SYNOD_CONTEXT", "local")].into_iter();
                system::run_with(BINARY, &["job", "stop-remaining", WORKER_DIR], local).map(drop)
            }
            Step::MoveNode(old) => {
                edit_node_settings(|text| self.machine.with_address(text, *old))?;
                run("systemctl", &["start", "--no-block", Service::Node.unit()]).map(drop)
            }
            Step::Readmit { is_member } => self.enroll(Some(*is_member)).await,
            Step::Promote => self.promote().await,
            Step::Verify => verify().await,
        }
    }

    /// Creates a token for `uses` machines. This machine must be a member.
    pub async fn create_token(
        &self,
        uses: u32,
        ttl_s: u64,
        hosts: Vec<String>,
    ) -> Result<NewToken> {
        let known = inspect::worker_identity()?.map(|identity| identity.endpoints);
        let endpoints =
            Vec::from_iter(known.into_iter().flatten().chain([self.machine.endpoint()]));
        let access = root_access()?;
        let request = TokenRequest { ttl_s, uses, hosts, storage: false, machines: true };
        wait_for(async || Ok(machine::create_token(&access, &endpoints, &request).await)).await
    }

    /// Waits until the cluster's objects would survive the loss of any machine.
    pub async fn await_copies(&self) -> Result {
        let client = Client::connect_as(&[self.machine.endpoint()], &root_access()?).await;
        let client = client.map_err(|e| Error::Cluster(e.to_string()))?;
        crate::replicas::await_copies(&client, None).await.map_err(Error::Cluster)
    }

    /// `is_member` is the answer on which the plan relies, if it does.
    async fn enroll(&self, is_member: Option<bool>) -> Result {
        let token = match &self.token {
            Some(token) => token.clone(),
            // The first machine enrols as the others do, so that all get the same users and renewal.
            None => {
                let hosts = vec![self.machine.address.to_string()];
                let new = self.create_token(1, OWN_TOKEN_TTL_S, hosts).await?;
                Token::parse(&new.token)
                    .ok_or_else(|| Error::Cluster("the node sent an invalid token".into()))?
            }
        };
        let has_node = self.returning.is_some_and(|returning| returning.has_node);
        let token = if has_node { token.via(self.machine.endpoint()) } else { token };
        let applicant = self.applicant();
        let admitted = applicant.enroll(&token).await.map_err(Error::Cluster)?;
        if is_member.is_some_and(|expected| expected != admitted.is_member) {
            return Err(Error::Cluster("the members have changed since the plan was made".into()));
        }
        if let Some(seed) = admitted.node() {
            if !system::exists(CLUSTER_FILE)? {
                write_secret(CLUSTER_FILE, &seed.cluster_file)?;
            }
            if let Some([settings, key]) = &seed.backup_files {
                for (file, text) in [(BACKUP_KEY_FILE, key), (BACKUP_SETTINGS_FILE, settings)] {
                    if !system::exists(file)? {
                        write_secret(file, text)?;
                    }
                }
            }
            let file = Service::Node.settings_file();
            let s3_port = seed.s3_port.unwrap_or(S3_PORT);
            if system::read(file)?.is_none_or(|text| Service::Node.is_packaged(&text)) {
                system::write(
                    file,
                    self.machine.node_settings(&seed.peers, s3_port).as_bytes(),
                    PUBLIC,
                    None,
                )?;
            }
        }
        // systemd gives the balancer's directory to its user when it starts the balancer.
        applicant.store(&admitted).map_err(Error::System)
    }

    async fn promote(&mut self) -> Result {
        let access = root_access()?;
        let endpoints = worker_identity()?.endpoints;
        let name = &self.machine.name;
        let is_listed =
            |members: &Members| members.voters.contains(name) || members.learners.contains(name);
        let attempt = async || {
            Ok(match machine::promote(&access, &endpoints).await {
                Ok(members) if !is_listed(&members) => {
                    Err(format!("{name} is not among the members"))
                }
                result => result,
            })
        };
        self.members = Some(wait_for(attempt).await?);
        Ok(())
    }
}

/// Changes the node's settings. They keep their owner and mode, because someone may have added secrets.
pub fn edit_node_settings(edit: impl FnOnce(&str) -> String) -> Result {
    let file = Service::Node.settings_file();
    let text = std::fs::read_to_string(file).map_err(io_error("read", file))?;
    let edited = edit(&text);
    let old = std::fs::metadata(file).map_err(io_error("read", file))?;
    if edited == text {
        return Ok(());
    }
    system::write(file, edited.as_bytes(), old.mode() & 0o777, Some(old.uid()))?;
    chown(file, None, Some(old.gid())).map_err(io_error("write", file))
}

pub fn copy_program(from: &str, to: &str) -> Result {
    system::write(to, File::open(from).map_err(io_error("read", from))?, 0o755, None)
}

pub fn write_unit(service: Service) -> Result {
    service
        .unit_files()
        .try_for_each(|(path, text)| system::write(&path, text.as_bytes(), PUBLIC, None))
}

/// Runs `apt-get`. It waits only for dpkg's lock by itself, and fails at once for its own.
fn apt(args: &[&str]) -> Result<String> {
    let is_locked = |e: &Error| APT_LOCKS.iter().any(|lock| e.to_string().contains(lock));
    let started = Instant::now();
    let mut is_announced = false;
    loop {
        match run("apt-get", args) {
            Err(e) if is_locked(&e) && started.elapsed() < APT_WAIT => {}
            result => return result,
        }
        if !std::mem::replace(&mut is_announced, true) {
            note("waiting for another program that uses apt");
        }
        std::thread::sleep(APT_RETRY_DELAY);
    }
}

pub fn install_packages(packages: &[&str]) -> Result {
    // A new machine has no package lists. If only some sources fail, the installation may still work.
    let updated = apt(&[APT_LOCK_TIMEOUT, "update"]);
    let args = [
        &[APT_LOCK_TIMEOUT, "install", "--yes", "--no-install-recommends", "--no-remove"],
        packages,
    ]
    .concat();
    if apt(&args).is_ok() {
        return Ok(());
    }
    // apt refuses to work after dpkg was killed, as it may have been with an earlier run.
    let _ = run("dpkg", &["--configure", "--pending"]);
    apt(&args).map(drop).map_err(|e| match updated {
        Ok(_) => e,
        Err(earlier) => Error::System(format!("{earlier}\n{e}")),
    })
}

/// Adds a user as the package's `postinst` does. The group comes first, because `useradd
/// --user-group` fails if an interrupted run has left it.
fn add_user(user: &str) -> Result {
    run("groupadd", &["--system", "--force", user])?;
    let home = format!("--home-dir=/var/lib/{user}");
    let args =
        ["--system", "--gid", user, "--no-create-home", &home, "--shell=/usr/sbin/nologin", user];
    run("useradd", &args).map(drop)
}

/// Writes a file that only the node can read.
pub fn write_secret(path: &str, text: &str) -> Result {
    let owner = system::user_id(NODE_USER)
        .ok_or_else(|| Error::System(format!("there is no user {NODE_USER}")))?;
    system::write(path, text.as_bytes(), 0o400, Some(owner))
}

async fn start(service: Service) -> Result {
    let unit = service.unit();
    run("systemctl", &["daemon-reload"])?;
    run("systemctl", &["enable", unit])?;
    // This resets the count of restarts, and fails harmlessly for a unit that has never run.
    let _ = run("systemctl", &["reset-failed", unit]);
    // The node's unit has no timeout of its own.
    run("systemctl", &["start", "--no-block", unit])?;
    let started = wait_for(async || match UnitState::of(unit)? {
        state if state.active == "active" => Ok(Ok(())),
        state if state.has_failed() => Err(Error::System("it has failed".into())),
        _ if service == Service::Node => Ok(Err(
            "it is not ready. The members must reach each other on ports 2379 and 2380".into(),
        )),
        _ => Ok(Err("it is not ready".into())),
    });
    started
        .await
        .map_err(|e| Error::System(format!("{e}. Its log ends with:{}", system::log_tail(unit))))
}

/// Waits until the machine can do its work. It asks with the worker's credentials, which tests them too.
pub async fn verify() -> Result {
    let identity = worker_identity()?;
    if identity.has_expired() {
        return Err(Error::System(format!("the worker's certificate has expired: {ADD_AGAIN}")));
    }
    let access = identity.access().map_err(Error::System)?;
    let client = Client::connect_as(&identity.endpoints, &access).await;
    let client = client.map_err(|e| Error::Cluster(e.to_string()))?;
    let current = |offer: NodeOffer| match offer.address.contains(&identity.host) {
        true => Ok(offer),
        false => Err("the worker has not announced its new address".to_owned()),
    };
    let offer =
        wait_for(async || Ok(worker_offer(&client, &identity.name).await.and_then(current)))
            .await?;
    if !offer.attributes.contains_key(ISOLATION_ATTRIBUTE.0) {
        let reason = offer.attributes.get(CONTAINER_ERROR_ATTRIBUTE).map_or("", String::as_str);
        let unit = Service::Worker.unit();
        return Err(Error::System(format!(
            "the worker cannot run containers: {reason}. It tests this again after `systemctl restart {unit}`"
        )));
    }
    wait_for(async || Ok(Registry::discover(&client, &identity.name).await.map(drop))).await?;
    wait_for(async || Ok(balancer_is_current().await)).await
}

pub async fn worker_offer(client: &Client, name: &str) -> Attempt<NodeOffer> {
    let offer = client.get(&format!("{JOBS}offer/{name}")).await.map_err(|e| e.to_string())?;
    let offer = offer.ok_or_else(|| {
        format!("the worker accepts no jobs; see `journalctl -u {}`", Service::Worker.unit())
    })?;
    serde_json::from_slice(&offer).map_err(|e| e.to_string())
}

pub async fn balancer_is_current() -> Attempt<()> {
    let page = Access::default().get(&BALANCER_PAGES.to_string(), "/").await;
    let (_, headers, page) =
        page.map_err(|e| format!("the balancer's status page at {BALANCER_PAGES}: {e}"))?;
    let page = String::from_utf8_lossy(&page);
    let state = page.lines().next().unwrap_or_default();

    let name = format!("{}: ", synod_api_records::routes::SERVING_HEADER);
    let serves = headers.lines().find_map(|line| line.strip_prefix(name.as_str())) == Some("1");
    if serves { Ok(()) } else { Err(format!("the balancer says: {state}")) }
}

/// Checks that a voter serves all requests, or that a learner serves those that it can.
pub async fn node_is_ready(access: &Access, endpoint: &str) -> Attempt<()> {
    let page = tokio::time::timeout(PROBE_TIMEOUT, access.get(endpoint, "/readyz")).await;
    let reason = match page.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok((200, ..)) => return Ok(()),
        Ok((_, _, checks)) => {
            let checks = String::from_utf8_lossy(&checks).into_owned();
            let failed: Vec<_> =
                checks.lines().filter_map(|line| line.strip_prefix("[-]")).collect();
            let has_failed = |name: &str| failed.iter().any(|check| check.starts_with(name));
            if has_failed("non_learner")
                && !has_failed("serializable_read")
                && !has_failed("data_corruption")
            {
                return Ok(());
            }
            failed.join("; ")
        }
        Err(e) => e.to_string(),
    };
    Err(format!("the node at {endpoint} is not ready: {reason}"))
}
