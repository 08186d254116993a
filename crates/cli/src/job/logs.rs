//! Streams a job's output.

use super::log_search::SearchArgs;
use super::output::OutputClient;
use super::{show, with_timeout};
use crate::CliResult;
use crate::client::ConnectArgs;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::Write;
use std::time::{Duration, Instant};
use synod_client::address_of;
use synod_jobs::api::OFFSET_HEADER;
use synod_jobs::logs::{LogFilter, OutputStream, parse_run};
use synod_jobs::{JobClient, JobError, JobRecord, JobSnapshot, RunEnd, Stored, TaskState};
use synod_supervisor::note;
use tokio::sync::watch;

/// Polling interval for new output.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before reporting that a job is waiting.
const REPORT_DELAY: Duration = Duration::from_millis(500);
/// Timeout for a node's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Exit codes for a job that failed without one, and for an interrupted job.
const EXIT_FAILED: i32 = 1;
const EXIT_INTERRUPTED: i32 = 130;

/// Arguments of `synod job logs`.
#[derive(clap::Args)]
pub(super) struct LogsArgs {
    /// Job name
    pub(super) job: String,
    /// Task number [default: 0, or all instances of a service]
    #[arg(long, value_name = "NUMBER")]
    task: Option<u32>,
    /// Print the task's standard error
    #[arg(long)]
    stderr: bool,
    /// Keep streaming output until the task exits
    #[arg(long, short)]
    follow: bool,
    /// Print the output of earlier runs instead, such as failed ones: the last eight, oldest
    /// first
    #[arg(long, conflicts_with = "follow")]
    earlier: bool,
    #[command(flatten)]
    search: SearchArgs,
}

impl LogsArgs {
    pub(super) async fn run(self, connect: &ConnectArgs, jobs: &JobClient) -> CliResult {
        let LogsArgs { job, task, stderr, follow, earlier, search } = self;
        if earlier {
            let view = with_timeout(connect, jobs.view()).await?;
            print_earlier_runs(connect, &view, &job, (task, stderr)).await
        } else if search.is_given() {
            search.run(connect, jobs, &job, (task, stderr), follow).await
        } else {
            print_logs(connect, jobs, &job, (task, stderr), follow).await
        }
    }
}

/// A reader for one output stream of one task run.
struct LogReader {
    address: String,
    /// The run ID, `JOB.NUMBER.TOKEN`.
    run: String,
    stream: OutputStream,
    /// The local stream to print to.
    to: OutputStream,
    offset: u64,
    /// Prefix for each line.
    prefix: String,
    /// Buffered partial line, used only with a prefix.
    partial_line: Vec<u8>,
    /// Bytes that the node discarded before they were read.
    lost_bytes: u64,
}

impl LogReader {
    fn new(
        (address, run): (String, String),
        stream: OutputStream,
        to: OutputStream,
        prefix: String,
    ) -> LogReader {
        LogReader {
            address,
            run,
            stream,
            to,
            offset: 0,
            prefix,
            partial_line: Vec::new(),
            lost_bytes: 0,
        }
    }

    /// Prints all available output, and returns whether there was any.
    async fn print(&mut self, outputs: &OutputClient) -> CliResult<bool> {
        let mut printed_any = false;
        loop {
            let request = outputs.read(&self.address, &self.run, self.stream, self.offset);
            let unreachable_error = |e| {
                let node = address_of(&self.address);
                format!(
                    "cannot read the task's output, because the node at {node} does not respond: {e}"
                )
            };
            let response = tokio::time::timeout(RESPONSE_TIMEOUT, request).await;
            let response = response.map_err(|_| unreachable_error("too late".into()))?;
            let (status, head, bytes) = response.map_err(|e| unreachable_error(e.to_string()))?;
            if status != 200 {
                return Err(String::from_utf8_lossy(&bytes).trim_end().to_owned());
            }
            let from = head.lines().find_map(|line| {
                let (name, value) = line.split_once(':')?;
                name.eq_ignore_ascii_case(OFFSET_HEADER)
                    .then(|| value.trim().parse::<u64>().ok())?
            });
            let from =
                from.ok_or("invalid response from the node: the output offset is missing")?;
            if from > self.offset {
                note(&format!(
                    "{} bytes of the output of {} are no longer available",
                    from - self.offset,
                    self.run
                ));
                self.lost_bytes += from - self.offset;
            }
            if bytes.is_empty() {
                return Ok(printed_any);
            }
            self.offset = from + bytes.len() as u64;
            self.write(&bytes);
            printed_any = true;
        }
    }

