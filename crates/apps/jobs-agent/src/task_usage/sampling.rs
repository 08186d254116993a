//! Runs the sampler for the node's tasks, and sends its samples to the event store.

use super::surveys::lock;
use super::{TASKS_MAX, TaskUsage, is_recorded};
use crate::container::bundle_dir;
use crate::task_runner::TaskRunner;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use synod_client::Access;
use synod_event_client::Sender;
use synod_events::{Batch, Block, Dropped, INGEST_PATH, Kind, Labels, Row, label, millis, nanos};
use synod_jobs::{Job, now_ms};
use synod_jobs_sampler::{PROCESS_NAME, Report, Subject, Totals};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// The environment variable that a job sets to `off` so that its threads are not sampled.
const SAMPLING_VARIABLE: &str = "SYNOD_SAMPLE_THREADS";
const COMMAND: [&str; 2] = ["job", "sample"];
const ORDER_INTERVAL: Duration = Duration::from_secs(2);
/// The age at which a batch task is first sampled.
const BATCH_AGE_MIN_MS: u64 = 10_000;
/// A sampler that is silent for this long is replaced.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const RESTART_DELAY: Duration = Duration::from_secs(10);
/// The time whose samples a sampler may take with it when it fails.
const UNREPORTED_MS_MAX: u64 = 60_000;
/// How long a run's labels are kept for its last samples.
const LABELS_RETENTION_MS: u64 = 120_000;
/// Maximum bytes of samples that wait to be sent, and of one batch.
const WAITING_BYTES_MAX: usize = 16 << 20;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Maximum streams whose loss is remembered until it can be reported.
const LOSSES_MAX: usize = 1_000;
const SEND_INTERVAL: Duration = Duration::from_secs(1);
/// Each denial is an entry in a node's audit log.
const DENIED_DELAY: Duration = Duration::from_secs(60);

/// A run that is sampled.
#[derive(Debug)]
pub(super) struct SampledRun {
    subject: Subject,
    labels: Labels,
}

impl TaskRunner {
    /// Returns `None` if the job is not to be sampled.
    pub(super) fn sampled_run(&self, job: &Job, run: &str, shim_pid: i32) -> Option<SampledRun> {
        if !is_recorded(job) || job.env.get(SAMPLING_VARIABLE).is_some_and(|value| value == "off") {
            return None;
        }

        let settings = &self.shared.settings;
        let run_dir = settings.dir.join(run);
        let mut labels = synod_jobs_output::read_labels(&run_dir, run, &settings.name).ok()?;
        labels.extend(synod_jobs_output::job_labels(&job.name, job.application_name()));
        labels.remove(label::RUN);

        let has_network = job.isolation.is_some() && !job.has_host_network();
        let subject = Subject {
            run: run.to_owned(),
            shim_pid,
            cgroup: self.shared.cgroups.dirs_of(run).into_iter().next(),
            bundle: has_network.then(|| bundle_dir(&run_dir)),
            ..Subject::default()
        };
        Some(SampledRun { subject, labels })
    }
}

/// The work of a node's samplers since the agent has started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SamplerStats {
    /// The counters start again with each sampler.
    pub totals: Totals,
    pub failures: u64,
}

/// The samples that wait to be sent.
#[derive(Default, Debug)]
struct Outbox {
    blocks: VecDeque<(Block, usize)>,
    bytes: usize,
    losses: BTreeMap<Labels, Dropped>,
    next_position: u64,
}

impl Outbox {
    fn push(&mut self, run: &str, labels: Labels, time_ms: u64, rows: &[String]) {
        let mut block = Block::new(Kind::Sample, labels);
        block.source = format!("{run}/samples");

        // The positions of a run must also rise from one agent to the next.
        self.next_position = self.next_position.max(time_ms * 1_000);
        for fields in rows {
            let position = self.next_position;
            block.push(Row { time_ns: nanos(time_ms), position, fields, ..Row::default() });
            self.next_position += 1;
        }

        let bytes = rows.iter().map(String::len).sum();
        self.blocks.push_back((block, bytes));
        self.bytes += bytes;

        while self.bytes > WAITING_BYTES_MAX
            && let Some(oldest) = self.pop()
        {
            self.note_loss(&oldest.labels, [millis(oldest.row(0).time_ns); 2], oldest.len() as u64);
        }
    }

