//! Displays a job's progress and result.

pub(super) use crate::count;
use serde_json::json;
use std::io::{IsTerminal, Write};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_cli_base::{note, printable};
use synod_formats::{format_age, format_bytes};
use synod_mapreduce::{
    BadRecord, FailureCause, InputSplit, JobTotals, Phase, Plan, TaskFailure, TaskId, TaskTracker,
};
use synod_mapreduce_runner::{ProgressObserver, StatsWriter, WorkDir, locate_line};

/// Refresh interval of the progress line.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of failed attempts reported individually.
const RETRIES_SHOWN: u32 = 5;
/// Interval between progress lines in Hadoop-style logs.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The output format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OutputStyle {
    /// Human-readable text.
    Text,
    /// JSON for programs.
    Json,
    /// Hadoop's log format, for its users and for programs that parse it.
    Hadoop,
}

/// A job's progress display.
pub struct Screen {
    /// The job's summary, saved for later analysis.
    pub stats: StatsWriter,
    input_bytes: u64,
    task_counts: (u32, u32),
    style: OutputStyle,
    job_id: String,
    /// Whether to draw a live progress line.
    is_terminal: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    totals: JobTotals,
    /// Bytes read by mappers and by reducers.
    bytes_read: [u64; 2],
    /// Number of running speculative attempts.
    speculative: usize,
    drawn_at: Option<Instant>,
    percent: Option<[u64; 2]>,
    /// Number of failed attempts.
    retries: u32,
    logged_at: Option<Instant>,
    /// Whether a progress line is on screen.
    line_visible: bool,
}

