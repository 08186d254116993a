//! The private values of a spec: those of its variables, and the arguments of its commands. Any of them
//! may be a password, so they are sealed in the keyspace, and hidden from those who may only view the job.
//!
//! The functions work on JSON, so they find each spec in any record, and keep the fields that they do
//! not know.

use crate::Job;
use crate::releases::archive::is_spec_key;
use crate::state::keys::JOBS;
use serde_json::{Value, json};
use synod_kv_coordination::{MOMENT_COPY_COMMAND, RELEASES};

/// Replaces a value that may be a password.
pub const HIDDEN: &str = "(hidden)";
/// Begins the placeholder of a value, whose tag lets a viewer see whether two values are equal.
const TAGGED: &str = "(hidden:";
/// Begins a token of the keyspace's sealer.
const SEALED: &str = "(sealed:";

/// The prefixes of the keys whose records may have specs.
pub const PREFIXES: &[&str] = &[JOBS, RELEASES];

/// The variables that are settings of Synod, which it must also read from a backup without the key.
const SETTINGS: [&str; 15] = [
    "ARCHIVE_DAYS",
    "PGDATA",
    "POSTGRES_INITDB_WALDIR",
    "SYNOD_BACKUP_AUTO_DUMP",
    "SYNOD_BACKUP_DUMP_OF",
    "SYNOD_BACKUP_EXCLUDE",
    "SYNOD_BACKUP_PAUSE_S",
    "SYNOD_BACKUP_TRIAL",
    "SYNOD_LOG_TEMPLATES",
    "SYNOD_METRICS",
    "SYNOD_POSTGRES_MAJOR",
    "SYNOD_RECORD_CALLS",
    "SYNOD_SAMPLE_THREADS",
    "SYNOD_SURVEY_DATABASE",
    crate::previous::UPLOAD_VARIABLE,
];

/// The names of the fields, at any depth, that map variables to values, and of those that hold commands.
const VARIABLE_FIELDS: [&str; 2] = ["env", "environment"];
const COMMAND_FIELDS: [&str; 4] = ["command", "entrypoint", "release_command", "test"];

/// Returns whether the record at a key may have specs.
pub fn holds_specs(key: &[u8]) -> bool {
    key.starts_with(JOBS.as_bytes()) || is_spec_key(key)
}

/// Returns whether a text has a placeholder or a token instead of its value.
pub fn is_hidden(text: &str) -> bool {
    text == HIDDEN || text.contains(TAGGED) || text.starts_with(SEALED)
}

/// Returns whether a record may have a token.
pub fn has_tokens(record: &str) -> bool {
    record.contains(SEALED)
}

/// Returns whether a setting with a path such as `env.PASSWORD` has a private value.
pub fn is_private_setting(path: &str) -> bool {
    let variable = VARIABLE_FIELDS.iter().find_map(|field| {
        let name = format!("{field}.");
        path.strip_prefix(&name).or_else(|| Some(path.split_once(&format!(".{name}"))?.1))
    });
    match variable {
        Some(name) => !SETTINGS.contains(&name),
        None => path.rsplit('.').next().is_some_and(|field| COMMAND_FIELDS.contains(&field)),
    }
}

/// The place of a private value in a spec.
struct Slot {
    pointer: String,
    /// The number of a command's words that are not private.
    public_words: usize,
}

impl Slot {
    /// Returns a variable's value, or a command's private words.
    fn words<'a>(&self, spec: &'a Value) -> &'a [Value] {
        match spec.pointer(&self.pointer) {
            Some(Value::Array(words)) => words.get(self.public_words..).unwrap_or_default(),
            Some(value) => std::slice::from_ref(value),
            None => &[],
        }
    }

    fn texts<'a>(&self, spec: &'a Value) -> impl Iterator<Item = &'a str> + use<'a> {
        self.words(spec).iter().filter_map(Value::as_str)
    }

    fn json(&self, spec: &Value) -> String {
        Vec::from_iter(self.words(spec).iter().map(Value::to_string)).join(",")
    }

    fn is_sealed(&self, spec: &Value) -> bool {
        self.texts(spec).all(|text| text.starts_with(SEALED))
    }

    fn set(&self, spec: &mut Value, mut new: Vec<Value>) {
        match spec.pointer_mut(&self.pointer) {
            Some(Value::Array(words)) => drop(words.splice(self.public_words.., new)),
            Some(value) => *value = new.pop().unwrap_or_default(),
            None => {}
        }
    }

    fn name(&self) -> String {
        self.pointer[1..].replace('/', ".").replace("~1", "/").replace("~0", "~")
    }
}

fn child(pointer: &str, name: &str) -> String {
    format!("{pointer}/{}", name.replace('~', "~0").replace('/', "~1"))
}

