//! POST policies, which restrict what a signed form may upload.

use crate::error::{S3Error, S3Result};
use serde_json::Value;
use std::collections::BTreeMap;

/// Fields that need no condition, in addition to those starting with `x-ignore-`.
const EXEMPT_FIELDS: [&str; 5] =
    ["awsaccesskeyid", "file", "policy", "signature", "x-amz-signature"];

/// One condition on a form.
#[derive(Debug)]
enum FieldCondition {
    Equals(String, String),
    StartsWith(String, String),
}

/// A parsed POST policy.
#[derive(Debug)]
pub struct PostPolicy {
    rules: Vec<FieldCondition>,
    /// The minimum and maximum file size in bytes.
    pub size_range: (u64, u64),
}

fn malformed(reason: impl Into<String>) -> S3Error {
    S3Error::bad_request(
        "InvalidPolicyDocument",
        format!("In the form's policy: {}.", reason.into()),
    )
}

impl PostPolicy {
    /// Parses a policy and checks that it has not expired at `now` (Unix ms).
    pub fn parse(text: &[u8], now: u64) -> S3Result<PostPolicy> {
        let document: Value = serde_json::from_slice(text).map_err(|e| malformed(e.to_string()))?;
        let until = document["expiration"].as_str().and_then(synod_formats::parse_timestamp);
        let until =
            until.ok_or_else(|| malformed("expiration must have the form 2030-01-31T00:00:00Z"))?;
        if now > until {
            let message = format!(
                "The form's policy expired at {}.",
                synod_formats::format_timestamp_ms(until)
            );
            return Err(S3Error::denied("AccessDenied", message));
        }
        let conditions = document["conditions"].as_array().filter(|list| !list.is_empty());
        let conditions = conditions.ok_or_else(|| malformed("missing conditions"))?;
        let mut policy = PostPolicy { rules: Vec::new(), size_range: (0, u64::MAX) };
        for condition in conditions {
            policy.add(condition).ok_or_else(|| malformed(format!("{condition} is none")))?;
        }
        Ok(policy)
    }

    /// Adds a condition, or returns `None` if it is malformed.
    fn add(&mut self, condition: &Value) -> Option<()> {
        if let Some(pairs) = condition.as_object().filter(|pairs| !pairs.is_empty()) {
            for (name, value) in pairs {
                let rule =
                    FieldCondition::Equals(name.to_ascii_lowercase(), value.as_str()?.to_owned());
                self.rules.push(rule);
            }
            return Some(());
        }
        let [kind, name, value] = condition.as_array()?.as_slice() else { return None };
        let kind = kind.as_str()?.to_ascii_lowercase();
        if kind == "content-length-range" {
            let number = |value: &Value| value.as_u64().or_else(|| value.as_str()?.parse().ok());
            let min = number(name)?;
            let max = number(value)?;
            // Multiple ranges intersect.
            self.size_range = (self.size_range.0.max(min), self.size_range.1.min(max));
            return (min <= max).then_some(());
        }
        let name = name.as_str()?.strip_prefix('$')?.to_ascii_lowercase();
        let value = value.as_str()?.to_owned();
        self.rules.push(match &*kind {
            "eq" => FieldCondition::Equals(name, value),
            "starts-with" => FieldCondition::StartsWith(name, value),
            _ => return None,
        });
        Some(())
    }

    /// Checks a form's fields, keyed by lowercase name, against the policy.
    pub fn check(&self, fields: &BTreeMap<String, String>) -> S3Result<()> {
        let field = |name: &str| fields.get(name).map_or("", String::as_str);
        for rule in &self.rules {
            let (holds, name, wanted) = match rule {
                FieldCondition::Equals(name, value) => (field(name) == value, name, value),
                FieldCondition::StartsWith(name, value) => {
                    (field(name).starts_with(&**value), name, value)
                }
            };
            if !holds {
                let message = format!("The form's policy requires {name:?} to be {wanted:?}.");
                return Err(S3Error::denied("AccessDenied", message));
            }
        }
        let has_condition = |field: &str| {
            self.rules.iter().any(|rule| match rule {
                FieldCondition::Equals(name, _) | FieldCondition::StartsWith(name, _) => {
                    name == field
                }
            })
        };
        let is_exempt = |name: &str| EXEMPT_FIELDS.contains(&name) || name.starts_with("x-ignore-");
        match fields.keys().find(|name| !is_exempt(name) && !has_condition(name)) {
            None => Ok(()),
            Some(name) => {
                let message = format!("The form's policy does not allow the field {name:?}.");
                Err(S3Error::denied("AccessDenied", message))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_policy(expiration: &str, conditions: &str) -> S3Result<PostPolicy> {
        let text = format!("{{\"expiration\":\"{expiration}\",\"conditions\":[{conditions}]}}");
        PostPolicy::parse(text.as_bytes(), 1_000_000)
    }

    fn check_fields(conditions: &str, fields: &[(&str, &str)]) -> &'static str {
        let fields = fields.iter().map(|(n, v)| ((*n).to_owned(), (*v).to_owned())).collect();
        let policy = parse_policy("2030-01-01T00:00:00Z", conditions).unwrap();
        policy.check(&fields).err().map_or("", |error| error.code)
    }

    #[test]
    fn post_policy_conditions_are_enforced() {
        let rules =
            "{\"Bucket\":\"b\"},[\"starts-with\",\"$key\",\"a/\"],[\"eq\",\"$acl\",\"private\"]";
        let right = [("bucket", "b"), ("key", "a/x"), ("acl", "private"), ("policy", "...")];
        assert_eq!(check_fields(rules, &right), "");
        assert_eq!(check_fields(rules, &[&right[..], &[("x-ignore-me", "1")]].concat()), "");
        assert_eq!(
            check_fields(rules, &[&right[..], &[("content-type", "x")]].concat()),
            "AccessDenied"
        );
        assert_eq!(check_fields(rules, &right[..2]), "AccessDenied");
        let other = [("bucket", "b"), ("key", "b/x"), ("acl", "private")];
        assert_eq!(check_fields(rules, &other), "AccessDenied");
    }

    #[test]
    fn invalid_post_policies_are_rejected() {
        let valid_ranges = "[\"content-length-range\",1,10],[\"content-length-range\",\"0\",\"5\"]";
        let policy = parse_policy("2030-01-01T00:00:00.000Z", valid_ranges).unwrap();
        assert_eq!(policy.size_range, (1, 5));
        let code = |until, conditions| parse_policy(until, conditions).err().map_or("", |e| e.code);
        assert_eq!(code("1970-01-01T00:00:00Z", valid_ranges), "AccessDenied");
        for (until, conditions) in [
            ("tomorrow", valid_ranges),
            ("2030-01-01T00:00:00Z", ""),
            ("2030-01-01T00:00:00Z", "{}"),
            ("2030-01-01T00:00:00Z", "[\"content-length-range\",1]"),
            ("2030-01-01T00:00:00Z", "[\"content-length-range\",-1,5]"),
            ("2030-01-01T00:00:00Z", "[\"content-length-range\",6,5]"),
            ("2030-01-01T00:00:00Z", "[\"ends-with\",\"$key\",\"a\"]"),
            ("2030-01-01T00:00:00Z", "[\"eq\",\"key\",\"a\"]"),
        ] {
            assert_eq!(code(until, conditions), "InvalidPolicyDocument", "{until} {conditions}");
        }
    }
}
