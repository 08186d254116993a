//! Image configurations and user overrides.

use serde::Deserialize;
use std::collections::BTreeMap;

/// Docker's default `PATH`, for images that set none.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The parts of an image configuration that are needed to start a container.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
pub struct ImageConfig {
    /// The execution parameters.
    #[serde(default)]
    config: Option<ExecConfig>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ExecConfig {
    #[serde(deserialize_with = "crate::null_as_default")]
    user: String,
    env: Option<Vec<String>>,
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    #[serde(deserialize_with = "crate::null_as_default")]
    working_dir: String,
    stop_signal: Option<String>,
    /// A JSON object keyed by path. Any shape is accepted, since this field only causes a warning.
    volumes: serde_json::Value,
    /// A JSON object keyed by `PORT` or `PORT/PROTOCOL`.
    exposed_ports: serde_json::Value,
    healthcheck: Option<ImageHealthCheck>,
}

/// An image's `HEALTHCHECK`. Durations are in nanoseconds, and 0 means unset.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageHealthCheck {
    /// `CMD` or `CMD-SHELL` followed by the command, `NONE`, or empty.
    #[serde(deserialize_with = "crate::null_as_default")]
    pub test: Vec<String>,
    /// The time between checks.
    #[serde(deserialize_with = "crate::null_as_default")]
    pub interval: i64,
    /// The time limit of one check.
    #[serde(deserialize_with = "crate::null_as_default")]
    pub timeout: i64,
    /// The time after the start during which failures do not count.
    #[serde(deserialize_with = "crate::null_as_default")]
    pub start_period: i64,
    /// The time between checks while the container starts.
    #[serde(deserialize_with = "crate::null_as_default")]
    pub start_interval: i64,
    /// The number of consecutive failures that make the container unhealthy.
    #[serde(deserialize_with = "crate::null_as_default")]
    pub retries: i64,
}

/// The stop signals recognized by name, with their numbers.
const SIGNALS: [(&str, i32); 9] = [
    ("HUP", 1),
    ("INT", 2),
    ("QUIT", 3),
    ("KILL", 9),
    ("USR1", 10),
    ("USR2", 12),
    ("TERM", 15),
    ("WINCH", 28),
    ("PWR", 30),
];
const SIGNAL_MAX: i32 = 64;

impl ImageConfig {
    /// Parses an image configuration.
    pub fn parse(text: &[u8]) -> Result<ImageConfig, String> {
        serde_json::from_slice(text)
            .map_err(|e| format!("cannot read the image configuration: {e}"))
    }

    fn exec_config(&self) -> ExecConfig {
        self.config.clone().unwrap_or_default()
    }

    /// Returns the program and its arguments. As with `docker run`, `overrides` replaces the image's
    /// `CMD` and follows the entry point, and an `entrypoint` that is not empty drops the `CMD`.
    pub fn command(
        &self,
        entrypoint: Option<&[String]>,
        overrides: &[String],
    ) -> Result<Vec<String>, String> {
        let config = self.exec_config();
        let keeps_cmd = overrides.is_empty() && entrypoint.is_none_or(<[String]>::is_empty);
        let rest = if keeps_cmd { config.cmd.unwrap_or_default() } else { overrides.to_vec() };
        let mut argv = entrypoint.map(<[String]>::to_vec).or(config.entrypoint).unwrap_or_default();
        // In Docker, a single empty string means no entry point.
        if argv == [""] {
            argv.clear();
        }
        argv.extend(rest);
        if argv.first().is_some_and(|program| !program.is_empty()) {
            Ok(argv)
        } else {
            Err("the image has no entrypoint or command; use --command".into())
        }
    }

    /// Returns the image's environment, overridden by `overrides`.
    pub fn env(
        &self,
        overrides: &BTreeMap<String, String>,
        home: &str,
    ) -> BTreeMap<String, String> {
        let image_env = self.exec_config().env.unwrap_or_default();
        let image_env = image_env.iter().filter_map(|pair| pair.split_once('='));
        let defaults = [("PATH", DEFAULT_PATH), ("HOME", home)].into_iter();
        let image_env =
            defaults.chain(image_env).map(|(name, value)| (name.to_owned(), value.to_owned()));
        image_env.chain(overrides.clone()).collect()
    }

    /// Returns the working directory.
    pub fn working_dir(&self) -> String {
        match self.exec_config().working_dir {
            dir if dir.starts_with('/') => dir,
            dir => format!("/{dir}"),
        }
    }

    /// Returns the user as `NAME` or `UID`, optionally with `GROUP`. Empty means root.
    pub fn user(&self) -> String {
        self.exec_config().user
    }

    /// Returns the paths declared with `VOLUME`.
    pub fn volumes(&self) -> Vec<String> {
        let volumes = self.exec_config().volumes;
        volumes.as_object().map(|paths| paths.keys().cloned().collect()).unwrap_or_default()
    }

