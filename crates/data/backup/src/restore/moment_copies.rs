//! Keeps a restored cluster from running the temporary copies of databases, whose data is in no backup.

use serde_json::{Map, Value, json};
use synod_kv_coordination::{JOB_RECORDS, JOBS, MOMENT_COPY_COMMAND, prefix_range};
use synod_kv_runtime::{StartError, StateEditor};

/// Returns the spec in a job's record. The name of its field has the version of its format.
fn spec_of(record: &[u8]) -> Option<Value> {
    let fields: Map<String, Value> = synod_facts::if_readable(record)?;
    let found = fields.into_iter().find(|(name, _)| name == "job" || name.starts_with("job_v"));
    found.map(|(_, spec)| spec)
}

fn is_copy(spec: &Value) -> bool {
    spec["command"] == json!(MOMENT_COPY_COMMAND)
}

fn volumes_of(spec: &Value) -> impl Iterator<Item = &str> {
    spec["volumes"].as_array().into_iter().flatten().filter_map(|mount| mount["name"].as_str())
}

/// Returns the volumes that only a copy mounts. A spec that cannot be read may mount any of them.
fn temporary_volumes(specs: &[Option<Value>]) -> Vec<&str> {
    if specs.contains(&None) {
        return Vec::new();
    }

    let (copies, others): (Vec<&Value>, Vec<&Value>) =
        specs.iter().flatten().partition(|spec| is_copy(spec));
    let lasting = Vec::from_iter(others.into_iter().flat_map(volumes_of));
    copies.into_iter().flat_map(volumes_of).filter(|name| !lasting.contains(name)).collect()
}

/// Stops the copies, and forgets their volumes.
pub(super) fn retire(editor: &mut StateEditor<'_>) -> Result<(), StartError> {
    let records = editor.pairs(prefix_range(JOB_RECORDS.as_bytes()))?;
    let specs = Vec::from_iter(records.iter().map(|record| spec_of(&record.value)));
    for name in temporary_volumes(&specs) {
        editor.delete_prefix(format!("{JOBS}volume/{name}/").as_bytes())?;
    }

    let stop = |fields: &mut Map<String, Value>| {
        fields.insert("stopped".into(), true.into());
    };
    let mut stopped = Vec::new();
    for (record, spec) in records.iter().zip(&specs) {
        if spec.as_ref().is_some_and(is_copy)
            && let Some(value) = synod_facts::edit(&record.value, &stop)
        {
            stopped.push((record.key.to_vec(), value));
        }
    }
    editor.put_all(stopped)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(command: &[&str], volume: &str) -> Option<Value> {
        let record = json!({ "job_v5": { "command": command, "volumes": [{ "name": volume }] } });
        spec_of(record.to_string().as_bytes())
    }

    #[test]
    fn volume_is_forgotten_only_if_nothing_but_a_copy_can_mount_it() {
        let copy = || spec(&MOMENT_COPY_COMMAND, "db-at-010203");

        assert_eq!(temporary_volumes(&[copy(), spec(&["postgres"], "db")]), ["db-at-010203"]);
        assert!(temporary_volumes(&[copy(), spec(&["postgres"], "db-at-010203")]).is_empty());
        assert!(temporary_volumes(&[copy(), spec_of(b"{")]).is_empty());
    }
}
