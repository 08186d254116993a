//! Supervises a task that has a shim: reports its health, exposes it to clients, and stops it.

use super::{Handover, Outcome, TaskCommand, TaskRunner, survives_partition};
use crate::isolated::IsolatedInstance;
use crate::load_gate::{self, GateEvent, LoadGate};
use crate::registration::{InstanceSpec, Registration, host_of, instance_name};
use crate::shim::{ShimCommand, ShimReport};
use crate::shim_handle::ShimHandle;
use crate::task_health::{TaskHealth, next_health};
use std::pin::Pin;
use std::time::Duration;
use synod_client::{Change, since_boot_ms};
use synod_jobs::model::run_outcome::RunOutcome;
use synod_jobs::model::scheduling::shutdown;
use synod_jobs::model::spec::container_check::ContainerCheck;
use synod_jobs::model::spec::lifecycle::DRAIN_TIMEOUT;
use synod_jobs::model::state::keys;
use synod_jobs::model::state::records::encode;
use synod_jobs::{Job, JobEvent, RunEnd, StopReason, TaskRecord, TaskState, now_ms};
use tokio::sync::mpsc;

/// Minimum timer interval for sending the deadline to a shim.
const DEADLINE_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Maximum interval between two looks at whether the peaks of memory are due to be written.
const PEAKS_INTERVAL: Duration = Duration::from_secs(10);
/// The connection drain timeout for a service instance at node shutdown.
const SHUTDOWN_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

impl TaskRunner {
    /// Supervises the task until it ends or is handed over to the next agent.
    pub(super) async fn supervise(
        &self,
        job: &Job,
        previous: Option<&TaskRecord>,
        mut shim: ShimHandle,
        commands: &mut mpsc::Receiver<TaskCommand>,
        stop_reason: &mut Option<StopReason>,
    ) -> Outcome {
        let _usage_guard = self.track_usage(job, shim.pid);
        let mut disk_use = crate::disk_pressure::track(self, job);
        let (mut started, mut health) = self.recorded_status(previous);
        // A task adopted without a grant only needs to be stopped.
        let had_grant = !commands.is_closed();
        let (mut instance, mut gate) =
            if started.is_some() && had_grant { self.expose(job, &health) } else { (None, None) };
        let mut shutting_down = false;
        let mut is_dirty = false;
        let mut is_granted = true;
        // The pending status write. A slow cluster must not block supervision.
        let mut status_write: PendingFuture<'_> = None;
        // The connection drain that precedes the stop signal.
        let mut draining: PendingFuture<'_> = None;
        // The outcome to record if the instance is stopped because it hangs.
        let mut hung = None;
        let mut serving: PendingFuture<'_> = None;
        if self.may_be_script(job, previous) {
            serving = Some(Box::pin(self.wait_until_serving()));
        }
        let outcome = loop {
            is_dirty |= started.is_some() && had_grant && self.meter.lock().take_due(now_ms());
            if let (true, None, Some(since_ms)) = (is_dirty, &status_write, started) {
                is_dirty = false;
                status_write =
                    Some(Box::pin(self.report_running(previous, since_ms, health.clone())));
            }
            let deadline_ms = self.may_run_until_ms(job);
            if had_grant {
                shim.send(&ShimCommand::Deadline(deadline_ms)).await;
            }
            let remaining = Duration::from_millis(deadline_ms.saturating_sub(since_boot_ms()));
            let is_portless =
                job.is_service && self.grant.extras.ports.is_empty() && gate.is_none();
            let starting = started.filter(|_| is_portless && health.since_ms.is_none());
            tokio::select! {
                report = shim.recv() => match report {
                    Some(ShimReport::Started) if started.is_some() || !had_grant => {}
                    Some(ShimReport::Started) => {
                        self.log_start();
                        (started, is_dirty) = (Some(now_ms()), true);
                        if !shutting_down && stop_reason.is_none() {
                            (instance, gate) = self.expose(job, &health);
                        }
                    }
                    Some(ShimReport::OutputLost(error)) => self.log_lost_output(&error),
                    report => break self.outcome(report, shutting_down || !had_grant, started.is_some()),
                },
                run = disk_use.verdict() => break Outcome::Finished(run),
                () = await_pending(&mut status_write) => status_write = None,
                () = await_pending(&mut serving) => (serving, is_dirty) = (None, had_grant),
                checked = next_health(&mut instance, starting) => {
                    (health, is_dirty) = (health.with_check(checked), true);
                }
                event = load_gate::next_event(&mut gate) => {
                    (health, is_dirty) = (TaskHealth::default(), true);
                    match event {
                        GateEvent::Ready(is_ready) => health = TaskHealth::unloaded(job, is_ready),
                        GateEvent::Opened => (instance, gate) = self.expose(job, &health),
                    }
                }
                () = health.wait_until_hung(job, &self.shared.session), if instance.is_some() => {
                    hung = Some(RunEnd::Unhealthy { error: health.error.clone() });
                    draining = deregister(instance.take(), SHUTDOWN_DRAIN_TIMEOUT, false);
                }
                () = await_pending(&mut draining) => {
                    draining = None;
                    shim.send(&ShimCommand::Stop).await;
                }
                command = commands.recv(), if is_granted => match resolve_command(command, job, stop_reason.is_some() || shutting_down) {
                    Some(TaskCommand::HandOver) => return self.hand_over(instance).await,
                    Some(command) => {
                        // The task may already be placed elsewhere. Allow a short drain.
                        is_granted = !commands.is_closed();
                        shutting_down |= command == TaskCommand::Shutdown;
                        gate = None;
                        begin_stop(&mut shim, instance.take(), &mut draining, &command, job).await;
                        if let (TaskCommand::Stop(reason), false) = (command, *stop_reason == Some(StopReason::Stopped)) {
                            *stop_reason = Some(reason);
                        }
                    }
                    None => break Outcome::Abandoned,
                },
                () = tokio::time::sleep((remaining / 4).clamp(DEADLINE_INTERVAL_MIN, PEAKS_INTERVAL)) => {}
            }
        };
        drop(instance);
        shim.kill().await;
        outcome.with_end(hung)
    }

