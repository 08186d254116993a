//! The settings in `x-synod` that name files for the balancers: a certificate and pages.

use crate::findings::Section;
use crate::syntax::scalar;
use crate::{Findings, Input, Service};
use serde_json::Value;

/// The options of a route whose value is a file's text.
pub(crate) const PAGES: [&str; 2] = ["maintenance_page", "error_page"];

fn read(path: &Value, input: &Input<'_>) -> Result<String, String> {
    read_text(&scalar(path)?, input)
}

/// Reads a file that must exist, by its absolute path.
pub(crate) fn read_text(path: &str, input: &Input<'_>) -> Result<String, String> {
    let text = (input.read_file)(path).map_err(|error| format!("{path}: {error}"))?;
    text.ok_or_else(|| format!("{path}: no such file"))
}

/// Returns the chain with its key, or `None` for `auto`.
fn certificate(value: &Value, input: &Input<'_>) -> Result<Option<String>, String> {
    match (value.get("file"), value.get("key")) {
        (Some(file), Some(key)) if value.as_object().is_some_and(|all| all.len() == 2) => {
            Ok(Some(format!("{}\n{}", read(file, input)?, read(key, input)?)))
        }
        _ if value.as_str() == Some("auto") => Ok(None),
        _ => Err("expected `auto`, or `{ file: PATH, key: PATH }`".into()),
    }
}

/// Reads the files. The cluster checks their content.
pub(crate) fn apply(
    service: &mut Service,
    section: &mut Section,
    input: &Input<'_>,
    findings: &mut Findings,
) {
    let wanted = section.parse("certificate", findings, |value| match service.routes.is_empty() {
        true => Err("a certificate requires `hosts`".into()),
        false => certificate(value, input),
    });
    service.wants_certificates = wanted.is_some();
    service.routing.certificate = wanted.flatten();
    for name in PAGES {
        if let Some(page) = section.parse(name, findings, |path| read(path, input)) {
            service.routing.options.insert(name.into(), page.into());
        }
    }
}
