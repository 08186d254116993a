//! Secrets and configs. A secret is one of the cluster's files; a config is content of the release.

use crate::findings::Section;
use crate::merge::file_target;
use crate::service::Context;
use crate::syntax::{boolean, count, file_mode, scalar};
use crate::{Findings, PathKind, Service, Source, Upload};
use std::collections::BTreeMap;
use synod_jobs_records::releases::secret_file;
use synod_oci::{Content, FileAccess, Mount, MountSource};

const KINDS: [&str; 2] = ["secrets", "configs"];
/// The specification's default: world-readable inside the container.
const DEFAULT_MODE: u32 = 0o444;

/// The top-level declarations, by kind and name. They are checked only when a service uses them.
pub(crate) type Declared = BTreeMap<(&'static str, String), Section>;

pub(crate) fn parse_declared(root: &mut Section, findings: &mut Findings) -> Declared {
    let mut declared = Declared::new();
    for kind in KINDS {
        declared.extend(
            root.named_sections(kind, findings)
                .into_iter()
                .map(|(name, entry)| ((kind, name), entry)),
        );
    }
    declared
}

/// The source of a secret's or config's content.
enum Origin {
    Local(Source),
    /// In the cluster's file with this name.
    External(String),
}

fn origin(
    key: &str,
    mut declaration: Section,
    context: &Context<'_>,
    findings: &mut Findings,
) -> Option<Origin> {
    let external = declaration.take("external").filter(|value| boolean(value) != Ok(false));
    let mut text = |key: &str| declaration.parse(key, findings, scalar);
    let name = text("name");
    let file = text("file");
    let variable = text("environment");
    let content = text("content");
    let origin = match (external, file, variable, content) {
        (Some(external), ..) => {
            let legacy_name = external["name"].as_str().unwrap_or(key).to_owned();
            Ok(Origin::External(name.unwrap_or(legacy_name)))
        }
        (_, Some(file), ..) => match (context.input.path_kind)(&file) {
            PathKind::File => Ok(Origin::Local(Source::File(file))),
            _ => Err(format!("{file}: no such file")),
        },
        (_, _, Some(variable), _) => match context.variables.get(&variable) {
            Some(value) => Ok(Origin::Local(Source::Text(value.clone()))),
            None => Err(format!("the variable {variable} is not set")),
        },
        (.., Some(content)) => Ok(Origin::Local(Source::Text(content))),
        _ => Err("one of `file`, `environment`, `content` or `external` is required".into()),
    };
    let origin = findings.check(&declaration.path, origin);
    let advice = "give the final content in `file` or `environment`";
    let unsupported = ["driver", "driver_opts", "template_driver"].map(|key| (key, advice));
    declaration.refuse_unsupported(&unsupported, findings);
    declaration.finish(&["labels"], findings);
    origin
}

/// Reads the `secrets` of a build, which never reach the cluster.
pub(crate) fn build_secrets(
    build: &mut Section,
    context: &Context<'_>,
    findings: &mut Findings,
) -> BTreeMap<String, Result<Source, String>> {
    let path = build.path_of("secrets");
    let mut secrets = BTreeMap::new();
    for entry in build.list("secrets") {
        let mut entry = Section::new(path.clone(), entry, findings);
        let key = entry.parse("source", findings, scalar).unwrap_or_default();
        let id = entry.parse("target", findings, scalar).unwrap_or_else(|| key.clone());
        entry.finish(&["uid", "gid", "mode"], findings);

        let Some(declaration) = context.files.get(&("secrets", key.clone())).cloned() else {
            findings.refuse(&path, format!("{key} is not declared under `secrets`"));
            continue;
        };

        let mut deferred = Findings::default();
        let found = origin(&key, declaration, context, &mut deferred);
        let source = match (found, deferred.refused.first()) {
            (_, Some(finding)) => Err(finding.to_string()),
            (Some(Origin::Local(source)), None) => Ok(source),
            _ => Err(format!("secrets.{key}: a build's secret needs `file` or `environment`")),
        };
        secrets.insert(id, source);
    }
    secrets
}

/// Reads a service's `secrets` and `configs`.
pub(crate) fn mount(
    service: &mut Service,
    section: &mut Section,
    context: &mut Context<'_>,
    findings: &mut Findings,
) {
    for kind in KINDS {
        for entry in section.list(kind) {
            let mut entry = Section::new(section.path_of(kind), entry, findings);
            let key = entry.parse("source", findings, scalar).unwrap_or_default();
            let path = file_target(kind, &key, entry.parse("target", findings, scalar).as_deref());
            let access = FileAccess {
                uid: entry.parse("uid", findings, count).unwrap_or(0),
                gid: entry.parse("gid", findings, count).unwrap_or(0),
                mode: entry.parse("mode", findings, file_mode).unwrap_or(DEFAULT_MODE),
            };
            let mut extension = entry.section("x-synod", findings);
            let variable = (kind == "secrets").then(|| extension.parse("env", findings, scalar));
            extension.finish(&[], findings);
            entry.finish(&[], findings);
            let Some(declaration) = context.files.get(&(kind, key.clone())).cloned() else {
                findings.refuse(
                    &section.path_of(kind),
                    format!("{key} is not declared under `{kind}`"),
                );
                continue;
            };
            let (name, local) = match origin(&key, declaration, context, findings) {
                None => continue,
                Some(Origin::External(name)) => (name, None),
                Some(Origin::Local(source)) if kind == "secrets" => {
                    (secret_file(context.application, &key), Some(source))
                }
                Some(Origin::Local(source)) => {
                    service.uploads.push(Upload {
                        path: path.clone(),
                        source,
                        access: Some(access),
                    });
                    let source = MountSource::Content(Content::default());
                    service.add_mount(Mount { path, read_only: true, source });
                    continue;
                }
            };
            service
                .job
                .env_from
                .extend(variable.flatten().map(|variable| (variable, name.clone())));
            context.secrets.insert(name.clone(), local);
            let source = MountSource::File { name, generation: 0, access };
            service.add_mount(Mount { path, read_only: true, source });
        }
    }
}