    /// Like [`LogReader::print`], but falls back to the archived copy if nothing can be read from
    /// the node.
    async fn print_or_use_archive(&mut self, outputs: &OutputClient) -> CliResult<bool> {
        let error = match self.print(outputs).await {
            Err(error) if self.offset == 0 => error,
            printed => return printed,
        };
        let filter = LogFilter { run: Some(self.run.clone()), ..LogFilter::default() };
        let job = parse_run(&self.run).map_or("", |(job, _)| job);
        let page = outputs.search_archive(job, &filter).await.ok().flatten();
        let Some(page) = page.filter(|page| !page.lines.is_empty()) else { return Err(error) };
        let stream = self.stream;
        let lines: Vec<_> = page.lines.into_iter().filter(|line| line.stream == stream).collect();
        if !lines.is_empty() {
            note(&format!("{error}; printing the archived copy, which may be incomplete"));
        }
        for line in &lines {
            self.write(format!("{}\n", line.text).as_bytes());
        }
        Ok(!lines.is_empty())
    }

    fn write(&mut self, bytes: &[u8]) {
        if self.prefix.is_empty() {
            return write_stream(self.to, bytes);
        }
        self.partial_line.extend_from_slice(bytes);
        while let Some(end) = self.partial_line.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.partial_line.drain(..=end).collect();
            write_stream(self.to, &[self.prefix.as_bytes(), &line].concat());
        }
    }

    /// Flushes the last line if it has no newline.
    fn finish(&mut self) {
        if !self.partial_line.is_empty() {
            self.partial_line.push(b'\n');
            let rest = std::mem::take(&mut self.partial_line);
            write_stream(self.to, &[self.prefix.as_bytes(), &rest].concat());
        }
    }
}

pub(super) fn write_stream(stream: OutputStream, bytes: &[u8]) {
    let written = match stream {
        OutputStream::Stdout => {
            std::io::stdout().write_all(bytes).and_then(|()| std::io::stdout().flush())
        }
        OutputStream::Stderr => std::io::stderr().write_all(bytes),
    };
    if written.is_err_and(|e| e.kind() == std::io::ErrorKind::BrokenPipe) {
        // The reader closed the pipe.
        std::process::exit(EXIT_FAILED);
    }
}

/// Returns a channel with the current job state and its updates. Retries while a member is
/// unavailable; any other error on the first read is fatal.
pub(super) async fn watch_views(
    connect: &ConnectArgs,
    jobs: &JobClient,
) -> CliResult<watch::Receiver<JobSnapshot>> {
    let views = tokio::time::timeout(Duration::from_secs(connect.timeout), jobs.watch()).await;
    let views = views.map_err(|_| format!("no endpoint answers within {} s", connect.timeout))?;
    views.map_err(|e| e.to_string())
}

/// A job whose output is being streamed.
struct JobFollower {
    outputs: OutputClient,
    name: String,
    /// Keyed by task number and whether the stream is stderr.
    readers: BTreeMap<(u32, bool), LogReader>,
    /// Whether to merge both streams into stdout.
    merge_streams: bool,
    /// The last message for each task, and for the job as a whole (`None`).
    last_messages: BTreeMap<Option<u32>, String>,
    started: Instant,
}