    fn pop(&mut self) -> Option<Block> {
        let (block, bytes) = self.blocks.pop_front()?;
        self.bytes -= bytes;
        Some(block)
    }

    fn note_loss(&mut self, labels: &Labels, times_ms: [u64; 2], amount: u64) {
        if self.losses.len() >= LOSSES_MAX && !self.losses.contains_key(labels) {
            return;
        }

        let [from_ms, until_ms] = times_ms;
        let first = Dropped { missing: Kind::Sample, from_ms, until_ms, amount: 0 };
        let loss = self.losses.entry(labels.clone()).or_insert(first);
        loss.until_ms = until_ms;
        loss.amount += amount;
    }

    fn take_batch(&mut self) -> Batch {
        let losses = std::mem::take(&mut self.losses).into_iter();
        let mut blocks = Vec::from_iter(losses.map(|(labels, loss)| loss.to_block(labels, "", 0)));

        let rest = self.bytes.saturating_sub(BATCH_BYTES_MAX);
        while self.bytes > rest {
            blocks.extend(self.pop());
        }
        Batch { blocks }
    }
}

/// What outlasts one sampler.
#[derive(Default)]
struct Supervisor {
    /// The runs that the sampler may report, with the time at which each was last listed.
    runs: Mutex<BTreeMap<String, (Arc<SampledRun>, u64)>>,
    /// The run to which the sampler is attaching, and those on which one has failed.
    attaching: Mutex<Option<String>>,
    harmful: Mutex<BTreeSet<String>>,
    outbox: Mutex<Outbox>,
    has_samples: Notify,
}

fn start_sampler() -> io::Result<Child> {
    // It needs no credentials, and `/proc/self/exe` works even if the binary was replaced.
    let mut command = Command::new("/proc/self/exe");
    command.arg0(PROCESS_NAME).args(COMMAND).env_clear().process_group(0).current_dir("/");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    command.kill_on_drop(true).spawn()
}

impl Supervisor {
    fn subjects(&self, usage: &TaskUsage) -> Vec<Subject> {
        let now_ms = now_ms();
        let troubled = usage.troubled_applications(now_ms);
        let current = usage.sampled_runs(now_ms);

        let mut runs = lock(&self.runs);
        runs.extend(current.iter().map(|run| (run.subject.run.clone(), (run.clone(), now_ms))));
        runs.retain(|_, (_, listed_ms)| now_ms.saturating_sub(*listed_ms) < LABELS_RETENTION_MS);

        let mut harmful = lock(&self.harmful);
        harmful.retain(|run| runs.contains_key(run));

        let subject = |run: &Arc<SampledRun>| Subject {
            has_incident: run
                .labels
                .get(label::APPLICATION)
                .is_some_and(|name| troubled.contains(name)),
            skips_runtimes: harmful.contains(&run.subject.run),
            ..run.subject.clone()
        };
        current.iter().map(subject).collect()
    }

    async fn write_orders(&self, usage: &TaskUsage, mut input: ChildStdin) -> io::Result<()> {
        let mut sent = Vec::new();
        loop {
            let subjects = self.subjects(usage);
            if subjects != sent {
                input.write_all((serde_json::to_string(&subjects)? + "\n").as_bytes()).await?;
                sent = subjects;
            }
            sleep(ORDER_INTERVAL).await;
        }
    }

