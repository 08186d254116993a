//! Judges by the name of a variable, flag, header or field whether its value is secret.

/// The endings of words that name a credential, as in `PGPASSWORD` and `apiKey`.
const CREDENTIALS: &[&str] = &[
    "key",
    "masterauth",
    "pass",
    "passphrase",
    "passwd",
    "password",
    "pw",
    "pwd",
    "secret",
    "token",
];
/// The endings of words that often name one, but also name services and features.
const HINTS: &[&str] = &[
    "auth",
    "authorization",
    "cookie",
    "cred",
    "credential",
    "dsn",
    "hook",
    "jwt",
    "licence",
    "license",
    "passcode",
    "pepper",
    "private",
    "psk",
    "salt",
    "signature",
    "signing",
];
/// Words that have such an ending by chance.
const LOOKALIKES: &[&str] = &["bypass", "compass", "misskey", "monkey", "valkey"];
/// Last words that name a setting of a credential, as in `PASSWORD_FILE` and `TOKEN_TTL`.
const SETTINGS: &[&str] = &[
    "address",
    "algorithm",
    "backend",
    "database",
    "db",
    "dir",
    "directory",
    "domain",
    "driver",
    "enabled",
    "expiration",
    "expiry",
    "file",
    "host",
    "hostname",
    "issuer",
    "length",
    "level",
    "lifetime",
    "method",
    "mode",
    "name",
    "path",
    "port",
    "prefix",
    "provider",
    "region",
    "server",
    "service",
    "size",
    "timeout",
    "ttl",
    "type",
    "user",
    "username",
    "version",
];
const ADDRESSES: &[&str] = &["endpoint", "uri", "url"];
/// An address is secret only after one of these: whoever knows a webhook can call it.
const SECRET_ADDRESSES: &[&str] = &["dsn", "hook", "secret"];
/// Last words that name a public identifier, however random it looks.
const IDENTIFIERS: &[&str] =
    &["commit", "digest", "image", "release", "revision", "sha", "tag", "version"];

/// How strongly a name suggests that its value is secret.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Secrecy {
    Unlikely,
    Likely,
    Certain,
}

/// Splits a name at punctuation, digits and the capitals of camel case, into words in lower case.
fn words(name: &str) -> Vec<String> {
    let mut spaced = String::new();
    let mut follows_lower_case = false;
    for c in name.chars() {
        if follows_lower_case && c.is_ascii_uppercase() {
            spaced.push(' ');
        }
        spaced.push(if c.is_ascii_alphabetic() { c.to_ascii_lowercase() } else { ' ' });
        follows_lower_case = c.is_ascii_lowercase();
    }

    spaced.split_whitespace().map(str::to_owned).collect()
}

pub(crate) fn is_among(word: &str, list: &[&str]) -> bool {
    list.iter().any(|listed| listed.eq_ignore_ascii_case(word))
}

fn has_ending(word: &str, endings: &[&str]) -> bool {
    endings.iter().any(|ending| word.ends_with(ending)) && !is_among(word, LOOKALIKES)
}

fn is_hint(word: &str) -> bool {
    let forms = [word, word.strip_suffix('s').unwrap_or(word)];
    forms.iter().any(|form| has_ending(form, CREDENTIALS) || has_ending(form, HINTS))
        || word.contains("secret")
        || word.contains("passw")
}

pub(crate) fn secrecy(name: &str) -> Secrecy {
    let words = words(name);
    let Some(last) = words.last() else { return Secrecy::Unlikely };

    // A bare `key` is usually that of a map or a cache.
    if has_ending(last, CREDENTIALS) && words != ["key"] {
        return Secrecy::Certain;
    }

    let is_likely = match is_among(last, ADDRESSES) {
        true => words.iter().any(|word| has_ending(word, SECRET_ADDRESSES)),
        false => !is_among(last, SETTINGS) && words.iter().any(|word| is_hint(word)),
    };
    if is_likely { Secrecy::Likely } else { Secrecy::Unlikely }
}

pub(crate) fn ends_in(name: &str, list: &[&str]) -> bool {
    words(name).last().is_some_and(|last| is_among(last, list))
}

pub(crate) fn is_identifier(name: &str) -> bool {
    ends_in(name, IDENTIFIERS)
}

/// Returns whether its name makes the value of a variable or a flag secret.
pub(crate) fn marks_secret(name: &str, value: &str) -> bool {
    // Base64 can begin with a slash too, but hardly lacks capitals.
    let is_path = value.starts_with('/') && !value.contains(char::is_uppercase);
    match secrecy(name) {
        Secrecy::Certain => true,
        Secrecy::Likely => {
            !is_path && !is_among(value, &["true", "false", "enabled", "disabled", "required"])
        }
        Secrecy::Unlikely => false,
    }
}