fn find_slots(value: &Value, pointer: &str, slots: &mut Vec<Slot>) {
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        if item.is_object() {
            find_slots(item, &child(pointer, &index.to_string()), slots);
        }
    }

    for (field, inner) in value.as_object().into_iter().flatten() {
        match inner {
            Value::Object(variables) if VARIABLE_FIELDS.contains(&field.as_str()) => {
                let private = variables.iter().filter(|(name, value)| {
                    !SETTINGS.contains(&name.as_str())
                        && value.as_str().is_some_and(|v| !v.is_empty())
                });
                let parent = child(pointer, field);
                slots.extend(
                    private
                        .map(|(name, _)| Slot { pointer: child(&parent, name), public_words: 0 }),
                );
            }
            Value::Array(words) if COMMAND_FIELDS.contains(&field.as_str()) => {
                // A check begins with its kind. In a container, even the first word of a command may be
                // an argument of the entrypoint.
                let has_program = pointer.is_empty() && value["image"].is_null();
                let public_words = usize::from(field == "test" || has_program);

                // A restore has no key, and recognises the copies of databases by their command.
                if words.len() > public_words && *words != MOMENT_COPY_COMMAND {
                    slots.push(Slot { pointer: child(pointer, field), public_words });
                }
            }
            Value::Object(_) | Value::Array(_) => find_slots(inner, &child(pointer, field), slots),
            _ => {}
        }
    }
}

fn slots(spec: &Value) -> Vec<Slot> {
    let mut slots = Vec::new();
    find_slots(spec, "", &mut slots);
    slots
}

/// A variable, or the private words of a command.
pub(crate) struct PrivateSetting {
    slot: Slot,
    /// The name, if it is a variable.
    pub variable: Option<String>,
    pub words: Vec<String>,
}

impl PrivateSetting {
    /// Returns its path, such as `env.PASSWORD`.
    pub fn name(&self) -> String {
        self.slot.name()
    }

    /// Replaces its words in the spec that it was read from.
    pub fn write(&self, spec: &mut Value, words: Vec<String>) {
        self.slot.set(spec, words.into_iter().map(Value::from).collect());
    }
}

pub(crate) fn private_settings(spec: &Value) -> Vec<PrivateSetting> {
    let read = |slot: Slot| {
        let is_variable = spec.pointer(&slot.pointer).is_some_and(Value::is_string);
        let variable = slot.pointer.rsplit('/').next().filter(|_| is_variable).map(str::to_owned);
        PrivateSetting { variable, words: slot.texts(spec).map(str::to_owned).collect(), slot }
    };
    slots(spec).into_iter().map(read).collect()
}

fn find_specs<'a>(value: &'a mut Value, specs: &mut Vec<&'a mut Value>) {
    if value["name"].is_string() && value["command"].is_array() {
        return specs.push(value);
    }

    match value {
        Value::Object(fields) => fields.values_mut().for_each(|inner| find_specs(inner, specs)),
        Value::Array(items) => items.iter_mut().for_each(|inner| find_specs(inner, specs)),
        _ => {}
    }
}

/// Returns the specs at any depth of a record.
pub fn specs_in(record: &mut Value) -> Vec<&mut Value> {
    let mut specs = Vec::new();
    find_specs(record, &mut specs);
    specs
}

/// Returns whether a spec has a private value that is not sealed.
pub fn has_clear_values(spec: &Value) -> bool {
    slots(spec).iter().any(|slot| !slot.is_sealed(spec))
}

/// Returns whether a spec has a placeholder or a token.
pub fn has_hidden_values(spec: &Value) -> bool {
    slots(spec).iter().any(|slot| slot.texts(spec).any(is_hidden))
}

/// Replaces each private value that is not sealed with the token for its JSON text.
pub fn seal<E>(spec: &mut Value, token: &dyn Fn(&str) -> Result<String, E>) -> Result<(), E> {
    for slot in slots(spec) {
        if !slot.is_sealed(spec) {
            let token = token(&slot.json(spec))?;
            slot.set(spec, vec![token.into()]);
        }
    }
    Ok(())
}

/// Replaces each private value with a placeholder. `tag` is a keyed hash. It gets the job's name too,
/// so that nobody can test a guess in a job of their own.
pub fn hide(spec: &mut Value, tag: &dyn Fn(&str) -> String) {
    for slot in slots(spec) {
        let tag = tag(&format!("{} {} {}", spec["name"], slot.pointer, slot.json(spec)));
        slot.set(spec, vec![format!("{TAGGED}{tag})").into()]);
    }
}

/// Returns the name of a setting that has a placeholder from [`hide`].
pub fn find_placeholder(spec: &Value) -> Option<String> {
    let has_one = |slot: &Slot| slot.texts(spec).any(|text| text.starts_with(TAGGED));
    slots(spec).into_iter().find(has_one).map(|slot| slot.name())
}