impl JobFollower {
    /// Prints new output from all tasks.
    async fn print(&mut self, view: &JobSnapshot, job: &JobRecord, is_final: bool) {
        for (task, is_stderr) in (0..job.job.count).flat_map(|task| [(task, false), (task, true)]) {
            let Some((address, run)) = view.output_location(&self.name, task) else { continue };
            let stream = if is_stderr { OutputStream::Stderr } else { OutputStream::Stdout };
            let prefix = if job.job.count > 1 { format!("{task}| ") } else { String::new() };
            let to = if self.merge_streams { OutputStream::Stdout } else { stream };
            let new_reader = || LogReader::new((address, run.clone()), stream, to, prefix);
            let reader = match self.readers.entry((task, is_stderr)) {
                Entry::Occupied(known) if known.get().run == run => known.into_mut(),
                // The task was restarted, so read the new run from the start.
                Entry::Occupied(mut old) => {
                    old.get_mut().finish();
                    old.insert(new_reader());
                    old.into_mut()
                }
                Entry::Vacant(none) => none.insert(new_reader()),
            };
            // Only `job logs` falls back to the archive: `job run` must not appear to succeed with
            // partial output.
            let printed = if is_final && self.merge_streams {
                reader.print_or_use_archive(&self.outputs).await
            } else {
                reader.print(&self.outputs).await
            };
            match printed {
                // Both streams fail for the same reason; report it once.
                Err(reason) if is_final && self.last_messages.get(&Some(task)) != Some(&reason) => {
                    note(&reason);
                    self.last_messages.insert(Some(task), reason);
                }
                Err(_) => {}
                _ if is_final => reader.finish(),
                _ => {}
            }
        }
    }

    /// Reports why the job is waiting, and task restarts and failures, without repeats.
    fn report(&mut self, view: &JobSnapshot, stored_job: &Stored<JobRecord>) {
        let job = &stored_job.record;
        let mut report = |about: Option<u32>, message: String| {
            if self.last_messages.get(&about) != Some(&message) {
                note(&message);
                self.last_messages.insert(about, message);
            }
        };
        // Most jobs start immediately.
        if self.started.elapsed() > REPORT_DELAY
            && let Some(reason) = view.explain_pending(stored_job)
        {
            report(
                None,
                format!(
                    "job {} is pending\n{}",
                    self.name,
                    show::indent(&reason.to_string(), "  ")
                ),
            );
        }
        for number in 0..job.job.count {
            let Some(task) = view.task(&self.name, number) else { continue };
            match (&task.state, task.attempts.last()) {
                (TaskState::Ended { end, node, .. }, _) if !end.is_success() => {
                    report(Some(number), format!("{}/{number} on {node}: {end}", self.name));
                }
                (TaskState::Ended { .. }, _) | (_, None) => {}
                (_, Some(before)) => {
                    let (name, run) = (&self.name, task.attempts.len() + 1);
                    let node = &before.node;
                    let message = format!(
                        "{name}/{number} restarted (run {run}); previous run on {node}: {before}"
                    );
                    report(Some(number), message);
                }
            }
        }
    }
}

