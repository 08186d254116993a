use super::*;
use crate::PathKind;

const FILE: &str = r#"
name: shop
x-synod:
  environments:
    production: { protected: true }
    staging: {}
    pr-*: { expires: 7d }
services:
  web:
    image: web
    env_file: .env
    environment: { ROLE: "${SYNOD_ENV}" }
    x-synod: { hosts: ["${HOST:?}"], port: 80 }
"#;
const ENV_FILES: [(&str, &str); 3] = [
    (".env", "HOST=shop.test\nPASSWORD=real\nMAIL=smtp"),
    (".env.staging", "HOST=staging.test\nPASSWORD=fake"),
    (".env.pr", "HOST=${SYNOD_ENV}.test"),
];

/// Calls `work` with a project in `/shop`. Earlier entries of `disk` hide later ones.
fn with_input<T>(
    texts: &[&str],
    disk: &[(&str, &str)],
    shell: &[(&str, &str)],
    work: impl FnOnce(&Input<'_>) -> T,
) -> T {
    let files = Files::from_iter(texts.iter().map(|text| ("compose.yaml".into(), (*text).into())));
    let find = |path: &str| disk.iter().find(|(name, _)| path == format!("/shop/{name}"));

    work(&Input {
        files: &files,
        directory: "/shop",
        project_name: None,
        profiles: &[],
        environment: &shell.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect(),
        env_files: &[],
        read_file: &|path: &str| Ok(find(path).map(|(_, text)| (*text).to_owned())),
        path_kind: &|path: &str| {
            if find(path).is_some() { PathKind::File } else { PathKind::Empty }
        },
    })
}

fn read_as(name: &str, texts: &[&str], disk: &[(&str, &str)], shell: &[(&str, &str)]) -> Project {
    with_input(texts, disk, shell, |input| {
        match outline(input).unwrap().select(Choice { flag: Some(name), ..Choice::default() }) {
            Ok(Selected::One(selection)) => read_environment(input, &selection),
            other => panic!("{other:?}"),
        }
    })
}

fn refused(project: &Project) -> Vec<&str> {
    project.findings.refused.iter().map(|finding| finding.path.as_str()).collect()
}

#[test]
fn choice_selects_one_application_or_is_refused() {
    let outline = with_input(&[FILE], &[], &[], outline).unwrap();
    let select = |application, flag, variable| match outline.select(Choice {
        application,
        flag,
        variable,
    }) {
        Ok(Selected::One(one)) => format!("{} {}", one.application(), one.name),
        Ok(Selected::Whole) => "whole".into(),
        Ok(Selected::Missing(_)) => "missing".into(),
        Err(_) => "refused".into(),
    };

    for (application, flag, variable, expected) in [
        (None, None, None, "missing"),
        (None, Some("production"), Some("staging"), "shop production"),
        (None, None, Some("staging"), "shop-staging staging"),
        (None, Some("pr-7"), None, "shop-pr-7 pr-7"),
        (None, Some("pr-"), None, "refused"),
        (None, Some("stagng"), None, "refused"),
        (None, Some(""), None, "refused"),
        (Some("shop"), None, None, "shop production"),
        (Some("shop"), Some("staging"), None, "shop-staging staging"),
        (Some("shop"), None, Some("staging"), "refused"),
        (Some("shop-staging"), None, None, "shop-staging staging"),
        (Some("shop-staging"), None, Some("staging"), "shop-staging staging"),
        (Some("shop-staging"), Some("production"), None, "refused"),
        (Some("shop-stagng"), None, None, "missing"),
        (Some("fork"), Some("staging"), None, "fork-staging staging"),
        (Some("fork-staging"), Some("staging"), None, "fork-staging staging"),
    ] {
        assert_eq!(
            select(application, flag, variable),
            expected,
            "{application:?} {flag:?} {variable:?}"
        );
    }
}

#[test]
fn each_environment_has_its_own_variables_and_settings() {
    let mut disk = ENV_FILES.to_vec();
    disk.push(("compose.staging.yaml", "services: { web: { environment: { DEBUG: on } } }"));

    let [production, staging, preview] = ["production", "staging", "pr-7"].map(|name| {
        let project = read_as(name, &[FILE], &disk, &[]);
        assert_eq!(project.findings.refused, [], "{name}");
        project
    });
    let variables = |project: &Project| {
        let pairs =
            project.services[0].job.env.iter().map(|(name, value)| format!("{name}={value}"));
        Vec::from_iter(pairs).join(" ")
    };

    assert_eq!(variables(&production), "HOST=shop.test MAIL=smtp PASSWORD=real ROLE=production");
    assert_eq!(variables(&staging), "DEBUG=on HOST=staging.test PASSWORD=fake ROLE=staging");
    assert_eq!(variables(&preview), "HOST=pr-7.test ROLE=pr-7");
    assert_eq!(preview.services[0].job.name, "shop-pr-7-web");

    assert!(production.environment.unwrap().is_protected);
    assert_eq!(preview.environment.unwrap().lifetime_ms(), Some(7 * 86_400_000));
}

#[test]
fn productions_variables_fill_no_gap() {
    let mail = "services: { web: { command: [send, '${MAIL}'] } }";
    assert_eq!(refused(&read_as("staging", &[FILE, mail], &ENV_FILES, &[])), ["$MAIL"]);
    assert!(
        refused(&read_as("staging", &[FILE, mail], &ENV_FILES, &[("MAIL", "mock")])).is_empty()
    );

    let sourced = [("PASSWORD", "real")];
    assert_eq!(refused(&read_as("staging", &[FILE], &ENV_FILES, &sourced)), ["$PASSWORD"]);
    assert!(
        !refused(&read_as("staging", &[FILE], &ENV_FILES[..1], &[("HOST", "a.test")])).is_empty()
    );
}

#[test]
fn what_production_has_too_is_refused_unless_it_is_shared() {
    let disk = [&ENV_FILES[..], &[("common.env", "A=1"), ("key", "1")]].concat();

    for (settings, top, key, shared) in [
        ("x-synod: { hosts: [Shop.test/admin], port: 80 }", "", "x-synod.hosts", None),
        ("ports: ['5432:5432']", "", "ports", Some("5432")),
        ("ports: ['80:80']", "", "ports", Some("80")),
        ("volumes: ['data:/data']", "volumes: { data: { name: fixed } }", "volumes", None),
        ("volumes: ['./.env:/app/.env:ro']", "", "volumes", Some(".env")),
        ("networks: [n]", "networks: { n: { external: true } }", "networks", Some("n")),
        ("build: .", "", "image", Some("db")),
        ("env_file: common.env", "", "env_file", Some("./common.env")),
        ("secrets: [s]", "secrets: { s: { file: key } }", "secrets", Some("key")),
        ("secrets: [s]", "secrets: { s: { external: true, name: a/b } }", "secrets", Some("a/b")),
    ] {
        let more = format!("services: {{ db: {{ image: db, {settings} }} }}\n{top}");
        let project = read_as("staging", &[FILE, &more], &disk, &[]);
        assert_eq!(refused(&project), [format!("services.db.{key}")], "{settings}");

        if let Some(shared) = shared {
            let shares =
                format!("x-synod: {{ environments: {{ staging: {{ shares: ['{shared}'] }} }} }}");
            let project = read_as("staging", &[FILE, &more, &shares], &disk, &[]);
            assert_eq!(project.findings.refused, [], "{settings}");
        }
    }
}

#[test]
fn overlap_is_found_without_productions_variables() {
    let more = "services: { db: { image: db, ports: ['5432:5432'] } }";
    assert_eq!(
        refused(&read_as("staging", &[FILE, more], &ENV_FILES[1..], &[])),
        ["services.db.ports"]
    );
}

#[test]
fn dangerous_declarations_are_refused() {
    for declaration in [
        "production: { expires: 1d }",
        "qa: { expires: 1d, protected: true }",
        "qa: { expires: soon }",
        "qa: { protect: true }",
        "'*': {}",
        "production-*: {}",
        "pr: {}",
    ] {
        let more = format!("x-synod: {{ environments: {{ {declaration} }} }}");
        assert_eq!(
            refused(&read_as("staging", &[FILE, &more], &ENV_FILES, &[])).len(),
            1,
            "{declaration}"
        );
    }
}