    /// Derives the outcome from the shim's final message.
    fn outcome(&self, report: Option<ShimReport>, shutting_down: bool, started: bool) -> Outcome {
        match report {
            // Stopped by node shutdown, so the task is rescheduled elsewhere.
            Some(ShimReport::Ended { .. }) | None if shutting_down => Outcome::Abandoned,
            Some(ShimReport::Ended { end, stderr }) => {
                Outcome::Finished(RunOutcome::Ended { end, stderr })
            }
            Some(_) => Outcome::Finished(RunOutcome::Stalled { started }),
            None if self.shared.should_give_up() => Outcome::Abandoned,
            // The shim was killed, and the task with it.
            None => {
                let end = RunEnd::Signalled { signal: 9 };
                Outcome::Finished(RunOutcome::Ended { end, stderr: String::new() })
            }
        }
    }

    /// Returns the start time and health that a previous agent recorded for this run.
    fn recorded_status(&self, record: Option<&TaskRecord>) -> (Option<u64>, TaskHealth) {
        match record.map(|record| (&record.state, record)) {
            Some((TaskState::Running { token, since_ms, .. }, record)) if *token == self.token => {
                (Some(*since_ms), TaskHealth::from_record(record))
            }
            _ => (None, TaskHealth::default()),
        }
    }

    /// Hands the task over to the next agent.
    async fn hand_over(&self, instance: Option<Registration>) -> Outcome {
        let registered = match instance {
            Some(instance) => instance.hand_over().await,
            None => None,
        };
        Outcome::HandedOver(Box::new(Handover {
            run: self.name(),
            registration_session: registered,
        }))
    }

    fn log_start(&self) {
        let job = self.job.clone();
        let task = self.task;
        JobEvent::Started { job, task, node: self.shared.settings.name.clone() }.log();
    }

    fn log_lost_output(&self, error: &str) {
        tracing::warn!(job = &*self.job, task = self.task, error, "cannot store a task's output");
    }