/// Gives each hidden value of a submitted spec the value that the `current` spec has. Fails if there is
/// none, so that no placeholder is ever taken for a value.
pub fn restore(spec: &mut Value, current: Option<&Value>) -> Result<(), String> {
    for slot in slots(spec) {
        let Some(text) = slot.texts(spec).find(|text| is_hidden(text)) else { continue };
        let refusal = |reason: &str| {
            let job = spec["name"].as_str().unwrap_or_default();
            format!("nothing was changed, because {} of job {job} is {reason}", slot.name())
        };
        if text.starts_with(SEALED) {
            return Err(refusal(
                "sealed with a key that this node does not have: deploy the job with its real values",
            ));
        }

        let is_whole = slot.words(spec).len() == 1
            && (text == HIDDEN
                || text.starts_with(TAGGED) && text.find(')') == Some(text.len() - 1));
        let is_known = |current: &&Value| {
            !slot.words(current).is_empty() && !slot.texts(current).any(is_hidden)
        };
        match current.filter(|current| is_whole && is_known(current)) {
            Some(current) => slot.set(spec, slot.words(current).to_vec()),
            None => return Err(refusal("a placeholder for a hidden value: pass the real value")),
        }
    }
    Ok(())
}

impl Job {
    /// Returns the name of a setting whose value the reader of this spec was not given.
    pub fn hidden_setting(&self) -> Option<String> {
        let spec = json!(self);
        let is_withheld = |text: &str| text != HIDDEN && is_hidden(text);
        slots(&spec).into_iter().find(|slot| slot.texts(&spec).any(is_withheld)).map(|it| it.name())
    }

    /// Returns the spec with a placeholder for the value of each variable.
    pub fn with_hidden_variables(&self) -> Job {
        let mut job = self.clone();
        let is_private = |name: &str, value: &str| !value.is_empty() && !SETTINGS.contains(&name);
        for (name, value) in &mut job.env {
            if is_private(name, value) {
                *value = HIDDEN.into();
            }
        }
        job
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container() -> Value {
        json!({
            "name": "db", "image": { "name": "redis" }, "command": ["--requirepass=pw1"],
            "env": { "A/B": "pw2", "EMPTY": "", "PGDATA": "/data" }, "release_command": ["pw3", "x"],
            "isolation": {
                "container": { "entrypoint": ["pw4"], "hooks": [{ "command": ["pw5"] }] },
                "health_check": { "test": ["CMD-SHELL", "ping pw6"] },
            },
        })
    }

    fn hidden(mut spec: Value) -> Value {
        hide(&mut spec, &|text| text.len().to_string());
        spec
    }

    #[test]
    fn every_version_in_a_record_is_sealed_once() {
        let mut record =
            json!({ "job_v3": container(), "rollout": { "past": [{ "job": container() }] } });
        for spec in specs_in(&mut record) {
            assert!(has_clear_values(spec));
            seal::<()>(spec, &|_| Ok("(sealed:x)".into())).unwrap();

            assert!(!has_clear_values(spec));
            assert_eq!(seal(spec, &|_| Err(())), Ok(()));
        }

        let text = record.to_string();
        assert!(!text.contains("pw"), "{text}");
        assert!(["/data", "CMD-SHELL", "A/B"].iter().all(|kept| text.contains(kept)), "{text}");
    }

    #[test]
    fn program_of_a_job_without_an_image_stays_visible() {
        let spec = hidden(json!({ "name": "a", "command": ["psql", "-W", "pw"] }));
        assert_eq!(spec["command"][0], "psql");
        assert_eq!(find_placeholder(&spec).as_deref(), Some("command"));
    }

    #[test]
    fn hidden_values_return_and_edited_ones_stay() {
        let mut spec = hidden(container());
        spec["env"]["NEW"] = "1".into();
        restore(&mut spec, Some(&container())).unwrap();

        let mut expected = container();
        expected["env"]["NEW"] = "1".into();
        assert_eq!(spec, expected);
    }

    #[test]
    fn placeholder_without_a_value_is_refused() {
        assert!(restore(&mut hidden(container()), None).is_err());
        assert!(restore(&mut hidden(container()), Some(&hidden(container()))).is_err());

        for (pointer, value) in [
            ("/env/EMPTY", json!("postgres://u:(hidden:12)@db")),
            ("/env/A~1B", json!("(hidden:12)/path(1)")),
            ("/env/A~1B", json!("(sealed:abc)")),
            ("/command", json!(["(hidden:12)", "--verbose"])),
        ] {
            let mut spec = container();
            *spec.pointer_mut(pointer).unwrap() = value;
            assert!(restore(&mut spec, Some(&container())).is_err(), "{spec}");
        }
    }

    #[test]
    fn settings_are_private_by_their_paths() {
        for path in ["env.MODE", "env.a.b", "command", "isolation.health_check.test"] {
            assert!(is_private_setting(path), "{path}");
        }
        for path in ["env.PGDATA", "env_from.TOKEN", "image.name", "instances"] {
            assert!(!is_private_setting(path), "{path}");
        }
    }
}
