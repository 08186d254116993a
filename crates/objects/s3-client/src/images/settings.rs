//! The variables that say how other registries are reached.

use std::time::Duration;
use synod_http_client::{LoginUrl, Network, is_loopback};

/// The variable with the mirrors: `[REGISTRY=]URL`, separated by commas.
const MIRRORS_VARIABLE: &str = "SYNOD_REGISTRY_MIRRORS";
/// The host from which Docker Hub's images are pulled.
pub const DOCKER_HUB: &str = "registry-1.docker.io";
/// The names that refer to Docker Hub.
pub const DOCKER_HUB_NAMES: [&str; 3] = ["docker.io", "index.docker.io", DOCKER_HUB];
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The proxies and mirrors of a pull.
pub struct PullSettings {
    pub(super) network: Network,
    /// Each mirror, with the host of the registry that it mirrors.
    mirrors: Vec<(String, LoginUrl)>,
}

fn parse_mirror(entry: &str) -> Result<(String, LoginUrl), &'static str> {
    // A password in the URL may contain `=` too.
    let named = entry.split_once('=').filter(|(registry, _)| !registry.contains('/'));
    let (registry, url) = named.unwrap_or((DOCKER_HUB, entry));
    let registry = if DOCKER_HUB_NAMES.contains(&registry) { DOCKER_HUB } else { registry };
    let mirror = LoginUrl::parse(url, "").filter(|mirror| mirror.uri.query().is_none());
    let mirror = mirror.ok_or("expected [REGISTRY=]https://[USER:PASSWORD@]HOST[:PORT][/PATH]")?;
    let is_private = mirror.uri.scheme_str() == Some("https") || is_loopback(&mirror.uri);
    if mirror.login.is_some() && !is_private {
        return Err("a mirror with a password needs https");
    }
    Ok((registry.to_owned(), mirror))
}

impl PullSettings {
    /// Reads the variables. The error names the invalid one.
    pub fn from_env(variable: impl Fn(&str) -> Option<String>) -> Result<PullSettings, String> {
        let list = variable(MIRRORS_VARIABLE).unwrap_or_default();
        let entries = list.split(',').map(str::trim).filter(|entry| !entry.is_empty());
        let mirrors = entries.zip(1..).map(|(entry, number)| {
            parse_mirror(entry).map_err(|e| format!("{MIRRORS_VARIABLE}, entry {number}: {e}"))
        });
        let mirrors = mirrors.collect::<Result<_, _>>()?;
        Ok(PullSettings { network: Network::from_env(&variable, STALL_TIMEOUT)?, mirrors })
    }

    /// Returns a registry's mirrors, in the order in which they are tried.
    pub(super) fn mirrors_of(&self, host: &str) -> Vec<&LoginUrl> {
        let own = self.mirrors.iter().filter(|(registry, _)| registry.eq_ignore_ascii_case(host));
        own.map(|(_, mirror)| mirror).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mirrors(list: &str, host: &str) -> Result<Vec<String>, String> {
        let settings =
            PullSettings::from_env(|name| (name == MIRRORS_VARIABLE).then(|| list.to_owned()))?;
        Ok(settings.mirrors_of(host).iter().map(|mirror| mirror.uri.to_string()).collect())
    }

    #[test]
    fn a_mirror_serves_one_registry() {
        let list = "https://ann:x=@a, ghcr.io=https://b/cache, docker.io=http://c:5000";
        assert_eq!(mirrors(list, DOCKER_HUB).unwrap(), ["https://a/", "http://c:5000/"]);
        assert_eq!(mirrors(list, "ghcr.io").unwrap(), ["https://b/cache"]);
        assert!(mirrors(list, "quay.io").unwrap().is_empty());
        for invalid in ["https://a,b", "https://a,http://ann:secret@b", "https://a,ftp://b"] {
            let error = mirrors(invalid, DOCKER_HUB).unwrap_err();
            assert!(error.contains("entry 2") && !error.contains("secret"), "{error}");
        }
    }
}
