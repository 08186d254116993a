use super::*;
use LeftoverKind as Kind;
use synod_kv_state::{ROOT, RangeGrant, User};

fn users() -> AuthStore {
    let mut users = AuthStore { enabled: true, ..AuthStore::default() };
    let grant = |range, write| RangeGrant { range, read: true, write };
    let jobs = || single_key(jobs_key("shop"));
    let photos = grant(prefix_range(b"synod/s3/photos/"), false);
    users.roles.extend([
        ("viewer".to_owned(), vec![grant(jobs(), false), photos]),
        (
            "team".to_owned(),
            vec![grant(jobs(), true), grant(prefix_range(b"synod/file/shop/"), true)],
        ),
        ("free".to_owned(), vec![grant(single_key(unconfined_key("shop")), true)]),
    ]);

    for (name, role, number, hash) in [
        (ROOT, ROOT, 1, ""),
        ("ann", ROOT, 2, "early"),
        ("vic", "viewer", 3, ""),
        ("fay", "free", 4, ""),
        ("tom", "team", 9, "late"),
    ] {
        let user = User { number, hash: hash.into(), roles: [role.to_owned()].into() };
        users.users.insert(name.into(), user);
    }
    users
}

fn credential(id: &str, user: &str, origin: &[(&str, &str)]) -> CredentialInfo {
    let creator = |(user, id): &(&str, &str)| Creator {
        user: (*user).into(),
        credential: Some((*id).into()),
    };
    CredentialInfo {
        id: id.into(),
        name: "laptop".into(),
        user: user.into(),
        created_by: ROOT.into(),
        expires_ms: u64::MAX,
        serial: id.into(),
        issued_ms: Some(1),
        is_user_deleted: false,
        origin: origin.iter().map(creator).collect(),
        users_revision: Some(5),
    }
}

fn cluster() -> Inventory {
    let service = |application: &str| Job {
        name: format!("{application}-web"),
        application: application.into(),
        is_service: true,
        env: [("DB_PASSWORD", "hunter2hunter2"), ("MODE", "live")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
        ..Job::default()
    };
    let files = ["shop/secrets/key", "shop/secret-versions/key.1", "blog/secrets/key"];

    Inventory {
        credentials: vec![
            credential("child", ROOT, &[("ann", "a1")]),
            credential("grandchild", ROOT, &[("ann", "a1"), (ROOT, "gone")]),
            credential("sibling", ROOT, &[("ann", "a2")]),
            credential("other", ROOT, &[(ROOT, "r1")]),
        ],
        has_cluster_file: true,
        has_sealing_key: true,
        has_objects: true,
        jobs: vec![service("shop"), service("blog")],
        files: files.map(|path| (path.parse().unwrap(), true)).into(),
        receivers: vec![("ops".into(), None)],
        ..Inventory::default()
    }
}

fn names(user: &str, credential: Option<&CredentialInfo>, kinds: &[Kind]) -> Vec<String> {
    let mut all = leftovers(&Person { users: &users(), user, credential }, &cluster());
    all.retain(|one| kinds.is_empty() || kinds.contains(&one.kind));
    all.iter().map(|one| format!("{} {}", one.kind, one.name).trim_end().to_owned()).collect()
}

#[test]
fn root_leaves_its_descendants_later_passwords_and_every_secret() {
    let expected = [
        "credential child",
        "credential grandchild",
        "password tom",
        "cluster file",
        "cluster's secrets",
        "secret shop/key",
        "secret blog/key",
        "variable DB_PASSWORD of shop/web",
        "variable DB_PASSWORD of blog/web",
        "receiver ops",
    ];
    assert_eq!(names("ann", Some(&credential("a1", "ann", &[])), &[]), expected);

    let of_user =
        ["credential child", "credential grandchild", "credential sibling", "password tom"];
    assert_eq!(names("ann", None, &[Kind::Credential, Kind::Password]), of_user);
}

#[test]
fn passwords_in_urls_and_arguments_and_deployed_files_are_named() {
    let mut cluster = cluster();
    let web = &mut cluster.jobs[0];
    web.env = [("DATABASE_URL".to_owned(), "postgres://shop:sesame@db/shop".to_owned())].into();
    web.command = ["serve", "--password", "sesame"].map(str::to_owned).into();
    web.upload = Some(Default::default());

    let all = leftovers(&Person { users: &users(), user: "tom", credential: None }, &cluster);
    let kinds = Vec::from_iter(all.iter().map(|one| one.kind));
    assert_eq!(kinds, [Kind::Secret, Kind::Variable, Kind::Argument, Kind::Upload]);
}

#[test]
fn token_of_a_zone_without_readable_settings_is_listed() {
    let files = vec![(token_file("shop.test").parse().unwrap(), true)];
    let cluster = Inventory { files, ..Inventory::default() };

    let all = leftovers(&Person { users: &users(), user: "ann", credential: None }, &cluster);
    assert!(all.iter().any(|left| left.kind == Kind::DnsToken && left.name == "shop.test"));
}

#[test]
fn team_leaves_only_its_application_unless_it_was_unconfined() {
    assert_eq!(names("tom", None, &[]), ["secret shop/key", "variable DB_PASSWORD of shop/web"]);

    let kinds = [Kind::ClusterFile, Kind::ClusterSecrets, Kind::Variable];
    let expected = [
        "cluster's secrets",
        "variable DB_PASSWORD of shop/web",
        "variable DB_PASSWORD of blog/web",
    ];
    assert_eq!(names("fay", None, &kinds), expected);
}

#[test]
fn viewer_leaves_nothing_unless_the_credential_predates_the_upgrade() {
    let new = credential("v1", "vic", &[]);
    assert_eq!(names("vic", Some(&new), &[]), [""; 0]);

    let old = CredentialInfo { users_revision: None, ..new };
    let expected = ["S3 key pairs", "variable DB_PASSWORD of shop/web"];
    assert_eq!(names("vic", Some(&old), &[]), expected);
}
