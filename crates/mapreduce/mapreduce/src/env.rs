//! A task's environment variables, under the names that Hadoop scripts expect.

use crate::{Attempt, FileRange, Phase, Plan};
use memchr::memmem;
use std::collections::BTreeMap;

/// Prefixes (variable and Hadoop property forms) and suffixes of the names that tell a mapper its
/// input file and range.
const INPUT_VAR_PREFIXES: [&str; 2] = ["map_input_", "map.input."];
const INPUT_VAR_SUFFIXES: [&str; 3] = ["file", "start", "length"];

/// Returns whether a script or command refers to the input file variables.
pub fn uses_input_file_vars(text: &[u8]) -> bool {
    INPUT_VAR_PREFIXES.iter().any(|begin| {
        let mut found = memmem::find_iter(text, begin);
        found.any(|pos| {
            let rest = &text[pos + begin.len()..];
            INPUT_VAR_SUFFIXES.iter().any(|end| rest.starts_with(end.as_bytes()))
        })
    })
}

/// Builds an attempt's environment, except for `PATH` and node-local directories. `piece` is the
/// program's input, if that comes from a single file.
pub fn task_environment(
    plan: &Plan,
    attempt: &Attempt,
    piece: Option<&FileRange>,
) -> BTreeMap<String, String> {
    let job = &plan.job;
    let task = attempt.task;
    let number = attempt.task.number;
    let is_map = task.kind == Phase::Map;
    let letter = if is_map { 'm' } else { 'r' };
    let id = plan.id.strip_prefix("job_").unwrap_or(&plan.id);
    let task_suffix = format!("{id}_{letter}_{number:06}");
    let mut variables = plan.locale.clone();
    // Set each value under its current and its legacy name.
    let mut set = |names: [&str; 2], value: String| {
        for name in names {
            variables.insert(name.to_owned(), value.clone());
        }
    };
    set(["mapreduce_job_id", "mapred_job_id"], plan.id.clone());
    set(["mapreduce_job_name", "mapred_job_name"], job.name.clone());
    set(["mapreduce_job_maps", "mapred_map_tasks"], plan.maps().to_string());
    set(["mapreduce_job_reduces", "mapred_reduce_tasks"], job.reduces.to_string());
    set(["mapreduce_task_id", "mapred_tip_id"], format!("task_{task_suffix}"));
    let attempt_id = format!("attempt_{task_suffix}_{}", attempt.number);
    set(["mapreduce_task_attempt_id", "mapred_task_id"], attempt_id);
    set(["mapreduce_task_partition", "mapred_task_partition"], number.to_string());
    set(["mapreduce_task_ismap", "mapred_task_is_map"], is_map.to_string());
    if let Some(piece) = piece {
        set(["mapreduce_map_input_file", "map_input_file"], piece.path.clone());
        set(["mapreduce_map_input_start", "map_input_start"], piece.start.to_string());
        let length = (piece.end - piece.start).to_string();
        set(["mapreduce_map_input_length", "map_input_length"], length);
    }
    variables.extend(job.env.clone());
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_programs_that_read_the_input_file_variable() {
        let matching = [
            "os.environ['mapreduce_map_input_file']",
            "basename $map_input_file",
            "jobconf_from_env(\"map.input.file\")",
            "map_input_records map_input_start",
        ];
        assert!(matching.iter().all(|text| uses_input_file_vars(text.as_bytes())));
        let non_matching = ["", "map_input", "map_input_records", "$mapreduce_task_partition"];
        assert!(!non_matching.iter().any(|text| uses_input_file_vars(text.as_bytes())));
    }
}
