//! Looks at each task when it is due.

use crate::protocol::{Report, Subject, Totals};
use crate::task::Task;
use rustix::time::{ClockId, clock_gettime};
use std::collections::BTreeMap;
use std::ffi::CString;
use std::io::{self, IsTerminal};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use synod_base::Rng;
use synod_jobs_samples::{Pace, Window};

pub const PROCESS_NAME: &str = "job-sampler";
/// The sampler rests for this multiple of the CPU time that it has used.
const REST_FACTOR: u32 = 19;
/// The least time between two rounds, so that calm tasks share a wake-up.
const REST_MIN: Duration = Duration::from_millis(200);
const TOTALS_INTERVAL: Duration = Duration::from_secs(4);
/// The most time that one look stands for. After a longer stall, the rest is unknown.
const ELAPSED_MAX: Duration = Duration::from_secs(60);

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

struct Sampled {
    subject: Subject,
    task: Task,
    pace: Pace,
    window: Window,
    looked: Instant,
    /// The start of the last look that found a thread.
    seen: Instant,
    due: Instant,
}

impl Sampled {
    fn new(subject: Subject) -> Sampled {
        Sampled {
            subject,
            task: Task::default(),
            pace: Pace::default(),
            window: Window::default(),
            looked: Instant::now(),
            seen: Instant::now(),
            due: Instant::now(),
        }
    }

    fn look(&mut self, rng: &mut Rng) {
        let began = Instant::now();
        let cpu_before = cpu_time();
        let (activities, pause) = self.task.look(&self.subject, self.pace.is_hurried());

        let elapsed_ms = self.looked.elapsed().min(ELAPSED_MAX).as_millis() as u64;
        self.pace.observe(&activities, elapsed_ms, self.subject.has_incident);

        // The window closes first, so that the start of harm is not mixed with the calm before it.
        if self.window.is_due(self.pace.is_hurried()) {
            self.report();
        }
        if !activities.is_empty() {
            self.seen = began;
        }
        self.window.add(activities, elapsed_ms);
        self.looked = Instant::now();

        // A fixed interval could keep meeting the same phase of a periodic program.
        let cost = cpu_time().saturating_sub(cpu_before) + pause;
        let interval_ms = self.pace.next_interval_ms(cost.as_micros() as u64);
        self.due = self.looked
            + Duration::from_millis(rng.between(interval_ms * 3 / 4, interval_ms * 5 / 4));
    }

    fn report(&mut self) {
        let rows = self.window.close();

        // An event that is later than its application's removal would bring that name back.
        let age_ms = self.seen.elapsed().as_millis() as u64;
        let time_ms = synod_clock::now_ms().saturating_sub(age_ms);

        if !rows.is_empty() {
            Report::Samples { run: self.subject.run.clone(), time_ms, rows }.send();
        }
    }
}

#[derive(Default)]
struct Sampler {
    runs: BTreeMap<String, Sampled>,
    looks: u64,
}

impl Sampler {
    fn set_subjects(&mut self, subjects: Vec<Subject>) {
        let mut ended = std::mem::take(&mut self.runs);
        for subject in subjects {
            let mut run =
                ended.remove(&subject.run).unwrap_or_else(|| Sampled::new(subject.clone()));
            if subject.has_incident && !run.subject.has_incident {
                run.due = Instant::now();
            }

            run.subject = subject;
            self.runs.insert(run.subject.run.clone(), run);
        }

        // A run's last seconds may say why it has ended.
        ended.values_mut().for_each(Sampled::report);
    }

    fn look_at_due(&mut self, rng: &mut Rng) {
        let now = Instant::now();
        for run in self.runs.values_mut().filter(|run| run.due <= now) {
            run.look(rng);
            self.looks += 1;
        }
    }

    fn totals(&self) -> Totals {
        Totals {
            looks: self.looks,
            cpu_us: cpu_time().as_micros() as u64,
            hurried: self.runs.values().filter(|run| run.pace.is_hurried()).count() as u64,
            skipped: self.runs.values().map(|run| run.task.skipped() as u64).sum(),
        }
    }
}

/// Samples the subjects that arrive on stdin, until that is closed.
pub fn run_sampler() -> io::Result<()> {
    if io::stdin().is_terminal() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    rustix::thread::set_name(&CString::new(PROCESS_NAME)?)?;

    let (orders, received) = mpsc::sync_channel(1);
    std::thread::Builder::new().spawn(move || {
        io::stdin().lines().map_while(Result::ok).try_for_each(|line| orders.send(line))
    })?;

    let mut sampler = Sampler::default();
    let mut rng = Rng::new(synod_clock::now_ms());
    let mut reported = Instant::now();
    let mut rested = Instant::now();
    loop {
        let due =
            sampler.runs.values().map(|run| run.due).fold(reported + TOTALS_INTERVAL, Ord::min);
        match received.recv_timeout(due.max(rested).saturating_duration_since(Instant::now())) {
            Ok(line) => sampler.set_subjects(serde_json::from_str(&line)?),
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
            Err(RecvTimeoutError::Timeout) => {}
        }
        if Instant::now() < rested {
            continue;
        }

        let cpu_before = cpu_time();
        sampler.look_at_due(&mut rng);
        let rest = cpu_time().saturating_sub(cpu_before) * REST_FACTOR;
        rested = Instant::now() + rest.clamp(REST_MIN, ELAPSED_MAX / 2);

        if reported.elapsed() >= TOTALS_INTERVAL {
            Report::Totals(sampler.totals()).send();
            reported = Instant::now();
        }
    }
}
