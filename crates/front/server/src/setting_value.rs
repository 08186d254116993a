//! Types for the settings that are choices or lists. They are parsed when a flag, variable or file
//! is read, so a mistake is reported before the node starts.

use crate::CliResult;
use crate::config::url_lists::split_list;
use crate::etcd_command::parse_duration_ms;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::path::PathBuf;
use std::str::FromStr;
use synod_consensus::Protocol;
use synod_jobs::ZoneLookup;
use synod_kv_runtime::ClusterState;
use synod_s3::Redundancy;

/// The lifetime of a JSON Web Token unless `ttl=` is given, ms.
const JWT_TTL_MS: u64 = 300_000;

/// A type that a setting's text can be parsed into.
pub trait SettingValue: Sized {
    /// Parses the text, or returns a message for the user.
    fn parse(text: &str) -> CliResult<Self>;
}

/// A setting's value together with its original text. It is serialized as that text, because
/// `--print-config` shows it and the change timeline compares it across restarts.
///
/// It does not implement `Debug`, because URLs may contain passwords.
#[derive(Clone, Default)]
pub struct Parsed<T> {
    text: String,
    value: T,
}

impl<T> Parsed<T> {
    /// Pairs a built-in default with its text.
    pub(crate) fn new(text: &str, value: T) -> Parsed<T> {
        Parsed { text: text.to_owned(), value }
    }

    /// Returns the text as it was given.
    pub fn text(&self) -> &str {
        &self.text
    }

    pub fn value(&self) -> &T {
        &self.value
    }
}

impl<T: SettingValue> FromStr for Parsed<T> {
    type Err = String;

    fn from_str(text: &str) -> CliResult<Parsed<T>> {
        Ok(Parsed::new(text, T::parse(text)?))
    }
}

impl<T> Serialize for Parsed<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text)
    }
}

impl<'de, T: SettingValue> Deserialize<'de> for Parsed<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Parsed<T>, D::Error> {
        String::deserialize(deserializer)?.parse::<Parsed<T>>().map_err(serde::de::Error::custom)
    }
}

/// An empty text leaves the setting unset.
impl<T: SettingValue> SettingValue for Option<T> {
    fn parse(text: &str) -> CliResult<Option<T>> {
        if text.is_empty() { Ok(None) } else { T::parse(text).map(Some) }
    }
}

/// A comma-separated list.
pub type List = Parsed<Vec<String>>;

impl SettingValue for Vec<String> {
    fn parse(text: &str) -> CliResult<Vec<String>> {
        Ok(split_list(text))
    }
}

impl From<&str> for List {
    fn from(text: &str) -> List {
        Parsed::new(text, split_list(text))
    }
}

impl SettingValue for Redundancy {
    fn parse(text: &str) -> CliResult<Redundancy> {
        text.parse::<Redundancy>().map_err(|e| format!("s3-parts: {e}"))
    }
}

impl SettingValue for synod_jobs::Schedule {
    fn parse(text: &str) -> CliResult<synod_jobs::Schedule> {
        synod_jobs::Schedule::new(text).with_zone_rules()
    }
}

impl SettingValue for synod_backup::Retention {
    fn parse(text: &str) -> CliResult<synod_backup::Retention> {
        text.parse()
    }
}

impl SettingValue for Protocol {
    fn parse(text: &str) -> CliResult<Protocol> {
        text.parse()
    }
}

impl SettingValue for ClusterState {
    fn parse(text: &str) -> CliResult<ClusterState> {
        match text {
            "new" => Ok(ClusterState::New),
            "existing" => Ok(ClusterState::Existing),
            other => Err(format!("initial-cluster-state is {other:?}; expected new or existing")),
        }
    }
}

/// The format of log entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFormat {
    /// Plain text.
    Text,
    /// One JSON object per entry.
    Json,
    /// JSON with etcd's field names.
    Etcd,
}

impl SettingValue for LogFormat {
    fn parse(text: &str) -> CliResult<LogFormat> {
        match text {
            "text" => Ok(LogFormat::Text),
            "json" => Ok(LogFormat::Json),
            "etcd" => Ok(LogFormat::Etcd),
            other => Err(format!("log-format is {other:?}; expected text, json or etcd")),
        }
    }
}

/// The kind of token that users get when they log in.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AuthToken {
    /// etcd's `simple` tokens.
    Simple,
    /// JSON Web Tokens.
    Jwt {
        /// The signature algorithm.
        method: String,
        /// The file with the public key.
        public: Option<PathBuf>,
        /// The file with the private key.
        private: Option<PathBuf>,
        /// A token's lifetime, ms.
        ttl_ms: u64,
    },
}

impl SettingValue for AuthToken {
    fn parse(text: &str) -> CliResult<AuthToken> {
        let Some(options) = text.strip_prefix("jwt") else {
            return match text {
                "simple" => Ok(AuthToken::Simple),
                other => Err(format!(
                    "auth-token is {other:?}; expected `simple` or `jwt,OPTION=VALUE,...`"
                )),
            };
        };
        let mut method = String::new();
        let mut public = None;
        let mut private = None;
        let mut ttl_ms = JWT_TTL_MS;
        for option in split_list(options) {
            match option.split_once('=') {
                Some(("sign-method", value)) => value.clone_into(&mut method),
                Some(("pub-key", value)) => public = Some(PathBuf::from(value)),
                Some(("priv-key", value)) => private = Some(PathBuf::from(value)),
                Some(("ttl", value)) => ttl_ms = parse_duration_ms("auth-token", value)?,
                _ => {
                    return Err(format!(
                        "auth-token: invalid option {option:?}; expected NAME=VALUE, where NAME is sign-method, pub-key, priv-key or ttl"
                    ));
                }
            }
        }
        Ok(AuthToken::Jwt { method, public, private, ttl_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::{PartialSettings, Settings};

    fn read(text: &str) -> CliResult<Settings> {
        Ok(synod_cli_base::toml_text::parse::<PartialSettings>(text)?
            .merge_over(PartialSettings::default()))
    }

    #[test]
    fn invalid_choices_are_refused_when_they_are_read() {
        for (line, expected) in [
            ("s3-parts = \"2\"", "expected DATA+PARITY"),
            ("protocol = \"viewstamped\"", "raft, paxos or zab"),
            ("initial-cluster-state = \"old\"", "new or existing"),
            ("log-format = \"xml\"", "text, json or etcd"),
            ("auth-token = \"jwt,size=1\"", "invalid option"),
        ] {
            let error = read(line).expect_err(line);
            assert!(error.contains(expected), "{line}: {error}");
        }
    }

    #[test]
    fn values_are_printed_as_they_were_given() {
        let text = "s3-parts = \"4+2\"\ncors = \"a, b,\"\nprotocol = \"\"";
        let settings = read(text).expect("valid settings");
        assert_eq!(*settings.s3_parts.value(), Some(Redundancy { data: 4, parity: 2 }));
        assert_eq!(*settings.cors.value(), ["a", "b"]);
        assert_eq!(*settings.protocol.value(), None);
        let printed = toml::to_string(&settings).unwrap();
        assert!(text.lines().all(|line| printed.contains(line)), "{printed}");
    }

    #[test]
    fn defaults_agree_with_their_text() {
        let defaults = Settings::default();
        let parsed = read(&toml::to_string(&defaults).unwrap()).expect("valid settings");
        assert_eq!(parsed.initial_cluster_state.value(), defaults.initial_cluster_state.value());
        assert_eq!(parsed.log_format.value(), defaults.log_format.value());
        assert_eq!(parsed.auth_token.value(), defaults.auth_token.value());
    }
}