    /// Registers the task if it is a service with a port. If its volumes are unloaded, returns its
    /// gate instead.
    fn expose(&self, job: &Job, health: &TaskHealth) -> (Option<Registration>, Option<LoadGate>) {
        let client = self.shared.client.clone();
        let dir = self.dir();
        let spec = self.instance_spec(job);
        let Some(marker) = load_gate::closed_marker(&dir) else {
            let was_healthy = health.since_ms.is_some();
            let register = |spec| {
                let isolated = IsolatedInstance::start(&self.shared, &dir, was_healthy, None);
                Registration::start(client, spec, was_healthy, isolated)
            };
            return (spec.map(register), None);
        };
        let checks = spec.map(|spec| {
            let ports = Some(ContainerCheck::of_ports(job));
            let isolated = IsolatedInstance::start(&self.shared, &dir, false, ports);
            spec.run_checks(isolated.and_then(|isolated| isolated.check_results)).0
        });
        (None, Some(LoadGate::watch(client, marker, job.volume_keys(self.task).collect(), checks)))
    }

    fn instance_spec(&self, job: &Job) -> Option<InstanceSpec> {
        let port = *self.grant.extras.ports.first().filter(|_| job.is_service)?;
        let settings = &self.shared.settings;
        Some(InstanceSpec {
            service: self.job.clone(),
            instance: instance_name(self.task, &settings.name),
            version: self.grant.version,
            host: host_of(&settings.address),
            port,
            path: job.check_path.clone(),
            check: job.check.clone(),
            is_tcp: job.tcp,
            bundle: crate::container::bundle_dir(&self.dir()),
        })
    }

    /// Records that the task is running, and its health.
    async fn report_running(
        &self,
        previous: Option<&TaskRecord>,
        since_ms: u64,
        health: TaskHealth,
    ) {
        let settings = &self.shared.settings;
        let node = settings.name.clone();
        let address = settings.address.clone();
        let token = self.token;
        let running = TaskState::Running { node, address, token, since_ms };
        let peaks = self.meter.lock().peaks().clone();
        let record = TaskRecord {
            peaks,
            healthy_ms: health.since_ms,
            health_error: health.error,
            accepts_load: health.accepts_load,
            is_primary: health.is_primary,
            has_served: self.has_served(previous),
            ..TaskRecord::transition(previous, running)
        };
        let record = encode(&record);
        self.write(vec![Change::Put(keys::task(&self.job, self.task), record, 0)], false).await;
    }
}

/// Resolves a command, or a closed channel, into the action for this task. `None` means kill.
fn resolve_command(
    command: Option<TaskCommand>,
    job: &Job,
    is_stopping: bool,
) -> Option<TaskCommand> {
    match command {
        Some(TaskCommand::Restart) if survives_partition(job) && !is_stopping => {
            Some(TaskCommand::HandOver)
        }
        Some(TaskCommand::Restart) => Some(TaskCommand::Shutdown),
        None if survives_partition(job) => Some(TaskCommand::Shutdown),
        command => command,
    }
}

/// An optional pending future.
type PendingFuture<'a> = Option<Pin<Box<dyn Future<Output = ()> + Send + 'a>>>;

/// Starts to drain and deregister an instance.
fn deregister<'a>(
    instance: Option<Registration>,
    timeout: Duration,
    has_successor: bool,
) -> PendingFuture<'a> {
    Some(Box::pin(instance?.deregister(timeout, has_successor)))
}

/// Drains a registered instance, or else signals the task.
async fn begin_stop(
    shim: &mut ShimHandle,
    instance: Option<Registration>,
    draining: &mut PendingFuture<'_>,
    command: &TaskCommand,
    job: &Job,
) {
    let shutting_down = *command == TaskCommand::Shutdown;
    if instance.is_some() {
        // A stopping node cannot wait long.
        let timeout = match command {
            TaskCommand::Stop(reason) if shutdown::is_cause_of(reason) => shutdown::DRAIN_TIMEOUT,
            // Its requests will never end.
            TaskCommand::Stop(reason) if *reason == synod_jobs::StopReason::hang() => {
                SHUTDOWN_DRAIN_TIMEOUT
            }
            TaskCommand::Stop(_) => DRAIN_TIMEOUT,
            _ => SHUTDOWN_DRAIN_TIMEOUT,
        };
        let has_successor =
            matches!(command, TaskCommand::Stop(reason) if reason.has_successor(job));
        *draining = deregister(instance, timeout, has_successor);
    } else if draining.is_none() || shutting_down {
        *draining = None;
        shim.send(&ShimCommand::Stop).await;
    }
}

/// Awaits the future, or waits forever if there is none.
async fn await_pending(future: &mut PendingFuture<'_>) {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
