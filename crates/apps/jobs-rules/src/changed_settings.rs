//! Compares two records, and keeps secrets out of the result.

use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_records::Job;
use synod_jobs_records::history::Setting;
use synod_jobs_records::history::settings::flatten;
use synod_jobs_records::spec::private::HIDDEN;
use synod_masking::{Secrets, is_secret_variable, mask};

const TEXT_BYTES_MAX: usize = 160;

pub fn shorten(text: &str) -> String {
    match text.len() > TEXT_BYTES_MAX {
        true => format!("{}…", &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]),
        false => text.to_owned(),
    }
}

fn words(value: &Value) -> Vec<String> {
    match value {
        Value::Array(items) => items.iter().flat_map(words).collect(),
        Value::String(text) => vec![text.clone()],
        other => vec![other.to_string()],
    }
}

/// `show` gets the path and the words of a value.
fn compare(sides: [Value; 2], show: &dyn Fn(&str, Vec<String>) -> String) -> Vec<Setting> {
    let [old, new] = sides.map(|side| {
        let mut leaves = BTreeMap::new();
        flatten(String::new(), side, &mut leaves);
        leaves.retain(|_, value| !value.is_null());
        leaves
    });

    let mut settings = Vec::new();
    for path in BTreeSet::from_iter(old.keys().chain(new.keys())) {
        if old.get(path) != new.get(path) {
            let shown = |value: &Value| shorten(&show(path, words(value)));
            let before = old.get(path).map(shown);
            let after = new.get(path).map(shown);
            settings.push(Setting { name: shorten(path), before, after });
        }
    }
    settings
}

/// Compares records that hold no secret.
pub fn of_plain(sides: [Value; 2]) -> Vec<Setting> {
    compare(sides, &|_, words| words.join(" "))
}

/// Returns whether a job's setting is the number of its instances, or decides it.
pub fn is_size(setting: &Setting) -> bool {
    setting.name == "instances" || setting.name.starts_with("scaling.")
}

/// Returns a spec with the names that users know. A mount is one value, because it has hashes of files.
fn comparable(job: &Job) -> Value {
    let mut job = job.to_stored();
    let isolation = job.isolation.as_mut();
    let mounts = isolation.map(|isolation| std::mem::take(&mut isolation.container.mounts));

    let mut json = json!(job);
    json["instances"] = json["count"].take();
    for mount in mounts.into_iter().flatten() {
        json["mount"][mount.path.as_str()] = json!(mount).to_string().into();
    }
    json
}

/// Returns the settings in which two specs differ.
pub fn of_jobs(old: &Job, new: &Job) -> Vec<Setting> {
    if old == new {
        return Vec::new();
    }

    let mut known = Secrets::default();
    for job in [old, new] {
        job.env.iter().for_each(|(name, value)| known.add_variable(name, value));
        known.add_command(&job.command);
    }

    compare([old, new].map(comparable), &|path, words| {
        let text = words.join(" ");
        match path.split_once('.') {
            Some(("env", name)) if is_secret_variable(name, &text) => HIDDEN.into(),
            Some(("mount", _)) => HIDDEN.into(),
            // If a password is `postgres`, masking the image's name would give it away.
            Some(("image", _)) => text,
            _ => {
                let mut own = Secrets::default();
                own.add_command(&words);
                mask(&text, &[&known, &own])
            }
        }
    })
}

pub fn of_routes(sides: [Value; 2]) -> Vec<Setting> {
    let sides = sides.map(|mut route| {
        if let Some(fields) = route.as_object_mut() {
            if let Some(Value::Object(options)) = fields.remove("options") {
                fields.extend(options);
            }
            fields.retain(|_, value| value.as_bool() != Some(false));
        }
        route
    });

    compare(sides, &|path, words| match path {
        "basic_auth" => {
            let logins = words.iter().filter_map(|login| login.split_once(':'));
            Vec::from_iter(logins.map(|(user, _)| user)).join(" ")
        }
        "maintenance_page" | "error_page" => format!("{} bytes", words.concat().len()),
        _ => mask(&words.join(" "), &[]),
    })
}
