//! The upgrade of the machine that this process runs on.

use super::advice;
use super::plan::{self, Facts, Report, Step};
use crate::apply::{
    self, Attempt, balancer_is_current, node_is_ready, wait_for, wait_within, worker_offer,
};
use crate::command::Mode;
use crate::error::{Error, Result};
use crate::inspect::{self, is_this_program};
use crate::layout::{BINARY, CLUSTER_FILE, Machine, PREVIOUS_BINARY, SHUTDOWN_UNIT, Service};
use crate::report::PlannedStep;
use crate::system::{self, UnitState, run as run_program};
use std::time::Duration;
use synod_api_proto::etcdserverpb::StatusRequest;
use synod_api_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use synod_api_records::upgrade::{UPGRADE_PATH, UpgradeStatus};
use synod_base::Version;
use synod_cli_base::note;
use synod_client::{Access, Client};
use synod_jobs_client::now_ms;
use synod_jobs_records::{Entries, JobSnapshot, TaskRecord, TaskState};
use synod_join::messages::VOTERS;
use synod_kv_coordination::JOBS;

/// How long a check before the upgrade waits for a passing problem to end.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// This machine, with its worker's credentials.
struct Subject {
    machine: Machine,
    services: Vec<Service>,
    access: Access,
    /// The members' addresses.
    endpoints: Vec<String>,
    client: Client,
}

fn is_healthy_on(task: &TaskRecord, machine: &str) -> bool {
    matches!(&task.state, TaskState::Running { node, .. } if node == machine)
        && task.healthy_ms.is_some()
        && task.health_error.is_empty()
}

/// Returns whether a service's process runs this program.
fn is_current(service: Service) -> Result<bool> {
    let process = UnitState::of(service.unit())?.process;
    // The process may end at any time.
    Ok(process != 0 && is_this_program(&format!("/proc/{process}/exe")) == Ok(Some(true)))
}

impl Subject {
    async fn open() -> Result<Subject> {
        let (Some(machine), Some(identity)) = (inspect::claim()?, inspect::worker_identity()?)
        else {
            return Err(Error::AlreadySetUp(
                "was not set up by `synod init` or `synod join`: upgrade it by hand (docs/guides/upgrade.md)".into(),
            ));
        };
        if identity.is_revoked() {
            return Err(Error::Removed);
        }
        let is_member = system::exists(CLUSTER_FILE)?;
        let services = Service::ALL.into_iter().filter(|one| is_member || *one != Service::Node);
        let access = identity.access().map_err(Error::System)?;
        let endpoints = identity.endpoints;
        let client = Client::connect_as(&endpoints, &access).await;
        let client = client.map_err(|e| Error::Cluster(e.to_string()))?;
        Ok(Subject { machine, services: services.collect(), access, endpoints, client })
    }

    fn is_member(&self) -> bool {
        self.services.contains(&Service::Node)
    }

    async fn is_leader(&self) -> Option<bool> {
        let mut node =
            MaintenanceClient::new(self.access.lazily(&self.machine.endpoint(), |e| e).ok()?);
        let status = tokio::time::timeout(CHECK_TIMEOUT, node.status(StatusRequest {})).await;
        let status = status.ok()?.ok()?.into_inner();
        Some(status.header?.member_id == status.leader)
    }

    async fn jobs(&self) -> Attempt<JobSnapshot> {
        let mut entries = Entries::new();
        // A worker may read each kind of record, but not the prefix of them all.
        for kind in ["offer", "grant", "task"] {
            let prefix = format!("{JOBS}{kind}/");
            let read = tokio::time::timeout(CHECK_TIMEOUT, self.client.read_all(&prefix)).await;
            let read = read.map_err(|_| "the cluster does not answer")?;
            entries.extend(read.map_err(|e| e.to_string())?.1);
        }
        Ok(JobSnapshot::from_entries(&entries))
    }

    /// Returns `None` if no upgraded member answers.
    async fn cluster_status(&self) -> Option<UpgradeStatus> {
        let body = self.client.fetch(UPGRADE_PATH).await.ok()?;
        serde_json::from_slice(&body).ok()
    }

