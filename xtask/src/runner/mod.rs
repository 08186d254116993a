//! Runs each test in a process of its own, and reports it as passed, skipped or failed.
//!
//! Most tests wait for elections, timeouts and other processes, and need the CPU promptly when they
//! wake up. Tests of pure code only compute, so they run beside the others at the lowest priority.

mod admission;
pub mod costs;
mod cpu_meter;
mod discover;
mod family;
mod outcome;
pub mod scenarios;

pub use discover::{
    ALL_TARGETS, OPTIMIZED, Test, check_schedule, discover, packages_with_feature, test_targets,
};

use admission::Admission;
use costs::{Cost, Costs};
use cpu_meter::CpuMeter;
use discover::Program;
use family::{ProcessFamily, ProcessStat};
use outcome::{Outcome, excerpt};
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use std::ffi::OsString;
use std::io::{Read, Seek};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const COSTLIEST_LISTED: usize = 10;
/// How many tests may run at once for each core, if they also wait for spare CPU time.
const WAITING_TESTS_PER_CORE: usize = 8;
/// Keeps the output of each test that has failed, until it passes.
const FAILURES_DIR: &str = "target/test-failures";
/// A test that runs this long is reported at this interval, so that a hang is visible.
const REMINDER_INTERVAL: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The interval at which a test's processes are searched for their CPU time.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Options for one run of tests.
#[derive(Clone, Copy, Default)]
pub struct Runner<'a> {
    /// Extra environment variables of the tests.
    pub env: &'a [(&'a str, &'a str)],
    /// Makes a missing prerequisite a failure.
    pub strict: bool,
    /// Prints the output of passed tests too.
    pub show_output: bool,
    /// Starts a test with a cluster only while the CPU has time to spare.
    pub waits_for_cpu: bool,
}

struct Finished<'a> {
    test: &'a Test,
    outcome: Outcome,
    cost: Cost,
    /// The lines of its output that say why it has failed.
    excerpt: String,
}

