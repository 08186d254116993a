//! Finds the runtime of a process, and keeps the stacks that it has given.

use crate::jvm::Jvm;
use crate::php::Php;
use crate::proc::{self, Mapping};
use crate::process::Process;
use crate::python::Python;
use std::collections::BTreeMap;
use std::time::Duration;
use synod_jobs_samples::Stack;

/// The looks at which a process is examined. It may load its runtime late, or still be starting.
const ATTEMPTS: [u32; 5] = [2, 4, 8, 32, 128];

/// Stacks, by the IDs of their threads.
pub type Stacks = BTreeMap<i32, Stack>;

enum Reader {
    Python(Box<Python>),
    Jvm(Jvm),
    Php(Php),
}

#[derive(Default)]
pub struct Runtime {
    /// The process's name. Another name means that it may run another program.
    program: String,
    looks: u32,
    attempts: usize,
    is_recognized: bool,
    reader: Option<Reader>,
    pub stacks: Stacks,
}

impl Runtime {
    /// Counts a look, and returns whether to call [`Runtime::attach`]. A process that is seen only once
    /// is not worth that.
    pub fn is_attach_due(&mut self, process: &Process) -> bool {
        if self.program != process.name {
            *self = Runtime { program: process.name.clone(), ..Runtime::default() };
        }

        self.looks = self.looks.saturating_add(1);
        self.reader.is_none() && ATTEMPTS.get(self.attempts).is_some_and(|due| self.looks >= *due)
    }

    pub fn attach(&mut self, pid: i32, process: &Process) {
        self.attempts += 1;

        let Some(maps) = proc::read(format!("/proc/{pid}/maps")) else { return };
        let code = |prefixes: &[&str]| {
            Mapping::all(&maps).find(|file| {
                file.is_executable
                    && prefixes.iter().any(|start| file.file_name().starts_with(start))
            })
        };

        let program = code(&[""]).map_or("", |file| file.file_name());
        self.reader = if program == "java" && code(&["libjvm.so"]).is_some() {
            Jvm::attach(pid, process, &maps).map(Reader::Jvm)
        } else if code(&["python", "libpython"]).is_some() {
            Python::attach(pid).map(|python| Reader::Python(Box::new(python)))
        } else if let Some(binary) = code(&["php", "libphp"]) {
            Php::attach(pid, &binary).map(Reader::Php)
        } else {
            return;
        };
        self.is_recognized = true;
    }

    pub fn is_skipped(&self) -> bool {
        self.is_recognized && self.reader.is_none()
    }

    /// Reads the stacks, unless they cannot have changed. Returns for how long that may have paused the
    /// process.
    pub fn refresh(&mut self, pid: i32, process: &mut Process) -> Duration {
        let is_current = !process.has_run() && !self.stacks.is_empty();
        let (stacks, pause) = match &mut self.reader {
            None => return Duration::ZERO,
            Some(_) if is_current => return Duration::ZERO,
            Some(Reader::Jvm(_)) if !Jvm::has_moved(process, &self.stacks) => {
                return Duration::ZERO;
            }
            Some(Reader::Jvm(jvm)) => jvm.stacks(pid, process),
            Some(Reader::Python(python)) => (python.stacks(pid, process), Duration::ZERO),
            Some(Reader::Php(php)) => (php.stacks(pid), Duration::ZERO),
        };

        // After a failed read, the threads are sampled without their functions.
        self.stacks = stacks.unwrap_or_default();
        pause
    }
}