    async fn check(&self, service: Service) -> Attempt<()> {
        let unit = service.unit();
        if UnitState::of(unit).map_err(|e| e.to_string())?.active != "active" {
            return Err(format!("{unit} is not running"));
        }
        match service {
            Service::Node => node_is_ready(&self.access, &self.machine.endpoint()).await,
            Service::Worker => worker_offer(&self.client, &self.machine.name).await.map(drop),
            Service::Balancer => balancer_is_current().await,
        }
    }

    async fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for service in &self.services {
            let checked = wait_within(CHECK_TIMEOUT, async || Ok(self.check(*service).await)).await;
            problems.extend(checked.err().map(|e| e.to_string()));
        }
        problems
    }

    /// Waits until the other members can do without this machine's node. If that node serves nobody,
    /// a restart costs nothing, and may be what the others need.
    async fn await_other_members(&self) -> Result {
        let own = self.machine.endpoint();
        if self.is_member() && self.check(Service::Node).await.is_err() {
            return Ok(());
        }
        for endpoint in self.endpoints.iter().filter(|endpoint| **endpoint != own) {
            wait_for(async || Ok(node_is_ready(&self.access, endpoint).await)).await?;
        }
        Ok(())
    }

    /// Makes a service run the installed program, and waits until it works.
    async fn restart(&self, service: Service) -> Result {
        let unit = service.unit();
        let started_ms = now_ms();
        run_program("systemctl", &["daemon-reload"])?;
        let before = UnitState::of(unit)?;
        let reloads = service == Service::Worker && before.active == "active";
        // This resets the count of restarts.
        let _ = run_program("systemctl", &["reset-failed", unit]);
        run_program(
            "systemctl",
            &[if reloads { "reload" } else { "restart" }, "--no-block", unit],
        )?;
        let restarted = wait_for(async || {
            let state = UnitState::of(unit)?;
            if state.has_failed() {
                return Err(Error::System("it has failed".into()));
            }
            let is_new = match service {
                Service::Worker => {
                    let offer = worker_offer(&self.client, &self.machine.name).await;
                    offer.is_ok_and(|offer| offer.started_ms >= started_ms)
                }
                _ => state.process != before.process,
            };
            Ok(match is_new && is_current(service)? {
                true => self.check(service).await,
                false => Err("it has not started".into()),
            })
        });
        let failed =
            |e| Error::System(format!("{e}. Its log ends with:{}", system::log_tail(unit)));
        restarted.await.map_err(failed)
    }

    /// Waits until the instances that were healthy on this machine are healthy again, or have left it.
    async fn await_instances(&self, before: &JobSnapshot) -> Result {
        let name = &self.machine.name;
        let check = async || {
            let now = self.jobs().await?;
            let healthy = before.tasks.iter().filter(|(_, task)| is_healthy_on(&task.record, name));
            let sick = healthy.map(|(key, _)| key).find(|(job, number)| {
                now.grants.contains_key(&(name.clone(), job.clone(), *number))
                    && !now.task(job, *number).is_some_and(|task| is_healthy_on(task, name))
            });
            sick.map_or(Ok(()), |(job, number)| Err(format!("{job}/{number} is no longer healthy")))
        };
        wait_for(async || Ok(check().await)).await
    }

    async fn apply(&self, step: &Step, before: &JobSnapshot) -> Result {
        match step {
            Step::CheckMembers => self.await_other_members().await,
            Step::InstallPackages(packages) => apply::install_packages(packages),
            Step::KeepPrevious => apply::copy_program(BINARY, PREVIOUS_BINARY),
            Step::WriteUnit(service) => apply::write_unit(*service),
            Step::InstallBinary => apply::copy_program(system::OWN_BINARY, BINARY),
            Step::LoadUnits => {
                run_program("systemctl", &["daemon-reload"])?;
                // It waits for the other units, which the upgrade may have yet to repair.
                run_program("systemctl", &["start", "--no-block", SHUTDOWN_UNIT]).map(drop)
            }
            Step::Restart(service) => self.restart(*service).await,
            Step::Verify => {
                apply::verify().await?;
                self.await_instances(before).await
            }
        }
    }

    fn facts(&self, is_healthy: bool) -> Result<Facts> {
        let mut other_units = Vec::new();
        let mut stale = Vec::new();
        for service in self.services.iter().copied() {
            let mut is_other = false;
            for (path, text) in service.unit_files() {
                is_other |= system::read(&path)?.as_deref() != Some(text);
            }
            other_units.extend(is_other.then_some(service));
            stale.extend((!is_current(service)?).then_some(service));
        }
        let has_apt = system::has_program("apt-get");
        Ok(Facts {
            is_installed: is_this_program(BINARY)? == Some(true),
            is_previous: is_this_program(PREVIOUS_BINARY)?,
            is_healthy,
            missing_packages: if has_apt { inspect::missing_packages() } else { Vec::new() },
            other_units,
            lacks_shutdown_unit: UnitState::of(SHUTDOWN_UNIT)?.is_stopped(),
            stale,
        })
    }

    async fn warnings(&self) -> Vec<String> {
        let mut absent = Vec::new();
        for endpoint in self.endpoints.iter().filter(|one| **one != self.machine.endpoint()) {
            if node_is_ready(&self.access, endpoint).await.is_err() {
                absent.push(format!(
                    "the upgrade will stop until the member at {endpoint} is ready, or removed"
                ));
            }
        }
        let warnings = [
            (self.is_member() && self.endpoints.len() < VOTERS).then_some(
                "with fewer than three voters, the cluster pauses while a voter restarts. Containers keep serving",
            ),
            run_program("dpkg-query", &["--search", BINARY]).is_ok().then_some(
                "this replaces files of the Debian package. Install the new package too, or dpkg lists the old version",
            ),
        ];
        warnings.into_iter().flatten().map(str::to_owned).chain(absent).collect()
    }
}