impl Runner<'_> {
    /// Runs the tests and prints a summary. Fails if a test fails, or if there is none.
    pub fn run(&self, tests: &[Test]) -> Result<(), String> {
        if tests.is_empty() {
            return Err("no test matches".into());
        }
        let started = Instant::now();
        let jobs = self.jobs()?;
        println!("running {} tests", tests.len());

        let recorded = Costs::read(&crate::root()).unwrap_or_else(|error| {
            eprintln!("the tests are not ordered by their costs: {error}");
            Costs::default()
        });
        let tests = longest_first(tests, &recorded);

        let (exclusive, shared): (Vec<&Test>, Vec<&Test>) =
            tests.iter().partition(|t| t.is_exclusive());
        let (computing, waiting): (Vec<_>, Vec<_>) = shared.iter().partition(|t| t.is_cpu_bound());
        let mut finished = std::thread::scope(|scope| {
            let background = scope.spawn(|| self.run_pool(&computing, cores()));
            let mut finished = self.run_pool(&waiting, jobs);
            finished.extend(background.join().expect("the runner does not panic"));
            finished
        });
        finished.extend(self.run_pool(&exclusive, 1));

        record_costs(finished.iter());
        self.summarize(finished, started.elapsed())
    }

    fn run_pool<'t>(&self, tests: &[&'t Test], workers: usize) -> Vec<Finished<'t>> {
        let queue = Mutex::new((tests.iter().copied(), Admission::default()));
        let running = AtomicUsize::new(0);
        let next = || {
            let mut queue = queue.lock().expect("the runner does not panic");
            let (tests, admission) = &mut *queue;
            let test = tests.next()?;
            if self.waits_for_cpu && test.starts_clusters() {
                admission.wait(|| running.load(Ordering::Relaxed) == 0);
            }
            running.fetch_add(1, Ordering::Relaxed);
            Some(test)
        };
        let run = |test| {
            let finished = self.run_one(test);
            running.fetch_sub(1, Ordering::Relaxed);
            finished
        };
        let work = || std::iter::from_fn(next).map(run).collect::<Vec<_>>();
        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..workers).map(|_| scope.spawn(work)).collect();
            workers.into_iter().flat_map(|w| w.join().expect("the runner does not panic")).collect()
        })
    }

    fn run_one<'t>(&self, test: &'t Test) -> Finished<'t> {
        let started = Instant::now();
        let mut meter = CpuMeter::default();
        let (outcome, output) = time_limit(test)
            .and_then(|limit| self.execute(test, limit, &mut meter).map_err(|e| e.to_string()))
            .unwrap_or_else(|error| (Outcome::Failed, format!("cannot run the test: {error}\n")));
        let cost = Cost { wall: started.elapsed(), cpu: meter.total() };

        let visible_output =
            if self.show_output || outcome == Outcome::Failed { &*output } else { "" };
        println!(
            "{visible_output}{:<7} {:6.1} s  {test}",
            outcome.label(),
            cost.wall.as_secs_f64()
        );
        let excerpt = if outcome == Outcome::Failed { excerpt(&output) } else { String::new() };
        let finished = Finished { test, outcome, cost, excerpt };

        // A run of clusters is long, and may be interrupted.
        if test.starts_clusters() {
            record_costs([&finished].into_iter());
        }
        if let Err(error) = keep_failure(&finished, &output) {
            eprintln!("cannot write to {FAILURES_DIR}: {error}");
        }
        finished
    }

    /// Returns how many tests may run at once, apart from the CPU-bound ones.
    fn jobs(&self) -> Result<usize, String> {
        let Ok(text) = std::env::var("TEST_JOBS") else {
            return Ok(if self.waits_for_cpu {
                WAITING_TESTS_PER_CORE * cores()
            } else {
                cores() + 1
            });
        };
        let jobs = text.parse().ok().filter(|jobs| *jobs > 0);
        jobs.ok_or_else(|| format!("TEST_JOBS must be a positive number, not {text:?}"))
    }

    /// Returns the test's outcome, and what it printed. Kills the processes of a failed test.
    fn execute(
        &self,
        test: &Test,
        limit: Duration,
        meter: &mut CpuMeter,
    ) -> std::io::Result<(Outcome, String)> {
        let peers = crate::peers::dir(&crate::root());
        let variables = |name: &str| self.variable(name);
        if let Some(reason) = test.scenario().and_then(|s| s.skip_reason(&peers, &variables)) {
            return Ok((Outcome::Skipped(reason), String::new()));
        }

        let mut command = Command::new("nice");
        command.args(["-n", if test.is_cpu_bound() { "19" } else { "0" }]);
        match &test.program {
            Program::Rust { executable } => {
                command.arg(executable).args(["--exact", &test.name, "--nocapture"])
            }
            Program::Python { scenario, synod } => command
                .args(scenario.command(synod, &peers, &variables))
                .env("PYTHONPATH", test.package_dir.join("tests")),
        };

        // A pipe would stay open for as long as any process that the test has left behind.
        let mut log = tempfile::tempfile()?;
        let family = ProcessFamily::of(&mut command);
        let mut child = command
            .env_remove("MALLOC_CONF")
            .envs(self.env.iter().copied())
            .envs(test.protocol.map(|protocol| ("SYNOD_PROTOCOL", protocol)))
            .env("CARGO_MANIFEST_DIR", &test.package_dir)
            .current_dir(&test.package_dir)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log.try_clone()?)
            .spawn()?;
        let status = supervise(test, &mut child, &family, limit, meter)?;

        let mut output = Vec::new();
        log.rewind()?;
        log.read_to_end(&mut output)?;
        let mut output = String::from_utf8_lossy(&output).into_owned();
        let Some(status) = status else {
            output += &format!("the test was killed at its time limit of {limit:?}\n");
            return Ok((Outcome::Failed, output));
        };
        if !status.success() {
            // The servers that it has left behind would starve the other tests.
            family.kill();
            output += &format!("the test ended with {status}\n");
        }

        let outcome = match test.program {
            Program::Rust { .. } => Outcome::from_output(status.success(), &output),
            Program::Python { .. } => Outcome::of_script(status.success(), &output),
        };
        Ok((outcome, output))
    }

    /// Returns a variable of the tests' environment.
    fn variable(&self, name: &str) -> Option<OsString> {
        let extra = self.env.iter().find(|(known, _)| *known == name);
        extra.map(|(_, value)| value.into()).or_else(|| std::env::var_os(name))
    }

    fn summarize(&self, finished: Vec<Finished>, elapsed: Duration) -> Result<(), String> {
        print!("\n{}", costs_of(finished.iter()).table("tests", COSTLIEST_LISTED));
        println!("the run took {:.0} s", elapsed.as_secs_f64());

        let mut skipped = Vec::new();
        let mut failed = Vec::new();
        for Finished { test, outcome, excerpt, .. } in &finished {
            match outcome {
                Outcome::Passed => {}
                // Thousands of lines follow a failure's own output, and CI may keep only the last ones.
                Outcome::Failed => failed.push(format!("{test}{excerpt}")),
                Outcome::Skipped(reason) if self.strict => failed.push(format!("{test}: {reason}")),
                Outcome::Skipped(reason) | Outcome::Ignored(reason) => {
                    skipped.push(format!("{test}: {reason}"));
                }
            }
        }
        if !skipped.is_empty() {
            println!("\nskipped:\n  {}", skipped.join("\n  "));
        }
        let passed = finished.len() - skipped.len() - failed.len();
        println!("\n{passed} passed, {} failed, {} skipped", failed.len(), skipped.len());
        if failed.is_empty() { Ok(()) } else { Err(format!("failed:\n  {}", failed.join("\n  "))) }
    }
}