/// Streams a job's output until all tasks have ended, and returns the exit code.
pub(super) async fn follow_until_done(
    connect: &ConnectArgs,
    jobs: &JobClient,
    name: &str,
) -> CliResult<i32> {
    let mut views = watch_views(connect, &jobs.for_job(name)).await?;
    let (readers, last_messages) = (BTreeMap::new(), BTreeMap::new());
    let mut follower = JobFollower {
        outputs: OutputClient::new(connect),
        name: name.into(),
        readers,
        merge_streams: false,
        last_messages,
        started: Instant::now(),
    };
    let mut interrupted = false;
    loop {
        let view = views.borrow_and_update().clone();
        let stored_job = view.jobs.get(name);
        let stored_job = stored_job.ok_or_else(|| format!("job {name:?} was deleted"))?;
        let has_ended = view.has_ended(&stored_job.record);
        follower.print(&view, &stored_job.record, has_ended).await;
        follower.report(&view, stored_job);
        if has_ended {
            let lost: u64 = follower.readers.values().map(|reader| reader.lost_bytes).sum();
            let code = if interrupted {
                EXIT_INTERRUPTED
            } else {
                job_exit_code(&view, &stored_job.record)
            };
            if lost > 0 && code == 0 {
                note(
                    "the job has finished, but some output was dropped because it arrived too \
                     fast: make the job write to a file or a bucket",
                );
                return Ok(EXIT_FAILED);
            }
            return Ok(code);
        }
        tokio::select! {
            _ = views.changed() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            _ = tokio::signal::ctrl_c() => {
                if interrupted {
                    return Ok(EXIT_INTERRUPTED);
                }
                interrupted = true;
                note("stopping the job; interrupt again to exit without waiting");
                with_timeout(connect, jobs.stop(name)).await?;
            }
        }
    }
}

