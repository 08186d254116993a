//! Streams a job's output.

use super::output::Outputs;
use super::{show, within};
use crate::Outcome;
use crate::client::Connect;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::Write;
use std::time::{Duration, Instant};
use synod_agent::note;
use synod_client::{Error, address_of};
use synod_jobs::output::Stream;
use synod_jobs::{End, JobRecord, Jobs, Known, Refused, TaskState, View};
use synod_server::jobs::FROM;
use tokio::sync::watch;

/// Polling interval for new output.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Delay before reporting that a job is waiting.
const QUIET: Duration = Duration::from_millis(500);
/// Timeout for a node's response.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// Exit codes for a job that failed without one, and for an interrupted job.
const FAILED: i32 = 1;
const INTERRUPTED: i32 = 130;

/// A reader for one output stream of one task run.
struct Reader {
    address: String,
    /// The run ID, `JOB.NUMBER.TOKEN`.
    run: String,
    stream: Stream,
    /// The local stream to print to.
    to: Stream,
    at: u64,
    /// Prefix for each line.
    mark: String,
    /// Buffered partial line, used only with a prefix.
    open: Vec<u8>,
    /// Bytes that the node discarded before they were read.
    lost: u64,
}

impl Reader {
    fn new((address, run): (String, String), stream: Stream, to: Stream, mark: String) -> Reader {
        Reader { address, run, stream, to, at: 0, mark, open: Vec::new(), lost: 0 }
    }

    /// Prints all available output, and returns whether there was any.
    async fn print(&mut self, outputs: &Outputs) -> Outcome<bool> {
        let mut any = false;
        loop {
            let asked = outputs.read(&self.address, &self.run, self.stream, self.at);
            let unreached = |e| {
                let node = address_of(&self.address);
                format!("the node at {node} keeps this output and does not answer: {e}")
            };
            let answer = tokio::time::timeout(ANSWER_WITHIN, asked).await;
            let answer = answer.map_err(|_| unreached("too late".into()))?;
            let (status, head, bytes) = answer.map_err(|e| unreached(e.to_string()))?;
            if status != 200 {
                return Err(String::from_utf8_lossy(&bytes).trim_end().to_owned());
            }
            let from = head.lines().find_map(|line| {
                let (name, value) = line.split_once(':')?;
                name.eq_ignore_ascii_case(FROM).then(|| value.trim().parse::<u64>().ok())?
            });
            let from = from.ok_or("a node's answer does not say where output begins")?;
            if from > self.at {
                note(&format!("{} bytes of {} are not kept any more", from - self.at, self.run));
                self.lost += from - self.at;
            }
            if bytes.is_empty() {
                return Ok(any);
            }
            self.at = from + bytes.len() as u64;
            self.write(&bytes);
            any = true;
        }
    }

    fn write(&mut self, bytes: &[u8]) {
        if self.mark.is_empty() {
            return put(self.to, bytes);
        }
        self.open.extend_from_slice(bytes);
        while let Some(end) = self.open.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.open.drain(..=end).collect();
            put(self.to, &[self.mark.as_bytes(), &line].concat());
        }
    }

    /// Flushes the last line if it has no newline.
    fn finish(&mut self) {
        if !self.open.is_empty() {
            self.open.push(b'\n');
            let rest = std::mem::take(&mut self.open);
            put(self.to, &[self.mark.as_bytes(), &rest].concat());
        }
    }
}

fn put(stream: Stream, bytes: &[u8]) {
    let written = match stream {
        Stream::Stdout => {
            std::io::stdout().write_all(bytes).and_then(|()| std::io::stdout().flush())
        }
        Stream::Stderr => std::io::stderr().write_all(bytes),
    };
    if written.is_err_and(|e| e.kind() == std::io::ErrorKind::BrokenPipe) {
        // The reader closed the pipe.
        std::process::exit(FAILED);
    }
}

