//! The order and the sources of images.

use super::{read, read_with};
use crate::ImageSource;

#[test]
fn images_are_built_in_dependency_order() {
    let project = read(
        "services: { a: { image: app }, app: { image: app, build: ., depends_on: [z] }, z: { build: . } }",
    );
    let names = Vec::from_iter(project.images(&|_| None).into_iter().map(|(name, _)| name));
    assert_eq!(names, ["myshop-z", "app"]);
}

#[test]
fn image_follows_those_that_its_dockerfile_uses() {
    let project = read(
        "services: { app: { image: app, build: { context: ./app, args: { GIVEN: base } } }, \
         z: { image: base, build: . } }",
    );
    for (dockerfile, first) in [
        ("FROM base AS base", "base"),
        ("from --platform=$P \\\r\n docker.io/library/base:latest", "base"),
        ("ARG GIVEN=other TAG=\"latest\"\nFROM $GIVEN:${TAG}", "base"),
        ("FROM app\nCOPY --from=base /a /a", "base"),
        ("FROM x\nRUN --mount=from=base,target=/a echo ${A%b}", "base"),
        ("FROM x AS base\nFROM base", "app"),
        ("# FROM base\nFROM base:2", "app"),
    ] {
        let images =
            project.images(&|build| build.context.ends_with("app").then(|| dockerfile.into()));
        assert_eq!((&*images[0].0, images.len()), (first, 2), "{dockerfile}");
    }
}

#[test]
fn image_of_the_postgres_template_is_never_pulled() {
    let template = include_str!("../../../../../deploy/postgres.yaml")
        .replace("\nservices:\n", "\nservices:\n  dump: { image: 'myshop/postgres-patroni:17' }\n");

    // Users have copies without the policy.
    for text in [template.replace("pull_policy: build", ""), template] {
        let mut project = read_with(&text, &[("POSTGRES_PASSWORD", "x")]);
        project.select(&["dump".into()], false);

        assert_eq!(project.findings.refused, []);
        assert_eq!(
            project.images(&|_| None),
            [("myshop/postgres-patroni:17".into(), ImageSource::Build)]
        );
    }
}

#[test]
fn build_has_secrets_keys_and_additional_contexts() {
    let project = read(
        "services: { z: { build: . }, app: { build: { secrets: [token], ssh: [default, git=key], \
         additional_contexts: [base=service:z, lib=../lib] } } }\n\
         secrets: { token: { environment: FROM_SHELL } }",
    );
    assert_eq!(project.findings.refused, []);
    assert!(project.secrets.is_empty());

    let build = project.build_of("myshop-app").unwrap();
    assert_eq!(Vec::from_iter(build.contexts.values()), ["docker-image://myshop-z", "/lib"]);
    assert_eq!(build.ssh, [("default".into(), None), ("git".into(), Some("/My.Shop/key".into()))]);
    assert_eq!(build.secrets["token"], Ok(crate::Source::Text("yes".into())));
    assert_eq!(project.images(&|_| Some("FROM base".into()))[0].0, "myshop-z");
}

#[test]
fn disabled_service_is_built_only_as_an_additional_context() {
    let project = read(
        "services: { app: { build: { additional_contexts: [base=service:used] } }, \
         used: { build: ., profiles: [build] }, unused: { build: ., profiles: [build] } }",
    );
    assert_eq!(project.findings.refused, []);
    assert!(project.build_of("myshop-used").is_some());
    assert!(project.build_of("myshop-unused").is_none());
}
