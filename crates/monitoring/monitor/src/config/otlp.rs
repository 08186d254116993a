//! Settings for naming series ingested through OTLP.

use super::field_error::FieldError;
use super::validate::Validated;
use synod_monitor_config as yaml;

/// The `otlp` section.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OtlpConfig {
    /// Resource attributes promoted to labels on all series of the resource.
    pub promoted: PromotedAttributes,
    /// Whether `target_info` keeps the attributes from which `job` and `instance` are derived.
    pub keep_identifying: bool,
    /// Whether scope metadata becomes `otel_scope_` labels.
    pub scopes: bool,
    /// Name translation strategy.
    pub naming: OtlpNaming,
}

/// The set of resource attributes promoted to labels.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PromotedAttributes {
    /// Only the listed attributes.
    Only(Vec<String>),
    /// All except the listed attributes.
    AllExcept(Vec<String>),
}

/// Rules for translating OpenTelemetry names to Prometheus names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OtlpNaming {
    /// Whether characters outside the legacy character set become underscores.
    pub escaped: bool,
    /// Whether metric names get unit and type suffixes.
    pub suffixes: bool,
    /// Whether a label that starts with a single underscore is prefixed with `key`.
    pub key_prefix: bool,
    /// Whether consecutive underscores in a label name are preserved.
    pub keep_underscores: bool,
}

impl Default for PromotedAttributes {
    fn default() -> PromotedAttributes {
        PromotedAttributes::Only(Vec::new())
    }
}

impl Default for OtlpNaming {
    fn default() -> OtlpNaming {
        OtlpNaming { escaped: true, suffixes: true, key_prefix: true, keep_underscores: true }
    }
}

impl PromotedAttributes {
    /// Returns whether `attribute` is promoted.
    pub fn contains(&self, attribute: &str) -> bool {
        let is_attribute = |name: &String| name == attribute;
        match self {
            PromotedAttributes::Only(names) => names.iter().any(is_attribute),
            PromotedAttributes::AllExcept(names) => !names.iter().any(is_attribute),
        }
    }
}

pub(super) fn otlp(raw: &yaml::Otlp) -> Validated<OtlpConfig> {
    let (escaped, suffixes) = match &*raw.translation_strategy {
        "" | "UnderscoreEscapingWithSuffixes" => (true, true),
        "UnderscoreEscapingWithoutSuffixes" => (true, false),
        "NoUTF8EscapingWithSuffixes" => (false, true),
        "NoTranslation" => (false, false),
        other => {
            return Err(FieldError::new(
                "otlp.translation_strategy",
                &format!("unknown value {other:?}"),
            )
            .with_value(other));
        }
    };
    let promote_all = raw.promote_all_resource_attributes;
    let promoted = &raw.promote_resource_attributes;
    let ignored = &raw.ignore_resource_attributes;
    let (listed, other, name) = if promote_all {
        (ignored, promoted, "otlp.promote_resource_attributes")
    } else {
        (promoted, ignored, "otlp.ignore_resource_attributes")
    };
    if !other.is_empty() {
        let relation = if promote_all { "cannot be combined with" } else { "needs" };
        return Err(FieldError::verbatim(
            name,
            &format!("{name} {relation} promote_all_resource_attributes"),
        ));
    }
    let names: Vec<String> = listed.iter().map(|name| name.trim().to_owned()).collect();
    if names.iter().any(String::is_empty) {
        return Err(FieldError::new("otlp", "an attribute has no name"));
    }
    Ok(OtlpConfig {
        promoted: if promote_all {
            PromotedAttributes::AllExcept(names)
        } else {
            PromotedAttributes::Only(names)
        },
        keep_identifying: raw.keep_identifying_resource_attributes,
        scopes: raw.promote_scope_metadata,
        naming: OtlpNaming {
            escaped,
            suffixes,
            key_prefix: raw.label_name_underscore_sanitization.unwrap_or(true),
            keep_underscores: raw.label_name_preserve_multiple_underscores.unwrap_or(true),
        },
    })
}