/// Returns a channel with the current job state and its updates. Retries while a member is
/// unavailable; any other error on the first read is fatal.
pub(super) async fn views(connect: &Connect, jobs: &Jobs) -> Outcome<watch::Receiver<View>> {
    let mut mirror = jobs.follow();
    let first = async {
        loop {
            match mirror.changed().await {
                Err(Error::Unavailable(_)) => tokio::time::sleep(LOOK_EVERY).await,
                known => return known.map_err(|e| e.to_string()),
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(connect.timeout), first)
        .await
        .map_err(|_| format!("no endpoint answers within {} s", connect.timeout))??;
    let (tell, told) = watch::channel(View::of(mirror.entries()));
    tokio::spawn(async move {
        while !tell.is_closed() {
            match mirror.changed().await {
                Ok(()) => drop(tell.send_replace(View::of(mirror.entries()))),
                Err(_) => tokio::time::sleep(LOOK_EVERY).await,
            }
        }
    });
    Ok(told)
}

/// A job whose output is being streamed.
struct Followed {
    outputs: Outputs,
    name: String,
    /// Keyed by task number and whether the stream is stderr.
    readers: BTreeMap<(u32, bool), Reader>,
    /// Whether to merge both streams into stdout.
    together: bool,
    /// The last message for each task, and for the job as a whole (`None`).
    said: BTreeMap<Option<u32>, String>,
    since: Instant,
}

impl Followed {
    /// Prints new output from all tasks.
    async fn print(&mut self, view: &View, job: &JobRecord, over: bool) {
        for (task, is_error) in (0..job.job.count).flat_map(|task| [(task, false), (task, true)]) {
            let Some((address, run)) = view.output_of(&self.name, task) else { continue };
            let stream = if is_error { Stream::Stderr } else { Stream::Stdout };
            let mark = if job.job.count > 1 { format!("{task}| ") } else { String::new() };
            let to = if self.together { Stream::Stdout } else { stream };
            let new = || Reader::new((address, run.clone()), stream, to, mark);
            let reader = match self.readers.entry((task, is_error)) {
                Entry::Occupied(known) if known.get().run == run => known.into_mut(),
                // The task was restarted, so read the new run from the start.
                Entry::Occupied(mut old) => {
                    old.get_mut().finish();
                    old.insert(new());
                    old.into_mut()
                }
                Entry::Vacant(none) => none.insert(new()),
            };
            match reader.print(&self.outputs).await {
                // Both streams fail for the same reason; report it once.
                Err(why) if over && self.said.get(&Some(task)) != Some(&why) => {
                    note(&why);
                    self.said.insert(Some(task), why);
                }
                Err(_) => {}
                _ if over => reader.finish(),
                _ => {}
            }
        }
    }

    /// Reports why the job is waiting, and task restarts and failures, without repeats.
    fn tell(&mut self, view: &View, known: &Known<JobRecord>) {
        let job = &known.record;
        let mut say = |about: Option<u32>, words: String| {
            if self.said.get(&about) != Some(&words) {
                note(&words);
                self.said.insert(about, words);
            }
        };
        // Most jobs start immediately.
        if self.since.elapsed() > QUIET
            && let Some(why) = view.why(known)
        {
            say(
                None,
                format!("job {} waits\n{}", self.name, show::indented(&why.to_string(), "  ")),
            );
        }
        for number in 0..job.job.count {
            let Some(task) = view.task(&self.name, number) else { continue };
            match (&task.state, task.before.last()) {
                (TaskState::Ended { end, node, .. }, _) if !end.is_success() => {
                    say(Some(number), format!("{}/{number} at {node}: {end}", self.name));
                }
                (TaskState::Ended { .. }, _) | (_, None) => {}
                (_, Some(before)) => {
                    let (name, run) = (&self.name, task.before.len() + 1);
                    let node = &before.node;
                    let words = format!("{name}/{number} runs again ({run}); at {node}: {before}");
                    say(Some(number), words);
                }
            }
        }
    }
}

/// Streams a job's output until all tasks have ended, and returns the exit code.
pub(super) async fn to_the_end(connect: &Connect, jobs: &Jobs, name: &str) -> Outcome<i32> {
    let mut views = views(connect, jobs).await?;
    let (readers, said) = (BTreeMap::new(), BTreeMap::new());
    let mut shown = Followed {
        outputs: Outputs::new(connect),
        name: name.into(),
        readers,
        together: false,
        said,
        since: Instant::now(),
    };
    let mut interrupted = false;
    loop {
        let view = views.borrow_and_update().clone();
        let known = view.jobs.get(name);
        let known = known.ok_or_else(|| format!("job {name:?} was deleted"))?;
        let over = view.has_ended(&known.record);
        shown.print(&view, &known.record, over).await;
        shown.tell(&view, known);
        if over {
            let lost: u64 = shown.readers.values().map(|reader| reader.lost).sum();
            let code = if interrupted { INTERRUPTED } else { code(&view, &known.record) };
            if lost > 0 && code == 0 {
                note(
                    "the job is done, but its output came faster than it could be shown, and has gaps: have it \
                     write to a file or a bucket",
                );
                return Ok(FAILED);
            }
            return Ok(code);
        }
        tokio::select! {
            _ = views.changed() => {}
            () = tokio::time::sleep(LOOK_EVERY) => {}
            _ = tokio::signal::ctrl_c() => {
                if interrupted {
                    return Ok(INTERRUPTED);
                }
                interrupted = true;
                note("the job is stopped; interrupt again to leave it alone");
                within(connect, jobs.stop(name)).await?;
            }
        }
    }
}

/// Waits until all tasks of a stopped job have ended.
pub(super) async fn until_ended(connect: &Connect, jobs: &Jobs, name: &str) -> Outcome {
    let begun = Instant::now();
    loop {
        let view = within(connect, jobs.view()).await?;
        if view.jobs.get(name).is_none_or(|known| view.has_ended(&known.record)) {
            return Ok(());
        }
        if begun.elapsed() > Duration::from_secs(connect.timeout) {
            note(&format!("job {name} is still being stopped: `synod job status {name}` says why"));
            return Ok(());
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Returns a finished job's exit code: that of its only task, or 1 if any task failed.
fn code(view: &View, job: &JobRecord) -> i32 {
    let of = |number| match view.task(&job.job.name, number).map(|task| &task.state) {
        Some(TaskState::Ended { end: End::Exited { code }, .. }) => *code,
        Some(TaskState::Ended { end: End::Signalled { signal }, .. }) => 128 + signal,
        _ => FAILED,
    };
    match job.job.count {
        1 => of(0),
        count => i32::from((0..count).any(|number| of(number) != 0)),
    }
}

/// Prints a job's logs, following them if `goes_on` is set. By default, prints all instances of a
/// service, or one stream of one task of a batch job.
pub(super) async fn logs(
    connect: &Connect,
    jobs: &Jobs,
    name: &str,
    (task, is_error): (Option<u32>, bool),
    goes_on: bool,
) -> Outcome {
    let view = within(connect, jobs.view()).await?;
    let known = view.jobs.get(name).ok_or_else(|| Refused::Unknown(name.into()).to_string())?;
    if known.record.job.stays && task.is_none() && !is_error {
        return logs_of_service(connect, jobs, name, goes_on).await;
    }
    let stream = if is_error { Stream::Stderr } else { Stream::Stdout };
    logs_of_task(connect, jobs, (name, task.unwrap_or(0)), stream, goes_on).await
}

/// Prints the output of earlier runs of a task, or of all instances of a service.
pub(super) async fn earlier(
    connect: &Connect,
    view: &View,
    name: &str,
    (task, is_error): (Option<u32>, bool),
) -> Outcome {
    let known = view.jobs.get(name).ok_or_else(|| Refused::Unknown(name.into()).to_string())?;
    let job = &known.record.job;
    let (tasks, streams) = match (task, is_error) {
        (None, false) if job.stays => (0..=job.count, &[Stream::Stdout, Stream::Stderr][..]),
        (task, false) => (task.unwrap_or(0)..=task.unwrap_or(0), &[Stream::Stdout][..]),
        (task, true) => (task.unwrap_or(0)..=task.unwrap_or(0), &[Stream::Stderr][..]),
    };
    let outputs = Outputs::new(connect);
    let mut any = false;
    for (number, task) in tasks.filter_map(|number| Some((number, view.task(name, number)?))) {
        for before in &task.before {
            any = true;
            note(&format!("{name}/{number} {}", show::earlier_run(&known.record, before)));
            let Some(output) = before.output(name, number) else { continue };
            for stream in streams {
                let mut reader =
                    Reader::new(output.clone(), *stream, Stream::Stdout, String::new());
                // Other runs may be on nodes that are still up.
                if let Err(why) = reader.print(&outputs).await {
                    note(&why);
                    break;
                }
            }
        }
    }
    if any {
        Ok(())
    } else {
        Err(format!("no earlier run is known: `synod job logs {name}` shows the latest"))
    }
}

async fn logs_of_service(connect: &Connect, jobs: &Jobs, name: &str, goes_on: bool) -> Outcome {
    let mut views = views(connect, jobs).await?;
    let (readers, said) = (BTreeMap::new(), BTreeMap::new());
    let mut shown = Followed {
        outputs: Outputs::new(connect),
        name: name.into(),
        readers,
        together: true,
        said,
        since: Instant::now(),
    };
    loop {
        let view = views.borrow_and_update().clone();
        let known = view.jobs.get(name).ok_or_else(|| Refused::Unknown(name.into()).to_string())?;
        let over = !goes_on || view.has_ended(&known.record);
        shown.print(&view, &known.record, over).await;
        if over {
            if shown.readers.is_empty() {
                note(&format!(
                    "no instance of {name} has run yet: `synod job status {name}` says why"
                ));
            }
            return Ok(());
        }
        tokio::select! {
            _ = views.changed() => {}
            () = tokio::time::sleep(LOOK_EVERY) => {}
        }
    }
}

async fn logs_of_task(
    connect: &Connect,
    jobs: &Jobs,
    (name, task): (&str, u32),
    stream: Stream,
    goes_on: bool,
) -> Outcome {
    let mut views = views(connect, jobs).await?;
    let outputs = Outputs::new(connect);
    let mut reader: Option<Reader> = None;
    loop {
        let view = views.borrow_and_update().clone();
        let Some(known) = view.jobs.get(name) else {
            return Err(Refused::Unknown(name.into()).to_string());
        };
        if task >= known.record.job.count {
            return Err(format!("job {name:?} has the tasks 0 to {}", known.record.job.count - 1));
        }
        let over = view.has_ended(&known.record);
        if let Some((address, run)) = view.output_of(name, task) {
            if reader.as_ref().is_none_or(|reader| reader.run != run) {
                reader = Some(Reader::new((address, run), stream, Stream::Stdout, String::new()));
            }
            if let Some(reader) = &mut reader {
                reader.print(&outputs).await?;
            }
        } else if !goes_on {
            let state = show::state_of(&view, &known.record, task);
            return Err(format!("task {task} of job {name:?} has written nothing: it {state}"));
        }
        if over || !goes_on {
            return Ok(());
        }
        tokio::select! {
            _ = views.changed() => {}
            () = tokio::time::sleep(LOOK_EVERY) => {}
        }
    }
}