/// Orders tests so that a run does not end with one long test. A test without a recorded cost may
/// take as long as its limit.
fn longest_first<'t>(tests: &'t [Test], recorded: &Costs) -> Vec<&'t Test> {
    let mut tests = Vec::from_iter(tests);
    tests.sort_by_cached_key(|test| {
        let cost = recorded.0.get(&test.to_string());
        std::cmp::Reverse(cost.map_or_else(|| test.time_limit(), |cost| cost.wall))
    });
    tests
}

fn record_costs<'a>(finished: impl Iterator<Item = &'a Finished<'a>>) {
    static FILE: Mutex<()> = Mutex::new(());
    let _locked = FILE.lock().expect("the runner does not panic");

    // A test that was skipped or has failed did not do all of its work.
    let passed = finished.filter(|test| test.outcome == Outcome::Passed);
    if let Err(error) = costs_of(passed).record(&crate::root()) {
        eprintln!("the tests' costs are not recorded: {error}");
    }
}

fn keep_failure(finished: &Finished, output: &str) -> std::io::Result<()> {
    let dir = crate::root().join(FAILURES_DIR);
    let file = dir.join(format!("{}.log", finished.test).replace([' ', '/'], "_"));
    match finished.outcome {
        Outcome::Failed => std::fs::create_dir_all(dir).and_then(|()| std::fs::write(file, output)),
        Outcome::Passed if file.exists() => std::fs::remove_file(file),
        _ => Ok(()),
    }
}

fn costs_of<'a>(finished: impl Iterator<Item = &'a Finished<'a>>) -> Costs {
    Costs(finished.map(|Finished { test, cost, .. }| (test.to_string(), *cost)).collect())
}

/// Measures a test until it ends, and returns its status. Returns `None` if it was killed at the limit.
fn supervise(
    test: &Test,
    child: &mut Child,
    family: &ProcessFamily,
    limit: Duration,
    meter: &mut CpuMeter,
) -> std::io::Result<Option<ExitStatus>> {
    let pid = Pid::from_child(child);
    let root = pid.as_raw_pid();
    let started = Instant::now();
    let mut next_reminder = REMINDER_INTERVAL;
    let mut next_sample = SAMPLE_INTERVAL;

    // The process stays a zombie, because its times vanish once it is reaped.
    let peek = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    while waitid(WaitId::Pid(pid), peek)?.is_none() {
        let elapsed = started.elapsed();
        if elapsed > next_sample {
            meter.sample(family.recent_members(root, SAMPLE_INTERVAL));
            next_sample = elapsed + SAMPLE_INTERVAL;
        }
        if elapsed > limit {
            family.kill();
            child.kill()?;
            child.wait()?;
            return Ok(None);
        }
        if elapsed > next_reminder {
            println!("running {:6.1} s  {test}", next_reminder.as_secs_f64());
            next_reminder += REMINDER_INTERVAL;
        }
        std::thread::sleep(POLL_INTERVAL.max(elapsed / 100).min(SAMPLE_INTERVAL));
    }

    // Searching all processes would cost more than most short tests do.
    if started.elapsed() > SAMPLE_INTERVAL {
        meter.sample(family.members(Some(root)));
    } else {
        meter.sample(ProcessStat::read(root).map(|stat| (root, stat)).into_iter().collect());
    }
    child.wait().map(Some)
}