impl Screen {
    pub fn new(plan: &Plan, style: OutputStyle) -> Screen {
        if style == OutputStyle::Hadoop {
            log_line("mapreduce.Job", &format!("Running job: {}", plan.id));
        }
        Screen {
            stats: StatsWriter::new(plan),
            input_bytes: plan.splits.iter().map(InputSplit::bytes).sum(),
            task_counts: (plan.maps(), plan.job.reduces),
            style,
            job_id: plan.id.clone(),
            is_terminal: std::io::stderr().is_terminal() && style != OutputStyle::Hadoop,
            state: Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Redraws the progress line if a refresh is due.
    fn show(&self, state: &mut State) {
        if self.is_terminal && state.drawn_at.is_none_or(|time| time.elapsed() > REFRESH_INTERVAL) {
            state.drawn_at = Some(Instant::now());
            state.line_visible = true;
            let line =
                format_progress(state, self.input_bytes, self.task_counts, self.stats.elapsed());
            let _ = write!(std::io::stderr(), "\r\x1b[K{line}");
        }
    }

    fn clear(state: &mut State) {
        if std::mem::take(&mut state.line_visible) {
            let _ = write!(std::io::stderr(), "\r\x1b[K");
        }
    }

    /// Clears the progress line.
    pub fn clear_progress(&self) {
        Screen::clear(&mut self.state());
    }

    /// Updates the display with the totals of finished tasks and the bytes read by running ones.
    pub fn update_totals(&self, totals: JobTotals, running: [u64; 2], speculative: usize) {
        let mut state = self.state();
        let read = [totals.map.read + running[0], totals.reduce.read + running[1]];
        state.bytes_read = [state.bytes_read[0].max(read[0]), state.bytes_read[1].max(read[1])];
        state.speculative = speculative;
        state.totals = totals;
        if self.style == OutputStyle::Hadoop {
            self.log_percent(&mut state);
        }
        self.show(&mut state);
    }

    /// Logs progress in Hadoop's format if it has changed.
    fn log_percent(&self, state: &mut State) {
        let percent = |done: u32, total: u32| u64::from(done) * 100 / u64::from(total.max(1));
        let (totals, (maps, reduces)) = (&state.totals, self.task_counts);
        let percents = [percent(totals.maps, maps), percent(totals.reduces, reduces)];
        let due = state.logged_at.is_none_or(|time| time.elapsed() > LOG_INTERVAL);
        if (due || percents.contains(&100)) && state.percent.replace(percents) != Some(percents) {
            state.logged_at = Some(Instant::now());
            log_line("mapreduce.Job", &format!(" map {}% reduce {}%", percents[0], percents[1]));
        }
    }

    /// Reports a failed attempt that will be retried.
    pub fn report_retry(&self, failure: &TaskFailure) {
        if self.style == OutputStyle::Hadoop {
            return self.log_failed_attempt(failure, &format_cause(&failure.cause));
        }
        let mut state = self.state();
        Screen::clear(&mut state);
        state.retries += 1;
        match state.retries {
            ..=RETRIES_SHOWN => {
                let reason = format_cause(&failure.cause);
                note(&format!("{} failed and will be retried: {reason}", failure.task));
            }
            count if count == RETRIES_SHOWN + 1 => note("more tasks failed and will be retried"),
            _ => {}
        }
    }

    fn log_failed_attempt(&self, failure: &TaskFailure, reason: &str) {
        let letter = if failure.task.kind == Phase::Map { 'm' } else { 'r' };
        let run = self.job_id.trim_start_matches("job_");
        let number = failure.task.number;
        let attempt = format!("attempt_{run}_{letter}_{number:06}_{}", failure.attempt);
        log_line(
            "mapreduce.Job",
            &format!("Task Id : {attempt}, Status : FAILED\nError: {reason}"),
        );
    }

    /// Logs the counters in Hadoop's format.
    fn log_counters(&self, totals: &JobTotals) {
        let mut sum = totals.map.clone();
        sum.add(&totals.reduce);
        let builtin_counters = [
            ("Map output records", totals.map.lines),
            ("Reduce output records", totals.reduce.lines),
        ];
        let builtin_counters =
            builtin_counters.map(|(name, count)| (name.to_owned(), count as i64));
        sum.counters.entry("Map-Reduce Framework".into()).or_default().extend(builtin_counters);
        let count: usize = sum.counters.values().map(|names| names.len()).sum();
        let mut text = format!("Counters: {count}");
        for (group, names) in &sum.counters {
            text += &format!("\n\t{}", printable(group));
            names.iter().for_each(|(name, n)| text += &format!("\n\t\t{}={n}", printable(name)));
        }
        log_line("mapreduce.Job", &text);
    }

    /// Reports the job's success.
    pub fn report_success(&self, totals: &JobTotals, output: &str) {
        self.clear_progress();
        let elapsed = self.stats.elapsed();
        let final_phase = if self.task_counts.1 == 0 { &totals.map } else { &totals.reduce };
        if self.style == OutputStyle::Hadoop {
            log_line("mapreduce.Job", &format!("Job {} completed successfully", self.job_id));
            return self.log_counters(totals);
        }
        if self.style == OutputStyle::Json {
            let took_ms = elapsed.as_millis() as u64;
            println!("{}", json!({ "output": output, "took_ms": took_ms, "totals": totals }));
            return;
        }
        let (maps, reduces) = self.task_counts;
        println!(
            "{}: {}, {}; {} and {} in {:.1} s",
            printable(output),
            count(final_phase.lines, "line"),
            format_bytes(final_phase.written),
            count(maps.into(), "map"),
            count(reduces.into(), "reducer"),
            elapsed.as_secs_f64()
        );
        let counters = [&totals.map, &totals.reduce].map(|sum| &sum.counters);
        for (group, names) in counters.into_iter().flatten() {
            for (name, count) in names {
                println!("  {}, {}: {count}", printable(group), printable(name));
            }
        }
    }

    /// Reports the job's failure.
    pub fn report_failure(&self, plan: &Plan, failure: &TaskFailure) {
        self.clear_progress();
        let description = format_failure(plan, failure);
        if self.style == OutputStyle::Json {
            println!("{}", json!({ "failed": failure }));
        }
        if self.style == OutputStyle::Hadoop {
            self.log_failed_attempt(failure, &description);
            log_line("mapreduce.Job", &format!("Job {} failed", self.job_id));
        } else {
            note(&format!("the job has failed at {description}"));
        }
        if let FailureCause::Program(_) = failure.cause {
            let directory = || WorkDir::for_plan(plan).output().display().to_string();
            let replay = synod_advice::mapreduce_replay(
                plan.bucket.clone().unwrap_or_else(directory),
                failure.task,
            );
            note(&format!("to rerun that task: {replay}"));
        }
    }
}

impl ProgressObserver for Screen {
    fn on_log(&self, task: TaskId, line: &[u8]) {
        // Programs that parse Hadoop's log expect no task output in it.
        if self.style == OutputStyle::Hadoop {
            return;
        }
        let mut state = self.state();
        Screen::clear(&mut state);
        let _ =
            writeln!(std::io::stderr(), "{task}| {}", printable(&String::from_utf8_lossy(line)));
    }

    fn on_read(&self, task: TaskId, bytes: u64) {
        let mut state = self.state();
        state.bytes_read[usize::from(task.kind == Phase::Reduce)] += bytes;
        self.show(&mut state);
    }

    fn on_attempt_end(&self, tasks: &TaskTracker, failure: Option<&TaskFailure>) {
        if let Some(failure) = failure.filter(|_| !tasks.has_failed()) {
            self.report_retry(failure);
        }
        self.stats.write(tasks.reports());
        self.update_totals(tasks.totals(), tasks.bytes_in_progress(), tasks.backup_count());
    }
}

/// Writes a line in Hadoop's log format.
pub fn log_line(logger: &str, message: &str) {
    let now = humantime::format_rfc3339_seconds(std::time::SystemTime::now()).to_string();
    let (date, time) = now.trim_end_matches('Z').split_once('T').unwrap_or_default();
    let date = date.get(2..).unwrap_or_default().replace('-', "/");
    let _ = writeln!(std::io::stderr(), "{date} {time} INFO {logger}: {message}");
}

/// Formats a line like `map 37/120, reduce 0/8, 391.0 MiB/s, 2 min left`.
fn format_progress(
    state: &State,
    input_bytes: u64,
    (maps, reduces): (u32, u32),
    elapsed: Duration,
) -> String {
    let totals = &state.totals;
    let [mapped, reduced] = state.bytes_read;
    let mut line = format!("map {}/{maps}, reduce {}/{reduces}", totals.maps, totals.reduces);
    if state.speculative > 0 {
        line += &format!(", {} twice", count(state.speculative as u64, "task"));
    }
    // Estimate the reducers' input from the mappers' output ratio so far.
    let output_ratio = totals.map.written as f64 / totals.map.read.max(1) as f64;
    let to_reduce = if reduces > 0 { input_bytes as f64 * output_ratio } else { 0.0 };
    let done = (mapped + reduced) as f64;
    let remaining = (input_bytes as f64 + to_reduce - done).max(0.0);
    if elapsed.as_secs() > 0 && done > 0.0 {
        let rate = done / elapsed.as_secs_f64();
        line += &format!(", {}/s", format_bytes(rate as u64));
        if totals.maps > 0 {
            line += &format!(", {} left", format_age((remaining / rate * 1e3).round() as u64));
        }
    }
    line
}

/// Formats a failure cause as one line.
fn format_cause(cause: &FailureCause) -> String {
    match cause {
        FailureCause::Program(broken) => format!("the {}: {}", broken.role, broken.exit_reason),
        FailureCause::Lost { map, error } => format!("the output of m-{map:05}: {error}"),
        FailureCause::Final { error } | FailureCause::Other { error } => printable(error),
    }
}

/// Describes a map task's input.
fn describe_input(split: &InputSplit) -> String {
    match &split.0[..] {
        [] => "nothing".into(),
        [one] => printable(&one.path),
        [first, .., last] => {
            let paths = [first, last].map(|piece| printable(&piece.path));
            format!("{} files, from {} to {}", split.0.len(), paths[0], paths[1])
        }
    }
}

/// Formats a failure in full detail.
pub fn format_failure(plan: &Plan, failure: &TaskFailure) -> String {
    let task = failure.task;
    let mut text = format!("{task}: {}", format_cause(&failure.cause));
    let split = plan.splits.get(task.number as usize).filter(|_| task.kind == Phase::Map);
    let FailureCause::Program(broken) = &failure.cause else { return text };
    text += &format!("\n  command: {}", printable(&broken.command.join(" ")));
    if let Some(BadRecord { line, text: input, .. }) = &broken.record {
        let location =
            match split.map(|split| (split, locate_line(split, *line), split.single_range())) {
                Some((_, Some((piece, line)), _)) => {
                    format!("line {line} of {}", printable(&piece.path))
                }
                Some((_, None, Some(piece))) => {
                    format!("line {line} after byte {} of {}", piece.start, printable(&piece.path))
                }
                Some((split, None, None)) => format!("line {line} of {}", describe_input(split)),
                None => format!("line {line} of its sorted input"),
            };
        let input = if input.is_empty() { "(an empty line)".into() } else { printable(input) };
        text += &format!("\n  the task had read up to {location}:\n    {input}");
    } else if let Some(split) = split {
        text += &format!("\n  input: {}", describe_input(split));
    }
    if !broken.stderr.is_empty() {
        text += "\n  stderr (last lines):";
        broken.stderr.iter().for_each(|line| text += &format!("\n    {}", printable(line)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_mapreduce::TaskReport;

    #[test]
    fn progress_estimates_the_remaining_time() {
        let map = TaskReport { read: 50_000_000, written: 25_000_000, ..TaskReport::default() };
        let totals = JobTotals { maps: 1, map, ..JobTotals::default() };
        let state = State { totals, bytes_read: [50_000_000, 0], ..State::default() };
        let line = format_progress(&state, 400_000_000, (8, 2), Duration::from_secs(10));
        // 350 MB of the input are left, and 200 MB for the reducers.
        assert_eq!(line, "map 1/8, reduce 0/2, 4.8 MiB/s, 110 s left");
    }
}
