//! Finds the credentials that `docker login` or `podman login` has stored for a registry.

use crate::CliResult;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use synod_s3_client::RegistryLogin;

/// The host from which Docker Hub's images are pulled, and its other names.
const DOCKER_HUB: [&str; 3] = ["registry-1.docker.io", "index.docker.io", "docker.io"];
/// The name under which Docker stores the login for Docker Hub.
const DOCKER_HUB_SERVER: &str = "https://index.docker.io/v1/";

/// Returns the files with logins, in order of precedence.
fn config_files() -> Vec<PathBuf> {
    let path = |name: &str| std::env::var_os(name).filter(|v| !v.is_empty()).map(PathBuf::from);
    let docker = path("DOCKER_CONFIG").or_else(|| Some(path("HOME")?.join(".docker")));
    let podman = path("XDG_RUNTIME_DIR").map(|dir| dir.join("containers/auth.json"));
    let candidates =
        [path("REGISTRY_AUTH_FILE"), docker.map(|dir| dir.join("config.json")), podman];
    candidates.into_iter().flatten().collect()
}

/// Returns the stored login for a registry's `HOST` or `HOST:PORT`, if there is one.
pub(super) fn find(host: &str) -> CliResult<Option<RegistryLogin>> {
    for file in config_files() {
        let text = match synod_cli_base::input::read_document(&file) {
            Ok(text) => text,
            Err(e) if e.kind() == std::io::ErrorKind::FileTooLarge => {
                return Err(format!("{}: {e}", file.display()));
            }
            // Public images need no login.
            Err(_) => continue,
        };
        let text =
            synod_formats::decode_text(&text).map_err(|e| format!("{}: {e}", file.display()))?;
        // The parser's message could quote a password.
        let config: Value = serde_json::from_str(&text)
            .map_err(|_| format!("{} is not valid JSON", file.display()))?;
        if let Some(login) = find_in(&config, host, run_credential_helper)? {
            return Ok(Some(login));
        }
    }
    Ok(None)
}

/// Looks up a host in one config file. `run_helper` runs a credential helper for a server name.
fn find_in(
    config: &Value,
    host: &str,
    run_helper: impl Fn(&str, &str) -> CliResult<Option<RegistryLogin>>,
) -> CliResult<Option<RegistryLogin>> {
    let is_hub = DOCKER_HUB.contains(&host);
    let entry = |section: &str| {
        let matches = |key: &str| {
            let key = key.split_once("://").map_or(key, |(_, rest)| rest);
            let key = key.split('/').next().unwrap_or_default();
            key == host || (is_hub && DOCKER_HUB.contains(&key))
        };
        config[section].as_object()?.iter().find(|(key, _)| matches(key)).map(|(_, value)| value)
    };
    let helper = entry("credHelpers").unwrap_or(&config["credsStore"]).as_str();
    if let Some(helper) = helper.filter(|helper| !helper.is_empty())
        && let Some(login) = run_helper(helper, if is_hub { DOCKER_HUB_SERVER } else { host })?
    {
        return Ok(Some(login));
    }
    let encoded = entry("auths").and_then(|entry| entry["auth"].as_str()).unwrap_or_default();
    let pair = BASE64_STANDARD.decode(encoded).ok().and_then(|pair| String::from_utf8(pair).ok());
    let pair = pair.as_deref().and_then(|pair| pair.split_once(':'));
    Ok(pair.map(login))
}

fn login((name, password): (&str, &str)) -> RegistryLogin {
    RegistryLogin { username: name.into(), password: password.into() }
}

fn run_credential_helper(helper: &str, server: &str) -> CliResult<Option<RegistryLogin>> {
    let program = format!("docker-credential-{helper}");
    let run_error = |e: std::io::Error| format!("cannot run {program}: {e}");
    let mut command = Command::new(&program);
    command.arg("get").stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().map_err(run_error)?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(server.as_bytes()).map_err(run_error)?;
    }
    // A helper that has no login for the server prints a plain-text message and fails.
    let output = child.wait_with_output().map_err(run_error)?;
    let answer: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let pair = answer["Username"].as_str().zip(answer["Secret"].as_str());
    Ok(pair.filter(|(_, password)| !password.is_empty()).map(login))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_login_is_found_only_for_its_own_host() {
        let config = json!({
            "auths": {
                DOCKER_HUB_SERVER: { "auth": BASE64_STANDARD.encode("hub:a:b") },
                "example.com:5000": { "auth": BASE64_STANDARD.encode("ann:x") },
            },
            "credHelpers": { "cloud.example": "cloud" },
        });
        let run_helper = |helper: &str, server: &str| Ok(Some(login((helper, server))));
        let login = |host: &str| {
            let found = find_in(&config, host, run_helper).expect("no helper fails");
            found.map(|login| format!("{} {}", login.username, login.password)).unwrap_or_default()
        };
        let hosts = [DOCKER_HUB[0], "example.com:5000", "example.com", "cloud.example"];
        assert_eq!(hosts.map(login), ["hub a:b", "ann x", "", "cloud cloud.example"]);
    }
}
