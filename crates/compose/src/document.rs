//! Parses the YAML, substitutes variables and determines the project's name.

use crate::interpolate::{Scope, TOTAL_BYTES_MAX, Variables};
use crate::syntax::scalar;
use crate::{Findings, Input, dotenv};
use serde_json::Value;
use std::collections::BTreeSet;

/// Maximum size of a Compose file or an environment file, bytes.
pub const FILE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of YAML nodes, and bytes of their text, after aliases are expanded.
const EXPANDED_NODES_MAX: usize = 250_000;
const EXPANDED_BYTES_MAX: usize = 64 << 20;
const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";

/// A Compose file after interpolation.
pub(crate) struct Document {
    pub name: String,
    pub root: Value,
    /// The shell's variables, and those of `.env`.
    pub variables: Variables,
    pub unset: BTreeSet<String>,
}

/// Returns `None`, with a refusal in `findings`, if the file cannot be read any further.
pub(crate) fn load(input: &Input<'_>, findings: &mut Findings) -> Option<Document> {
    let mut root = findings.check(input.file_name, parse_yaml(input.text))?;
    let (mut variables, mut unset) = (Variables::new(), BTreeSet::new());
    for (path, text) in input.env_files {
        findings.check(path, dotenv::parse(text, input.environment, &mut variables, &mut unset))?;
    }
    variables.extend(input.environment.clone());

    let mut scope = Scope { sets: &[&variables], unset: &mut unset };
    let name = project_name(input, root.get("name"), &mut scope);
    let name = findings.check("name", name)?;
    variables.insert(PROJECT_NAME.into(), name.clone());

    let mut scope = Scope { sets: &[&variables], unset: &mut unset };
    let mut total = 0;
    interpolate_all("", &mut root, &mut scope, &mut total, findings);
    if total > TOTAL_BYTES_MAX {
        let message = format!("its values together are larger than {TOTAL_BYTES_MAX} bytes");
        findings.refuse(input.file_name, message);
    }
    findings.refused.is_empty().then_some(Document { name, root, variables, unset })
}

fn parse_yaml(text: &str) -> Result<Value, String> {
    // Docker Compose reads `no` as a string and `010` as 8. A snippet could show a password.
    let options = serde_saphyr::options! {
        with_snippet: false,
        strict_booleans: true,
        legacy_octal_numbers: true,
        // Every service may refer to the same anchor, so only the expanded size is limited.
        budget: serde_saphyr::budget! {
            enforce_alias_anchor_ratio: false,
            max_nodes: EXPANDED_NODES_MAX,
            max_total_scalar_bytes: EXPANDED_BYTES_MAX,
        },
    };
    let root: Value = serde_saphyr::from_str_with_options(&dotenv::normalize(text), options)
        .map_err(|error| format!("invalid YAML: {error}"))?;
    if root.is_object() { Ok(root) } else { Err("expected a mapping with `services`".into()) }
}

fn project_name(
    input: &Input<'_>,
    in_file: Option<&Value>,
    scope: &mut Scope<'_>,
) -> Result<String, String> {
    let in_file = in_file.map(scalar).transpose()?.unwrap_or_default();
    let candidates = [
        input.project_name.unwrap_or_default().to_owned(),
        scope.get(PROJECT_NAME).unwrap_or_default(),
        scope.interpolate(&in_file).map_err(|error| error.to_string())?,
        input.directory_name.to_owned(),
    ];
    let chosen = candidates.into_iter().find(|name| !name.is_empty()).unwrap_or_default();
    let mut name = chosen.to_ascii_lowercase();
    name.retain(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-');
    match name.trim_start_matches(['_', '-']) {
        "" => Err(format!("{chosen:?} cannot name the application; use --project-name")),
        name => Ok(name.to_owned()),
    }
}

/// Substitutes variables in all values. Keys stay as they are. Adds the values' sizes to `total`,
/// and stops when that exceeds its limit.
fn interpolate_all(
    path: &str,
    value: &mut Value,
    scope: &mut Scope<'_>,
    total: &mut usize,
    findings: &mut Findings,
) {
    match value {
        _ if *total > TOTAL_BYTES_MAX => {}
        Value::String(text) => match scope.interpolate(text) {
            Ok(result) => {
                *total += result.len();
                *text = result;
            }
            Err(error) => findings.refuse(path, error.to_string()),
        },
        Value::Array(items) => {
            for item in items {
                interpolate_all(path, item, scope, total, findings);
            }
        }
        Value::Object(entries) => {
            for (key, item) in entries {
                let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                interpolate_all(&path, item, scope, total, findings);
            }
        }
        _ => {}
    }
}
