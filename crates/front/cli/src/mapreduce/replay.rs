//! `synod mapreduce replay`: reruns one task of a failed job for debugging.

use super::screen::format_failure;
use crate::CliResult;
use std::io::Write;
use synod_mapreduce::{Attempt, FailureCause, Plan, TaskFailure, TaskId};
use synod_mapreduce_runner::{
    CancelHandle, ReplayStream, SharedStore, TaskContext, WorkDir, s3_client_for,
};

/// Returns the paths in a plan that may refer to buckets.
pub fn plan_paths(plan: &Plan) -> impl Iterator<Item = &String> {
    plan.splits.iter().flat_map(|split| &split.0).map(|piece| &piece.path).chain(&plan.bucket)
}

/// Copies a line of a program's error output to this process's.
pub fn log(_: TaskId, line: &[u8]) {
    let _ = std::io::stderr().write_all(&[line, b"\n"].concat());
}

/// Runs the task and prints its program's output, or prints the task's input.
pub fn run(output: &str, task: TaskId, print_input: bool) -> CliResult {
    let dir = WorkDir::for_output(output);
    let local_store = SharedStore::Dir(dir.path().to_owned());
    let plan = local_store
        .read_plan()
        .map_err(|e| format!("no failed or running job was found for the output {output}: {e}"))?;
    dir.restage_files().map_err(|e| format!("the job's files: {e}"))?;
    let failed_at = match local_store.read_outcome(task, true) {
        Ok(TaskFailure { cause: FailureCause::Program(broken), .. }) => Some(broken.bytes_fed),
        _ => None,
    };
    let s3 = s3_client_for(plan_paths(&plan)).map_err(|e| e.to_string())?;
    let s3 = s3.as_ref();
    let shared = &SharedStore::for_plan(&plan, s3);
    // Missing map output is reported when the reducer needs it.
    let maps = || shared.latest_map_outputs(plan.maps()).unwrap_or_default();
    let suffix = format!(".replay-{}", std::process::id());
    let cancel = &CancelHandle::default();
    let on_read = |_, _| {};
    let context = TaskContext {
        plan: &plan,
        shared,
        s3,
        map_outputs: &maps,
        suffix,
        cancel,
        log: &log,
        on_read: &on_read,
    };
    let mut out = std::io::stdout().lock();
    let mut print = |bytes: &[u8]| match out.write_all(bytes) {
        // The reader closed the pipe.
        Err(e) if e.kind() == std::io::ErrorKind::BrokenPipe => std::process::exit(0),
        done => done.map_err(|e| FailureCause::Other { error: format!("printing: {e}") }),
    };
    let stream = if print_input { ReplayStream::Input } else { ReplayStream::Output };
    let attempt = Attempt { task, number: 0, failed_at, skip: Vec::new() };
    context.replay(&attempt, stream, &mut print).map_err(|failure| format_failure(&plan, &failure))
}
