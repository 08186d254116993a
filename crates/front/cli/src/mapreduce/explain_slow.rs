//! `synod mapreduce explain slow`: explains why a finished or running job is slow.

use super::screen::count;
use super::{Backend, job_file};
use crate::CliResult;
use serde_json::json;
use std::path::Path;
use synod_cli_base::printable;
use synod_mapreduce::SlowCause;
use synod_mapreduce_runner::load_summary;

/// Prints what cost the most time in the job that writes to `output`.
pub fn run(output: &str, as_json: bool) -> CliResult {
    if output.ends_with(".toml") && Path::new(output).is_file() {
        let spec = job_file::read(Path::new(output), &Backend::Local).map_err(|e| e.to_string())?;
        let location = if spec.output.contains("://") {
            spec.output.into()
        } else {
            spec.base.join(spec.output)
        };
        return run(&location.to_string_lossy(), as_json);
    }
    let summary = load_summary(output)?;
    let causes = summary.diagnose();
    if as_json {
        let causes = causes.iter().map(|finding| {
            let mut entry = json!(finding);
            entry["text"] = finding.to_string().into();
            entry
        });
        let job = &summary.id;
        let took_ms = summary.took_ms;
        let found = Vec::from_iter(causes);
        println!("{}", json!({ "job": job, "took_ms": took_ms, "found": found }));
        return Ok(());
    }
    let (maps, reduces) = summary.tasks;
    let task_count = maps as usize + reduces as usize;
    let state = match summary.done.len() {
        done if done < task_count => format!("{done} of {task_count} tasks are done after"),
        _ => "done in".into(),
    };
    println!(
        "{}: {} and {}, {state} {:.1} s",
        printable(output),
        count(maps.into(), "map"),
        count(reduces.into(), "reducer"),
        summary.took_ms as f64 / 1_000.0
    );
    if let Some(task) = failed_task(output) {
        println!(
            "  the job failed at {task}: {} reruns that task",
            synod_cli_base::scoped(&synod_advice::mapreduce_replay(output, &task).to_string())
        );
        return Ok(());
    }
    causes.iter().map(SlowCause::to_string).for_each(|text| println!("  {}", printable(&text)));
    if causes.is_empty() {
        let total_task_ms: u64 = summary.done.iter().map(|ran| ran.report.times.total_ms).sum();
        println!(
            "  no task or node is unusually slow: {}",
            match total_task_ms < summary.took_ms / 2 {
                true =>
                    "most of the time was spent starting tasks; a small job is faster on one machine",
                false => "more nodes would make the job faster",
            }
        );
    }
    Ok(())
}

/// Returns the task at which the job failed, if any.
fn failed_task(output: &str) -> Option<String> {
    let dir = Path::new(output).join("_temporary/failed");
    let first = std::fs::read_dir(dir).ok()?.flatten().next()?;
    Some(first.path().file_stem()?.to_string_lossy().into_owned())
}
