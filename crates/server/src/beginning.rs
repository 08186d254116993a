//! Validates the settings for a node's first start.

use crate::Outcome;
use crate::settings::{Settings, addresses, members, urls};
use std::collections::BTreeSet;
use synod_host::ClusterState;

/// Rejects a first start whose settings must be a mistake.
pub(crate) fn check(settings: &Settings) -> Outcome {
    let folder = &settings.data_dir;
    if folder.join("member.json").exists() {
        return Ok(());
    }
    if folder.join("member/snap/db").exists() {
        return Err(
            "data-dir has the data of an etcd: give this node a folder of its own, made by \
                    `synod snapshot restore` from that folder's file member/snap/db"
                .into(),
        );
    }
    let joins = *settings.initial_cluster_state.value() == ClusterState::Existing;
    if joins && members(&settings.initial_cluster)?.len() == 1 {
        return Err(
            "initial-cluster-state is existing, but initial-cluster names no other: `synod member \
                    add` prints what a new member starts with"
                .into(),
        );
    }
    agree(settings)
}

/// Checks that this node's URLs in the initial cluster match its advertised peer URLs.
fn agree(settings: &Settings) -> Outcome {
    let cluster = members(&settings.initial_cluster)?;
    let listed = cluster.iter().filter(|(name, _)| *name == settings.name);
    let listed: Vec<&str> = listed.map(|(_, url)| url.trim_end_matches('/')).collect();
    let told = urls(&settings.initial_advertise_peer_urls);
    let told: Vec<&str> = told.iter().map(|url| url.trim_end_matches('/')).collect();
    let same = |found: fn(&str) -> Option<BTreeSet<String>>| {
        let all = |list: &[&str]| list.iter().map(|url| found(url)).collect::<Option<Vec<_>>>();
        all(&listed).zip(all(&told)).is_some_and(|(a, b)| {
            a.into_iter().flatten().collect::<BTreeSet<_>>() == b.into_iter().flatten().collect()
        })
    };
    let resolved = |url: &str| {
        let found = addresses("", url).ok()?;
        Some(found.iter().map(ToString::to_string).collect())
    };
    if listed.is_empty() || same(|url| Some([url.to_owned()].into())) || same(resolved) {
        return Ok(());
    }
    if settings.initial_advertise_peer_urls == settings.listen_peer_urls {
        return Err(format!(
            "initial-cluster has {} at {}, but it listens for peers at {}: set listen-peer-urls (and \
             listen-client-urls), or initial-advertise-peer-urls if something stands between",
            settings.name,
            listed.join(" and "),
            told.join(",")
        ));
    }
    Err(format!(
        "initial-cluster has {} at {}, but initial-advertise-peer-urls is {}: the other members would \
         not find this one",
        settings.name,
        listed.join(" and "),
        told.join(",")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_begins_anew_by_mistake() {
        let dir = tempfile::tempdir().expect("a folder");
        let at = |advertised: &str, state: &str, cluster: &str| {
            let mut settings = Settings {
                initial_advertise_peer_urls: advertised.into(),
                data_dir: dir.path().into(),
                initial_cluster_state: state.parse().expect("a cluster state"),
                initial_cluster: cluster.into(),
                ..Settings::default()
            };
            settings.complete();
            settings.host().map(drop)
        };
        let with = |state: &str, cluster: &str| at("", state, cluster);
        assert_eq!(with("new", ""), Ok(()));
        assert_eq!(with("existing", "a=http://127.0.0.1:1,b=http://127.0.0.1:2"), Ok(()));
        let pair = "default=http://127.0.0.1:2380,b=http://127.0.0.1:2";
        assert_eq!(with("new", pair), Ok(()));
        let deaf = with("new", &pair.replace("127.0.0.1:2380", "10.0.0.1:2380"));
        let deaf = deaf.expect_err("nobody hears the others there");
        assert!(deaf.contains("set listen-peer-urls"), "{deaf}");
        let elsewhere = at("http://127.0.0.1:3", "new", "default=http://127.0.0.1:1");
        let elsewhere = elsewhere.expect_err("two places");
        assert!(elsewhere.contains("initial-advertise-peer-urls"), "{elsewhere}");
        assert_eq!(at("http://127.0.0.1:1/", "new", "default=http://localhost:1"), Ok(()));
        let alone = with("existing", "").expect_err("nobody to join");
        assert!(alone.contains("initial-cluster names no other"), "{alone}");
        std::fs::create_dir_all(dir.path().join("member/snap")).expect("made");
        std::fs::write(dir.path().join("member/snap/db"), "").expect("written");
        let theirs = with("new", "").expect_err("an etcd's data");
        assert!(theirs.contains("snapshot restore"), "{theirs}");
        std::fs::write(dir.path().join("member.json"), "").expect("written");
        assert_eq!(with("existing", ""), Ok(()), "a member that was here before");
    }
}