/// Restarts this machine's node as soon as the other members are ready.
pub async fn restart_node() -> Result {
    let subject = Subject::open().await?;
    subject.await_other_members().await?;
    subject.restart(Service::Node).await
}

pub fn run(mode: Mode) -> Result {
    let _lock = system::take_machine()?;
    system::block_on(async {
        let subject = Subject::open().await?;
        let name = &subject.machine.name;
        let problems = subject.problems().await;
        let facts = subject.facts(problems.is_empty())?;
        let steps = plan::plan(&facts);
        let jobs = match wait_within(CHECK_TIMEOUT, async || Ok(subject.jobs().await)).await {
            Ok(jobs) => jobs,
            Err(e) if problems.is_empty() => {
                return Err(Error::Cluster(format!("cannot list the instances on {name}: {e}")));
            }
            // The upgrade may be the repair.
            Err(_) => {
                note(&format!("{name}: its instances cannot be listed, so they are not checked"));
                JobSnapshot::default()
            }
        };

        // The offers of a stopped cluster's workers outlive them for a moment.
        let mut offers = jobs.offers.iter().filter(|_| problems.is_empty());
        if let Some((node, _)) =
            offers.find(|(_, offer)| offer.record.version() < Version::PREVIOUS)
        {
            return Err(Error::Cluster(advice::too_old(node)));
        }

        mode.print(&Report {
            name: name.clone(),
            member: subject.is_member(),
            leader: subject.is_member() && subject.is_leader().await == Some(true),
            unfinished: facts.is_installed && !facts.stale.is_empty(),
            dry_run: mode.dry_run,
            steps: steps.iter().map(|step| PlannedStep::new(step.action(), step)).collect(),
            problems: problems.clone(),
            warnings: if steps.is_empty() { Vec::new() } else { subject.warnings().await },
            workers: jobs.offers.keys().cloned().collect(),
            cluster: subject.cluster_status().await,
        });
        if mode.dry_run {
            return Ok(());
        }
        if steps.is_empty() && !problems.is_empty() {
            return Err(Error::System(format!("{name} is not healthy: {}", problems.join("; "))));
        }
        if !steps.is_empty() {
            mode.confirm()?;
        }
        for step in &steps {
            note(&format!("{name}: {step}"));
            subject.apply(step, &jobs).await.map_err(|e| e.during(step))?;
        }
        super::print_outcome(mode, &Vec::from_iter((!steps.is_empty()).then_some(name.as_str())));
        Ok(())
    })?
}
