//! Validates the settings for a node's first start.

use crate::CliResult;
use crate::settings::{Settings, parse_initial_cluster, resolve_urls, split_list};
use std::collections::BTreeSet;
use synod_kv_runtime::ClusterState;

/// Rejects a first start with obviously wrong settings.
pub(crate) fn check(settings: &Settings) -> CliResult {
    let dir = &settings.data_dir;
    if dir.join("member.json").exists() {
        return Ok(());
    }
    if dir.join("member/snap/db").exists() {
        return Err("data-dir contains etcd's data, which Synod cannot use directly: run `synod keyspace snapshot restore` \
                    on etcd's file member/snap/db to create a new directory, then set data-dir to that directory"
            .into());
    }
    let dir = dir.to_string_lossy();
    for (name, value) in [
        ("name", settings.name.as_str()),
        ("initial-cluster-token", &settings.initial_cluster_token),
        ("data-dir", &dir),
    ] {
        if value.contains(" #") || value.contains("\t#") {
            return Err(format!(
                "{name} is {value:?}, which includes a comment: in an environment file, put \
                 comments on their own lines"
            ));
        }
    }
    let joins = *settings.initial_cluster_state.value() == ClusterState::Existing;
    if joins && parse_initial_cluster(&settings.initial_cluster)?.len() == 1 {
        return Err(
            "initial-cluster-state is `existing`, but initial-cluster lists no other member: use \
             the flags that `synod admin member add` prints"
                .into(),
        );
    }
    check_peer_urls(settings)
}

/// Checks that this node's URLs in the initial cluster match its advertised peer URLs.
fn check_peer_urls(settings: &Settings) -> CliResult {
    let cluster = parse_initial_cluster(&settings.initial_cluster)?;
    let listed = cluster.iter().filter(|(name, _)| *name == settings.name);
    let listed: Vec<&str> = listed.map(|(_, url)| url.trim_end_matches('/')).collect();
    let advertised = split_list(&settings.initial_advertise_peer_urls);
    let advertised: Vec<&str> = advertised.iter().map(|url| url.trim_end_matches('/')).collect();
    let matches_with = |found: fn(&str) -> Option<BTreeSet<String>>| {
        let resolve_all =
            |list: &[&str]| list.iter().map(|url| found(url)).collect::<Option<Vec<_>>>();
        resolve_all(&listed).zip(resolve_all(&advertised)).is_some_and(|(a, b)| {
            a.into_iter().flatten().collect::<BTreeSet<_>>() == b.into_iter().flatten().collect()
        })
    };
    let resolved = |url: &str| {
        let found = resolve_urls("", url).ok()?;
        Some(found.iter().map(ToString::to_string).collect())
    };
    if listed.is_empty()
        || matches_with(|url| Some([url.to_owned()].into()))
        || matches_with(resolved)
    {
        return Ok(());
    }
    if settings.initial_advertise_peer_urls == settings.listen_peer_urls {
        return Err(format!(
            "initial-cluster lists {} at {}, but this member listens for peers at {}: set listen-peer-urls \
             (and listen-client-urls), or initial-advertise-peer-urls if there is a proxy or NAT in between",
            settings.name,
            listed.join(" and "),
            advertised.join(",")
        ));
    }
    Err(format!(
        "initial-cluster lists {} at {}, but initial-advertise-peer-urls \
         is {}: the other members could not reach this member",
        settings.name,
        listed.join(" and "),
        advertised.join(",")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misconfigured_first_start_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let check_advertised = |advertised: &str, state: &str, cluster: &str| {
            let mut settings = Settings {
                initial_advertise_peer_urls: advertised.into(),
                data_dir: dir.path().into(),
                initial_cluster_state: state.parse().unwrap(),
                initial_cluster: cluster.into(),
                ..Settings::default()
            };
            settings.fill_derived();
            settings.checked_member_config().map(drop)
        };
        let check_default = |state: &str, cluster: &str| check_advertised("", state, cluster);
        assert_eq!(check_default("new", ""), Ok(()));
        assert_eq!(check_default("existing", "a=http://127.0.0.1:1,b=http://127.0.0.1:2"), Ok(()));
        let pair = "default=http://127.0.0.1:2380,b=http://127.0.0.1:2";
        assert_eq!(check_default("new", pair), Ok(()));
        let unreachable = check_default("new", &pair.replace("127.0.0.1:2380", "10.0.0.1:2380"));
        let unreachable = unreachable.expect_err("the call fails");
        assert!(unreachable.contains("set listen-peer-urls"), "{unreachable}");
        let mismatch = check_advertised("http://127.0.0.1:3", "new", "default=http://127.0.0.1:1");
        let mismatch = mismatch.expect_err("the call fails");
        assert!(mismatch.contains("initial-advertise-peer-urls"), "{mismatch}");
        assert_eq!(
            check_advertised("http://127.0.0.1:1/", "new", "default=http://localhost:1"),
            Ok(())
        );
        let no_peers = check_default("existing", "").expect_err("the call fails");
        assert!(no_peers.contains("initial-cluster lists no other"), "{no_peers}");
        std::fs::create_dir_all(dir.path().join("member/snap")).unwrap();
        std::fs::write(dir.path().join("member/snap/db"), "").unwrap();
        let etcd_data_error = check_default("new", "").expect_err("an etcd's data");
        assert!(etcd_data_error.contains("snapshot restore"), "{etcd_data_error}");
        std::fs::write(dir.path().join("member.json"), "").unwrap();
        assert_eq!(check_default("existing", ""), Ok(()), "a member that was here before");
    }
}