    /// Returns the lowest TCP port declared with `EXPOSE`.
    pub fn exposed_port(&self) -> Option<u16> {
        let ports = self.exec_config().exposed_ports;
        let number = |key: &String| key.strip_suffix("/tcp").unwrap_or(key).parse::<u16>().ok();
        ports.as_object()?.keys().filter_map(number).filter(|port| *port != 0).min()
    }

    /// Returns the image's `HEALTHCHECK`, whose test is empty if it has none.
    pub fn health_check(&self) -> ImageHealthCheck {
        self.exec_config().healthcheck.unwrap_or_default()
    }

    /// Returns the number of the image's stop signal, if it sets a valid one.
    pub fn stop_signal(&self) -> Option<i32> {
        let text = self.exec_config().stop_signal?;
        let name = text.trim().to_ascii_uppercase();
        let name = name.strip_prefix("SIG").unwrap_or(&name);
        let by_name = SIGNALS.iter().find(|(signal, _)| *signal == name).map(|(_, number)| *number);
        by_name.or_else(|| name.parse().ok()).filter(|number| (1..=SIGNAL_MAX).contains(number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> ImageConfig {
        ImageConfig::parse(format!("{{\"config\":{text}}}").as_bytes()).unwrap()
    }

    #[test]
    fn entrypoint_and_cmd_combine_as_in_docker_run() {
        let words = |words: &str| words.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let with_entrypoint = config(r#"{"Entrypoint":["/run","-x"],"Cmd":["a"]}"#);
        assert_eq!(with_entrypoint.command(None, &[]), Ok(words("/run -x a")));
        assert_eq!(with_entrypoint.command(None, &words("b c")), Ok(words("/run -x b c")));
        assert_eq!(with_entrypoint.command(Some(&words("sh")), &[]), Ok(words("sh")));
        assert_eq!(with_entrypoint.command(Some(&[]), &[]), Ok(words("a")));
        assert_eq!(with_entrypoint.command(Some(&words("")), &words("b")), Ok(words("b")));
        let cmd_only = config(r#"{"Entrypoint":null,"Cmd":["a","b"]}"#);
        assert_eq!(cmd_only.command(None, &[]), Ok(words("a b")));
        assert_eq!(cmd_only.command(None, &words("sh")), Ok(words("sh")));
        let empty = ImageConfig::parse(b"{}").expect("the input is valid");
        assert!(empty.command(None, &[]).is_err_and(|error| error.contains("--command")));
        assert_eq!(empty.command(None, &words("sh")), Ok(words("sh")));
    }

    #[test]
    fn job_environment_overrides_image_config() {
        let image = config(
            r#"{"Env":["PATH=/own","A=1","B=x=y"],"WorkingDir":"srv","User":"web","StopSignal":"SIGQUIT"}"#,
        );
        let overrides = [("A".to_owned(), "2".to_owned())].into();
        let env = image.env(&overrides, "/home/web");
        let get = |name: &str| env.get(name).map(String::as_str);
        assert_eq!((get("PATH"), get("A"), get("B")), (Some("/own"), Some("2"), Some("x=y")));
        assert_eq!((get("HOME"), &*image.working_dir()), (Some("/home/web"), "/srv"));
        assert_eq!((&*image.user(), image.stop_signal()), ("web", Some(3)));
        for (text, signal) in [("9", Some(9)), ("sigterm", Some(15)), ("0", None), ("X", None)] {
            assert_eq!(config(&format!("{{\"StopSignal\":{text:?}}}")).stop_signal(), signal);
        }
        assert_eq!(config("{}").working_dir(), "/");
    }

    #[test]
    fn declared_volumes_are_listed() {
        let image = config(r#"{"Volumes":{"/data":{},"/logs":null}}"#);
        assert_eq!(image.volumes(), ["/data", "/logs"]);
        for none in ["{}", r#"{"Volumes":null}"#, r#"{"Volumes":7}"#] {
            assert!(config(none).volumes().is_empty(), "{none}");
        }
    }

    #[test]
    fn null_fields_are_unset() {
        let image = config(
            r#"{"User":null,"WorkingDir":null,"ExposedPorts":null,"Healthcheck":{"Test":null}}"#,
        );
        assert_eq!((&*image.user(), &*image.working_dir()), ("", "/"));
        assert_eq!((image.exposed_port(), image.health_check()), (None, Default::default()));
    }

    #[test]
    fn exposed_port_and_health_check_are_read() {
        let image = config(
            r#"{"ExposedPorts":{"53/udp":{},"443/tcp":{},"80":{}},
                "Healthcheck":{"Test":["CMD","true"],"StartPeriod":2000000000,"Retries":5}}"#,
        );
        assert_eq!(image.exposed_port(), Some(80));
        let check = image.health_check();
        assert_eq!(check.test, ["CMD", "true"]);
        assert_eq!((check.start_period, check.interval, check.retries), (2_000_000_000, 0, 5));
    }
}
