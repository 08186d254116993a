//! `synod mapreduce replay`: reruns one task of a failed job for debugging.

use super::screen::explain;
use crate::Outcome;
use std::io::Write;
use synod_mapreduce::{Attempt, Cause, Failure, Plan, TaskId};
use synod_streaming::{Folder, Shared, Show, Site, Stop, buckets_for};

/// Returns the paths in a plan that may refer to buckets.
pub fn places(plan: &Plan) -> impl Iterator<Item = &String> {
    plan.splits.iter().flat_map(|split| &split.0).map(|piece| &piece.path).chain(&plan.bucket)
}

/// Runs the task and prints its program's output, or prints the task's input.
pub fn run(output: &str, task: TaskId, input: bool) -> Outcome {
    let folder = Folder::of(output);
    let here = Shared::Folder(folder.path().to_owned());
    let plan = here
        .read_plan()
        .map_err(|e| format!("{output} has no job that has failed, or runs: {e}"))?;
    folder.bring_again().map_err(|e| format!("the job's files: {e}"))?;
    let careful = here.look::<Failure>(task, true).ok().and_then(|failure| match failure.cause {
        Cause::Program(broken) => Some(broken.fed),
        _ => None,
    });
    let buckets = buckets_for(places(&plan)).map_err(|e| e.to_string())?;
    let buckets = buckets.as_ref();
    let shared = &Shared::of(&plan, buckets);
    // Missing map output is reported when the reducer needs it.
    let maps = || shared.latest(plan.maps()).unwrap_or_default();
    let log = |_, line: &[u8]| {
        let _ = std::io::stderr().write_all(&[line, b"\n"].concat());
    };
    let (mark, stop) = (format!(".replay-{}", std::process::id()), &Stop::default());
    let read = |_, _| {};
    let site =
        Site { plan: &plan, shared, buckets, maps: &maps, mark, stop, log: &log, read: &read };
    let mut out = std::io::stdout().lock();
    let mut print = |bytes: &[u8]| match out.write_all(bytes) {
        // The reader closed the pipe.
        Err(e) if e.kind() == std::io::ErrorKind::BrokenPipe => std::process::exit(0),
        done => done.map_err(|e| Cause::Other { error: format!("printing: {e}") }),
    };
    let what = if input { Show::Input } else { Show::Output };
    let attempt = Attempt { task, number: 0, careful, skip: Vec::new() };
    site.show(&attempt, what, &mut print).map_err(|failure| explain(&plan, &failure))
}
