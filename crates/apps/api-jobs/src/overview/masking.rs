//! Keeps passwords out of the variables that pages show, and the differences between releases.
//!
//! This is no access control: whoever may change a job can read its variables with a command. But a page
//! shows them unasked, and to everybody who looks at the screen.

use serde_json::Value;
use synod_changes::differences::HIDDEN;
use synod_jobs::Job;
use synod_jobs::model::spec::private::is_hidden;
use synod_masking::{Secrets, is_secret_variable, mask};

pub(super) fn secrets_of<'a>(jobs: impl Iterator<Item = &'a Job>) -> Secrets {
    let mut secrets = Secrets::default();
    for (name, value) in jobs.flat_map(|job| &job.env) {
        secrets.add_variable(name, value);
    }
    secrets
}

pub(super) fn variable(name: &str, text: &str, known: &Secrets) -> Value {
    if is_secret_variable(name, text) || is_hidden(text) {
        HIDDEN.into()
    } else {
        mask(text, &[known]).into()
    }
}

/// Returns the value of a setting as a page may show it.
pub(super) fn shown(setting: &str, mut value: Value, known: &Secrets) -> Value {
    if let Some(logins) = value.pointer_mut("/options/basic_auth") {
        *logins = HIDDEN.into();
    }
    if let Some((_, name)) = setting.split_once(": env.")
        && let Some(text) = value.as_str()
    {
        return variable(name, text, known);
    }
    let Ok(words) = serde_json::from_value::<Vec<String>>(value.clone()) else { return value };
    let mut own = Secrets::default();
    own.add_command(&words);
    Value::from_iter(words.iter().map(|word| mask(word, &[known, &own])))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_plain_values_are_shown() {
        let job = Job { env: [("DB_PASSWORD".into(), "hunter2".into())].into(), ..Job::default() };
        let known = secrets_of([&job].into_iter());
        for (path, value, expected) in [
            ("env.MODE", json!("fast"), json!("fast")),
            ("env.TOKEN", Value::Null, Value::Null),
            ("env.SECRET_KEY_BASE", json!("x"), json!(HIDDEN)),
            ("env.SHOP", json!("live_0123456789abcdef"), json!(HIDDEN)),
            ("env.DB", json!("postgres://u:x@db"), json!("postgres://u:***@db")),
            ("env.DB", json!("u/hunter2"), json!("u/***")),
            ("command", json!(["--requirepass", "letmein"]), json!(["--requirepass", "***"])),
        ] {
            assert_eq!(shown(&format!("web: {path}"), value, &known), expected);
        }
    }
}