    async fn read_reports(&self, usage: &TaskUsage, output: ChildStdout) -> io::Result<()> {
        let mut lines = BufReader::new(output).lines();
        while let Some(line) = timeout(SILENCE_MAX, lines.next_line()).await?? {
            match serde_json::from_str(&line)? {
                Report::Attaching { run } => *lock(&self.attaching) = Some(run),
                Report::Attached => *lock(&self.attaching) = None,
                Report::Totals(totals) => lock(&usage.sampler).totals = totals,
                Report::Samples { run, time_ms, rows } => {
                    if let Some((sampled, _)) = lock(&self.runs).get(&run) {
                        lock(&self.outbox).push(&run, sampled.labels.clone(), time_ms, &rows);
                        self.has_samples.notify_one();
                    }
                }
            }
        }
        Err(io::Error::other("it has exited"))
    }

    /// Runs one sampler until it fails.
    async fn run_sampler(&self, usage: &TaskUsage) -> io::Result<()> {
        let mut child = start_sampler()?;
        let input = child.stdin.take().expect("it is piped");
        let output = child.stdout.take().expect("it is piped");

        tokio::try_join!(self.write_orders(usage, input), self.read_reports(usage, output))
            .map(drop)
    }

    async fn keep_sampling(&self, usage: &TaskUsage) {
        loop {
            while self.subjects(usage).is_empty() {
                sleep(ORDER_INTERVAL).await;
            }

            if let Err(error) = self.run_sampler(usage).await {
                tracing::warn!(%error, "the sampler of threads has failed; restarting it");
            }
            lock(&usage.sampler).failures += 1;
            let cause = lock(&self.attaching).take();
            lock(&self.harmful).extend(cause);

            let unreported_ms = now_ms().saturating_sub(UNREPORTED_MS_MAX);
            sleep(RESTART_DELAY).await;
            for run in usage.sampled_runs(now_ms()) {
                lock(&self.outbox).note_loss(&run.labels, [unreported_ms, now_ms()], 0);
            }
            self.has_samples.notify_one();
        }
    }

    async fn keep_sending(&self, mut sender: Sender) {
        loop {
            let batch = lock(&self.outbox).take_batch();
            if batch.blocks.is_empty() {
                self.has_samples.notified().await;
                sleep(SEND_INTERVAL).await;
                continue;
            }

            let body = bytes::Bytes::from(batch.to_bytes());
            while let Err(failure) = sender.send(INGEST_PATH, body.clone()).await {
                sleep(if failure.is_denied { DENIED_DELAY } else { SEND_INTERVAL }).await;
            }
        }
    }
}

impl TaskUsage {
    fn sampled_runs(&self, now_ms: u64) -> Vec<Arc<SampledRun>> {
        let tasks = self.lock();
        let due = tasks.values().filter(|entry| {
            !entry.is_batch || now_ms.saturating_sub(entry.since_ms) >= BATCH_AGE_MIN_MS
        });
        due.filter_map(|entry| entry.run.as_ref()?.sampled.clone()).take(TASKS_MAX).collect()
    }

    pub fn sampler_stats(&self) -> SamplerStats {
        *lock(&self.sampler)
    }

    /// Samples the tasks' threads for as long as the future is polled.
    pub async fn sample_threads(self: Arc<Self>, endpoints: Vec<String>, access: Access) {
        let supervisor = Supervisor::default();
        let sender = Sender::new(&endpoints, &access, "");
        tokio::join!(supervisor.keep_sampling(&self), supervisor.keep_sending(sender));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_outbox_drops_its_oldest_samples_and_says_so() {
        let mut outbox = Outbox::default();
        let rows = ["x".repeat(WAITING_BYTES_MAX / 2)];
        for time_ms in [5, 6, 7, 3] {
            outbox.push("web.0.1", Labels::new(), time_ms, &rows);
        }

        let [notice, kept] = &outbox.take_batch().blocks[..] else { panic!("not two blocks") };
        let lost = Dropped { missing: Kind::Sample, from_ms: 5, until_ms: 6, amount: 2 };
        assert_eq!(serde_json::from_str::<Dropped>(notice.row(0).fields).unwrap(), lost);

        let last = outbox.take_batch().blocks.remove(0);
        assert!(last.row(0).position > kept.row(0).position, "although the clock went back");
        assert!(outbox.take_batch().blocks.is_empty());
    }
}
