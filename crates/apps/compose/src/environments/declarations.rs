//! The top-level `x-synod.environments`.

use crate::Findings;
use crate::findings::Section;
use crate::syntax::{duration_ms, scalar};
use serde_json::Value;
use std::collections::BTreeMap;
use synod_formats::DAY_MS;
use synod_jobs_records::releases::{Environment, PRODUCTION};

/// The settings of each name or pattern.
pub(crate) type Declarations = BTreeMap<String, Environment>;

/// Returns the word in the names of a declaration's files: `pr` for the pattern `pr-*`.
pub(super) fn stem(declared: &str) -> &str {
    declared.strip_suffix("-*").unwrap_or(declared)
}

pub(super) fn is_name(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c);
    text.chars().all(is_allowed) && text.starts_with(|c: char| c.is_ascii_alphanumeric())
}

/// Parses a duration, which unlike Compose's may be a number of days.
fn lifetime_ms(value: &Value) -> Result<u64, String> {
    let text = scalar(value)?;
    let days = text.strip_suffix('d').and_then(|number| number.parse::<u32>().ok());
    let lifetime = days.map(|days| u64::from(days) * DAY_MS).or_else(|| duration_ms(value).ok());
    lifetime
        .filter(|ms| *ms > 0)
        .ok_or_else(|| format!("{text:?} is not a duration such as 7d or 12h"))
}

pub(crate) fn read_declarations(extension: &mut Section, findings: &mut Findings) -> Declarations {
    let mut declarations = Declarations::new();

    for (declared, mut section) in extension.named_sections("environments", findings) {
        let own = stem(&declared);
        let has_namesake = declarations.keys().any(|other| stem(other) == own)
            || own == "override"
            || own == PRODUCTION && declared != PRODUCTION;
        if !is_name(own) {
            let message = "expected a name of a-z, 0-9, - and _, or a pattern such as pr-*";
            findings.refuse(&section.path, message);
        } else if has_namesake {
            let message = format!("compose.{own}.yaml has another use; choose another name");
            findings.refuse(&section.path, message);
        }

        let environment = Environment {
            is_protected: section.flag("protected", findings),
            expires_after_ms: section.parse("expires", findings, lifetime_ms),
            shares: section.strings("shares", findings).into_iter().collect(),
            ..Environment::default()
        };
        if environment.expires_after_ms.is_some() && (environment.is_protected || own == PRODUCTION)
        {
            let message = "neither production nor a protected environment can expire";
            findings.refuse(&section.path_of("expires"), message);
        }

        section.finish(&[], findings);
        declarations.insert(declared, environment);
    }
    declarations
}
