//! Settings for naming series ingested through OTLP.

use super::check::Checked;
use synod_prom_yaml as yaml;

/// The `otlp` section.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Otlp {
    /// Resource attributes promoted to labels on all series of the resource.
    pub promoted: Promoted,
    /// Whether `target_info` keeps the attributes from which `job` and `instance` are derived.
    pub keep_identifying: bool,
    /// Whether scope metadata becomes `otel_scope_` labels.
    pub scopes: bool,
    /// Name translation strategy.
    pub naming: Naming,
}

/// The set of resource attributes promoted to labels.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Promoted {
    /// Only the listed attributes.
    These(Vec<String>),
    /// All except the listed attributes.
    AllBut(Vec<String>),
}

/// Rules for translating OpenTelemetry names to Prometheus names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Naming {
    /// Whether characters outside the legacy character set become underscores.
    pub escaped: bool,
    /// Whether metric names get unit and type suffixes.
    pub suffixes: bool,
    /// Whether a label that starts with a single underscore is prefixed with `key`.
    pub keyed: bool,
    /// Whether consecutive underscores in a label name are preserved.
    pub runs: bool,
}

impl Default for Promoted {
    fn default() -> Promoted {
        Promoted::These(Vec::new())
    }
}

impl Default for Naming {
    fn default() -> Naming {
        Naming { escaped: true, suffixes: true, keyed: true, runs: true }
    }
}

impl Promoted {
    /// Returns whether `attribute` is promoted.
    pub fn has(&self, attribute: &str) -> bool {
        let is = |name: &String| name == attribute;
        match self {
            Promoted::These(names) => names.iter().any(is),
            Promoted::AllBut(names) => !names.iter().any(is),
        }
    }
}

pub(super) fn otlp(said: &yaml::Otlp) -> Checked<Otlp> {
    let (escaped, suffixes) = match &*said.translation_strategy {
        "" | "UnderscoreEscapingWithSuffixes" => (true, true),
        "UnderscoreEscapingWithoutSuffixes" => (true, false),
        "NoUTF8EscapingWithSuffixes" => (false, true),
        "NoTranslation" => (false, false),
        other => return Err(format!("otlp.translation_strategy: {other:?} is not known")),
    };
    let all = said.promote_all_resource_attributes;
    let (listed, other, name) = match all {
        true => {
            let promoted = &said.promote_resource_attributes;
            (&said.ignore_resource_attributes, promoted, "otlp.promote_resource_attributes")
        }
        false => {
            let ignored = &said.ignore_resource_attributes;
            (&said.promote_resource_attributes, ignored, "otlp.ignore_resource_attributes")
        }
    };
    if !other.is_empty() {
        let goes = if all { "does not go with" } else { "needs" };
        return Err(format!("{name} {goes} promote_all_resource_attributes"));
    }
    let names: Vec<String> = listed.iter().map(|name| name.trim().to_owned()).collect();
    if names.iter().any(String::is_empty) {
        return Err("otlp: an attribute has no name".into());
    }
    Ok(Otlp {
        promoted: if all { Promoted::AllBut(names) } else { Promoted::These(names) },
        keep_identifying: said.keep_identifying_resource_attributes,
        scopes: said.promote_scope_metadata,
        naming: Naming {
            escaped,
            suffixes,
            keyed: said.label_name_underscore_sanitization.unwrap_or(true),
            runs: said.label_name_preserve_multiple_underscores.unwrap_or(true),
        },
    })
}
