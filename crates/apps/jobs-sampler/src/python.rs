//! Reads CPython's stacks with py-spy, without a pause.

use crate::process::Process;
use crate::runtime::Stacks;
use py_spy::config::LockingStrategy;
use py_spy::{Config, PythonSpy, StackTrace};
use synod_jobs_samples::{Call, Frame, RuntimeState, Stack};

/// The interpreter's lock lies at most this far from the field that names its holder.
const LOCK_DISTANCE_MAX: u64 = 1_024;
/// A thread's stack pointer lies at most this far below its `pthread_t`.
const STACK_BYTES_MAX: u64 = 8 << 20;

pub struct Python(PythonSpy);

/// Finds a trace's thread where Python does not record its ID, as before version 3.11.
fn guess_thread(trace: &StackTrace, process: &Process) -> Option<i32> {
    // The C library puts a thread's descriptor at the top of its stack.
    let depths = process.threads.iter().filter_map(|(tid, thread)| {
        Some((trace.thread_id.checked_sub(thread.syscall.stack_pointer)?, *tid))
    });
    let blocked = depths.filter(|(depth, _)| *depth < STACK_BYTES_MAX).min();

    let running = process.threads.iter().find(|(_, thread)| thread.syscall.call == Call::Running);
    running.filter(|_| trace.owns_gil).map(|(tid, _)| *tid).or(blocked.map(|(_, tid)| tid))
}

impl Python {
    pub fn attach(pid: i32) -> Option<Python> {
        let config = Config {
            blocking: LockingStrategy::NonBlocking,
            // The names of threads are in the program's variables.
            collect_thread_names: false,
            full_filenames: true,
            ..Config::default()
        };
        PythonSpy::new(pid, &config).ok().map(Python)
    }

    pub fn stacks(&mut self, pid: i32, process: &mut Process) -> Option<Stacks> {
        // A stack can change while it is read.
        let traces = self.0.get_stack_traces().or_else(|_| self.0.get_stack_traces()).ok()?;
        let outer_ids = process.outer_ids(pid);

        let mut stacks = Stacks::new();
        for (index, trace) in traces.iter().enumerate() {
            let recorded = trace.os_thread_id.and_then(|id| outer_ids.get(&(id as i32)).copied());
            // The oldest thread comes last.
            let main = (index + 1 == traces.len()).then_some(pid);

            if let Some(tid) = recorded.or(main).or_else(|| guess_thread(trace, process))
                && let Some(thread) = process.threads.get(&tid)
            {
                stacks.entry(tid).or_insert_with(|| self.stack(trace, thread.syscall.call));
            }
        }
        Some(stacks)
    }

    fn stack(&self, trace: &StackTrace, call: Call) -> Stack {
        let holder_field = self.0.addresses.threadstate_address as u64;
        let state = match call {
            Call::Futex { address, .. }
                if address != 0 && address.abs_diff(holder_field) <= LOCK_DISTANCE_MAX =>
            {
                RuntimeState::AwaitsInterpreter
            }
            _ => RuntimeState::Unknown,
        };

        let frame = |frame: &py_spy::Frame| {
            Frame::python(&frame.name, &frame.filename, frame.line.try_into().unwrap_or(0))
        };
        Stack { state, frames: trace.frames.iter().map(frame).collect(), ..Stack::default() }
    }
}