fn time_limit(test: &Test) -> Result<Duration, String> {
    let number = |name: &str, default: f64| {
        let Ok(text) = std::env::var(name) else { return Ok(default) };
        let number = text.parse().ok().filter(|number| *number > 0.0);
        number.ok_or_else(|| format!("{name} must be a positive number, not {text:?}"))
    };
    let scaled = test.time_limit().as_secs_f64() * number("TEST_TIME_SCALE", 1.0)?;
    Ok(Duration::try_from_secs_f64(number("TEST_TIME_LIMIT", scaled)?).unwrap_or(Duration::MAX))
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skip_fails_only_a_strict_run() {
        let test = Test::example("synod", "cluster", "a::b");
        let summary = |strict, outcome| {
            let excerpt = excerpt("no leader");
            let finished = Finished { test: &test, outcome, cost: Cost::default(), excerpt };
            Runner { strict, ..Runner::default() }.summarize(vec![finished], Duration::ZERO)
        };
        assert_eq!(summary(false, Outcome::Skipped("needs root".into())), Ok(()));
        assert_eq!(summary(true, Outcome::Ignored("interactive".into())), Ok(()));
        let strict = summary(true, Outcome::Skipped("needs root".into()));
        assert_eq!(strict, Err("failed:\n  synod cluster a::b: needs root".into()));
        let failed = summary(false, Outcome::Failed);
        assert_eq!(failed, Err("failed:\n  synod cluster a::b\n    | no leader".into()));
    }

    /// Runs a shell script as a test, and returns its outcome, its output and its CPU time.
    fn run_script(script: &str, limit: Duration) -> (Outcome, String, Duration) {
        let dir = tempfile::tempdir().unwrap();
        // A file that this process has just written could be busy in another thread's child.
        let create = "printf '#!/bin/sh\\n%s' \"$0\" >test && chmod +x test";
        crate::run(dir.path(), "sh", &["-c", create, script]).unwrap();

        let package_dir = dir.path().to_owned();
        let program = Program::Rust { executable: dir.path().join("test") };
        let test = Test { package_dir, program, ..Test::example("synod", "cluster", "a::b") };
        let mut meter = CpuMeter::default();
        let (outcome, output) = Runner::default().execute(&test, limit, &mut meter).unwrap();
        (outcome, output, meter.total())
    }

    #[test]
    fn scenario_runs_with_its_arguments_unless_it_lacks_something() {
        synod_testkit::require_root("run a scenario");

        let root = tempfile::tempdir().unwrap();
        let package = root.path().join("crates/synod/tests/scenarios");
        let module = "## test: good 0\n## test: bad 1\n## test: needy 0\n##   needs: /absent\n\
                      import sys\nsys.exit(int(sys.argv[3]))\n";
        std::fs::create_dir_all(&package).unwrap();
        std::fs::write(package.join("example.py"), module).unwrap();

        let tests = scenarios::list(root.path(), "synod".as_ref()).unwrap();
        let outcome = |test| {
            let ended = Runner::default().execute(test, Duration::MAX, &mut CpuMeter::default());
            ended.unwrap().0.label()
        };
        assert_eq!(Vec::from_iter(tests.iter().map(outcome)), ["ok", "FAILED", "skipped"]);
    }

    #[test]
    fn endless_test_fails_at_its_limit() {
        let (outcome, output, _) = run_script("exec sleep infinity", Duration::ZERO);
        assert_eq!(outcome, Outcome::Failed);
        assert!(output.contains("killed at its time limit"), "{output}");
    }

    #[test]
    fn failed_test_leaves_no_process_behind() {
        let (outcome, output, _) = run_script("setsid sleep 600 & echo $!; exit 1", Duration::MAX);
        assert_eq!(outcome, Outcome::Failed);

        // A zombie has no command line.
        let file = format!("/proc/{}/cmdline", output.lines().next().unwrap());
        synod_testkit::wait_for("the process to end", Duration::from_secs(10), || {
            let command = std::fs::read_to_string(&file).unwrap_or_default();
            if command.is_empty() { Ok(()) } else { Err(command) }
        });
    }

    #[test]
    fn cpu_time_includes_children() {
        // The kernel ends the loop after one second of CPU time, however busy the machine is.
        let script = "sh -c 'ulimit -t 1; while :; do :; done'; :";
        let (_, _, cpu) = run_script(script, Duration::MAX);
        assert!((0.8..1.8).contains(&cpu.as_secs_f64()), "{cpu:?}");
    }

    #[test]
    fn longest_and_unmeasured_tests_start_first() {
        let tests = ["short", "long", "new"].map(|name| Test::example("p", "t", name));
        let cost = |seconds| Cost { wall: Duration::from_secs(seconds), ..Cost::default() };
        let recorded = Costs([("p t short".into(), cost(1)), ("p t long".into(), cost(9))].into());

        let ordered = longest_first(&tests, &recorded);
        assert_eq!(Vec::from_iter(ordered.iter().map(|test| &test.name)), ["new", "long", "short"]);
    }

    #[test]
    fn empty_selection_is_an_error() {
        assert!(Runner::default().run(&[]).is_err());
    }
}