/// Waits until all tasks of a stopped job have ended. They may first drain their connections and
/// use their grace period, so the timeout starts after that.
pub(super) async fn wait_ended(connect: &ConnectArgs, jobs: &JobClient, name: &str) -> CliResult {
    let started = Instant::now();
    loop {
        let view = with_timeout(connect, jobs.for_job(name).view()).await?;
        let Some(known) = view.jobs.get(name).filter(|known| !view.has_ended(&known.record)) else {
            return Ok(());
        };
        let limit = known.record.specs().map(|job| job.stop.time_limit()).max().unwrap_or_default();
        if started.elapsed().saturating_sub(limit) > Duration::from_secs(connect.timeout) {
            note(&format!(
                "job {name} is still stopping: see {} for the reason",
                synod_advice::job_status(name)
            ));
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns a finished job's exit code: that of its only task, or 1 if any task failed.
fn job_exit_code(view: &JobSnapshot, job: &JobRecord) -> i32 {
    let task_exit_code = |number| match view.task(&job.job.name, number).map(|task| &task.state) {
        Some(TaskState::Ended { end: RunEnd::Exited { code }, .. }) => *code,
        Some(TaskState::Ended { end: RunEnd::Signalled { signal }, .. }) => 128 + signal,
        _ => EXIT_FAILED,
    };
    match job.job.count {
        1 => task_exit_code(0),
        count => i32::from((0..count).any(|number| task_exit_code(number) != 0)),
    }
}

/// Prints a job's logs, following them if `follow` is set. By default, prints all instances of a
/// service, or one stream of one task of a batch job.
pub(super) async fn print_logs(
    connect: &ConnectArgs,
    jobs: &JobClient,
    name: &str,
    (task, is_stderr): (Option<u32>, bool),
    follow: bool,
) -> CliResult {
    let view = with_timeout(connect, jobs.view()).await?;
    let Some(known) = view.jobs.get(name) else {
        // The archive may have outlived the job.
        return SearchArgs::default().run(connect, jobs, name, (task, is_stderr), false).await;
    };
    if known.record.job.is_service && task.is_none() && !is_stderr {
        return service_logs(connect, jobs, name, follow).await;
    }
    let name = if known.record.job.schedule.is_some() {
        let latest = view.runs_of(name).pop().ok_or_else(|| format!("{name} has not run yet"))?;
        latest.record.job.name.as_str()
    } else {
        name
    };
    let stream = if is_stderr { OutputStream::Stderr } else { OutputStream::Stdout };
    task_logs(connect, jobs, (name, task.unwrap_or(0)), stream, follow).await
}

/// Prints the output of earlier runs of a task, or of all instances of a service.
pub(super) async fn print_earlier_runs(
    connect: &ConnectArgs,
    view: &JobSnapshot,
    name: &str,
    (task, is_stderr): (Option<u32>, bool),
) -> CliResult {
    let stored_job =
        view.jobs.get(name).ok_or_else(|| JobError::NotFound(name.into()).to_string())?;
    let job = &stored_job.record.job;
    let (tasks, streams) = match (task, is_stderr) {
        (None, false) if job.is_service => {
            (0..=job.count, &[OutputStream::Stdout, OutputStream::Stderr][..])
        }
        (task, false) => (task.unwrap_or(0)..=task.unwrap_or(0), &[OutputStream::Stdout][..]),
        (task, true) => (task.unwrap_or(0)..=task.unwrap_or(0), &[OutputStream::Stderr][..]),
    };
    let outputs = OutputClient::new(connect);
    let mut printed_any = false;
    for (number, task) in tasks.filter_map(|number| Some((number, view.task(name, number)?))) {
        for before in &task.attempts {
            printed_any = true;
            note(&format!(
                "{name}/{number} {}",
                show::format_earlier_run(&stored_job.record, before)
            ));
            let Some(output) = before.output_location(name, number) else { continue };
            for stream in streams {
                let mut reader =
                    LogReader::new(output.clone(), *stream, OutputStream::Stdout, String::new());
                // Other runs may be on nodes that are still up.
                if let Err(reason) = reader.print_or_use_archive(&outputs).await {
                    note(&reason);
                    break;
                }
            }
        }
    }
    if printed_any {
        Ok(())
    } else {
        Err(format!("no earlier run found: {} shows the latest run", synod_advice::job_logs(name)))
    }
}

async fn service_logs(
    connect: &ConnectArgs,
    jobs: &JobClient,
    name: &str,
    follow: bool,
) -> CliResult {
    let mut views = watch_views(connect, jobs).await?;
    let (readers, last_messages) = (BTreeMap::new(), BTreeMap::new());
    let mut follower = JobFollower {
        outputs: OutputClient::new(connect),
        name: name.into(),
        readers,
        merge_streams: true,
        last_messages,
        started: Instant::now(),
    };
    loop {
        let view = views.borrow_and_update().clone();
        let stored_job =
            view.jobs.get(name).ok_or_else(|| JobError::NotFound(name.into()).to_string())?;
        let is_done = !follow || view.has_ended(&stored_job.record);
        follower.print(&view, &stored_job.record, is_done).await;
        if is_done {
            if follower.readers.is_empty() {
                note(&format!(
                    "no instance of {name} has run yet: see {} for the reason",
                    synod_advice::job_status(name)
                ));
            }
            return Ok(());
        }
        tokio::select! {
            _ = views.changed() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

async fn task_logs(
    connect: &ConnectArgs,
    jobs: &JobClient,
    (name, task): (&str, u32),
    stream: OutputStream,
    follow: bool,
) -> CliResult {
    let mut views = watch_views(connect, jobs).await?;
    let outputs = OutputClient::new(connect);
    let mut reader: Option<LogReader> = None;
    loop {
        let view = views.borrow_and_update().clone();
        let Some(known) = view.jobs.get(name) else {
            return Err(JobError::NotFound(name.into()).to_string());
        };
        if task >= known.record.job.count {
            return Err(format!(
                "task out of range: job {name:?} has tasks 0 to {}",
                known.record.job.count - 1
            ));
        }
        let has_ended = view.has_ended(&known.record);
        if let Some((address, run)) = view.output_location(name, task) {
            if reader.as_ref().is_none_or(|reader| reader.run != run) {
                reader = Some(LogReader::new(
                    (address, run),
                    stream,
                    OutputStream::Stdout,
                    String::new(),
                ));
            }
            match &mut reader {
                Some(reader) if has_ended || !follow => {
                    reader.print_or_use_archive(&outputs).await?
                }
                Some(reader) => reader.print(&outputs).await?,
                None => false,
            };
        } else if !follow {
            let state = show::format_task_state(&view, &known.record, task);
            return Err(format!("task {task} of job {name:?} has written nothing: it {state}"));
        }
        if has_ended || !follow {
            return Ok(());
        }
        tokio::select! {
            _ = views.changed() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}
