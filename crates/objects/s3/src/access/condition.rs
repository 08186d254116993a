//! Conditions in policy statements.
//!
//! **Invariant**: a condition that cannot be evaluated is rejected when the policy is set.

use super::pattern::{unknown_variable, wildcard_match_for};
use super::policy::malformed;
use crate::error::{S3Error, S3Result};
use serde_json::Value;
use std::cmp::Ordering;
use std::net::IpAddr;

/// The supported condition keys, in lowercase.
const KEYS: [&str; 41] = [
    "aws:currenttime",
    "aws:epochtime",
    PRINCIPAL_ARN,
    "aws:principalisawsservice",
    "aws:principaltype",
    "aws:referer",
    "aws:securetransport",
    "aws:sourceip",
    "aws:useragent",
    "aws:username",
    "aws:viaawsservice",
    "s3:authtype",
    "s3:delimiter",
    "s3:if-match",
    "s3:if-none-match",
    "s3:max-keys",
    "s3:object-lock-legal-hold",
    "s3:object-lock-mode",
    "s3:object-lock-remaining-retention-days",
    "s3:object-lock-retain-until-date",
    "s3:objectcreationoperation",
    "s3:prefix",
    REQUEST_TAG_KEYS,
    "s3:signatureage",
    "s3:signatureversion",
    "s3:tlsversion",
    "s3:versionid",
    "s3:x-amz-acl",
    "s3:x-amz-content-sha256",
    COPY_SOURCE,
    "s3:x-amz-grant-full-control",
    "s3:x-amz-grant-read",
    "s3:x-amz-grant-read-acp",
    "s3:x-amz-grant-write",
    "s3:x-amz-grant-write-acp",
    "s3:x-amz-metadata-directive",
    "s3:x-amz-object-ownership",
    "s3:x-amz-server-side-encryption",
    "s3:x-amz-server-side-encryption-customer-algorithm",
    "s3:x-amz-storage-class",
    "s3:x-amz-website-redirect-location",
];
/// The key for a copy's source. Its value is `BUCKET/KEY`, decoded, without a leading slash or a
/// version.
pub const COPY_SOURCE: &str = "s3:x-amz-copy-source";
/// The key for the caller's ARN: [`USER_ARN`] followed by the user's name. Synod has no accounts,
/// so it ignores account IDs in policies.
pub const PRINCIPAL_ARN: &str = "aws:principalarn";
pub const USER_ARN: &str = "arn:aws:iam:::user/";
/// Prefixes that are followed by a case-sensitive tag name.
pub const OBJECT_TAG: &str = "s3:existingobjecttag/";
pub const REQUEST_TAG: &str = "s3:requestobjecttag/";
pub const REQUEST_TAG_KEYS: &str = "s3:requestobjecttagkeys";

/// A comparison type.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Comparison {
    Text,
    TextIgnoreCase,
    Pattern,
    Number(&'static [Ordering]),
    Date(&'static [Ordering]),
    Bool,
    Address,
    /// Tests whether the key is absent.
    Missing,
}

const EQUAL: &[Ordering] = &[Ordering::Equal];
const LESS: &[Ordering] = &[Ordering::Less];
const GREATER: &[Ordering] = &[Ordering::Greater];
const AT_MOST: &[Ordering] = &[Ordering::Less, Ordering::Equal];
const AT_LEAST: &[Ordering] = &[Ordering::Greater, Ordering::Equal];

/// Each operator's name, comparison and whether it is negated.
const OPERATORS: [(&str, Comparison, bool); 26] = [
    ("ArnEquals", Comparison::Pattern, false),
    ("ArnNotEquals", Comparison::Pattern, true),
    ("ArnLike", Comparison::Pattern, false),
    ("ArnNotLike", Comparison::Pattern, true),
    ("StringEquals", Comparison::Text, false),
    ("StringNotEquals", Comparison::Text, true),
    ("StringEqualsIgnoreCase", Comparison::TextIgnoreCase, false),
    ("StringNotEqualsIgnoreCase", Comparison::TextIgnoreCase, true),
    ("StringLike", Comparison::Pattern, false),
    ("StringNotLike", Comparison::Pattern, true),
    ("NumericEquals", Comparison::Number(EQUAL), false),
    ("NumericNotEquals", Comparison::Number(EQUAL), true),
    ("NumericLessThan", Comparison::Number(LESS), false),
    ("NumericLessThanEquals", Comparison::Number(AT_MOST), false),
    ("NumericGreaterThan", Comparison::Number(GREATER), false),
    ("NumericGreaterThanEquals", Comparison::Number(AT_LEAST), false),
    ("DateEquals", Comparison::Date(EQUAL), false),
    ("DateNotEquals", Comparison::Date(EQUAL), true),
    ("DateLessThan", Comparison::Date(LESS), false),
    ("DateLessThanEquals", Comparison::Date(AT_MOST), false),
    ("DateGreaterThan", Comparison::Date(GREATER), false),
    ("DateGreaterThanEquals", Comparison::Date(AT_LEAST), false),
    ("Bool", Comparison::Bool, false),
    ("IpAddress", Comparison::Address, false),
    ("NotIpAddress", Comparison::Address, true),
    ("Null", Comparison::Missing, false),
];

/// The set operator for multivalued keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SetOperator {
    Any,
    All,
}

/// One condition: an operator, a key and its values.
#[derive(Debug)]
pub struct Condition {
    comparison: Comparison,
    negated: bool,
    /// Whether the condition also holds when the key is absent.
    if_exists: bool,
    set_operator: Option<SetOperator>,
    /// The condition key, in lowercase except for a tag name.
    pub key: String,
    values: Vec<String>,
}

/// A lookup of a request's values for a key. The result is empty if the key is absent.
pub type KeyLookup<'a> = &'a dyn Fn(&str) -> Vec<String>;

/// Parses a statement's `Condition` block.
pub fn parse_conditions(block: &Value) -> S3Result<Vec<Condition>> {
    let invalid_shape =
        || malformed("a Condition must have the form {\"OPERATOR\": {\"KEY\": VALUES}}");
    let mut conditions = Vec::new();
    for (operator, keys) in block.as_object().ok_or_else(invalid_shape)? {
        for (key, values) in keys.as_object().ok_or_else(invalid_shape)? {
            let values = match values {
                Value::Array(values) => values.iter().map(scalar_text).collect(),
                scalar => scalar_text(scalar).map(|scalar| vec![scalar]),
            };
            conditions.push(Condition::parse(operator, key, values.ok_or_else(invalid_shape)?)?);
        }
    }
    Ok(conditions)
}

fn scalar_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        _ => None,
    }
}

fn without_account(arn: &str) -> S3Result<String> {
    let user = arn.strip_prefix("arn:aws:iam::").and_then(|rest| rest.split_once(":user/"));
    match user.filter(|(_, name)| !name.contains('/')) {
        Some((_, name)) => Ok(format!("{USER_ARN}{name}")),
        None => Err(S3Error::not_implemented(&format!("the principal {arn:?} in a Condition"))),
    }
}

impl Condition {
    fn parse(operator: &str, key: &str, mut values: Vec<String>) -> S3Result<Condition> {
        let (set_operator, name) = match operator.split_once(':') {
            Some(("ForAnyValue", name)) => (Some(SetOperator::Any), name),
            Some(("ForAllValues", name)) => (Some(SetOperator::All), name),
            _ => (None, operator),
        };
        let (name, if_exists) = name.strip_suffix("IfExists").map_or((name, false), |n| (n, true));
        let entry = OPERATORS.iter().find(|(candidate, ..)| *candidate == name);
        let unknown =
            || S3Error::not_implemented(&format!("the operator {operator:?} in a Condition"));
        let (_, comparison, negated) = *entry.ok_or_else(unknown)?;
        if comparison == Comparison::Missing && (if_exists || set_operator.is_some()) {
            return Err(unknown());
        }
        let lower = key.to_ascii_lowercase();
        let tag = [OBJECT_TAG, REQUEST_TAG].into_iter().find(|tag| lower.starts_with(tag));
        if tag.is_none_or(|tag| tag.len() == key.len()) && !KEYS.contains(&&*lower) {
            return Err(S3Error::not_implemented(&format!("the key {key:?} in a Condition")));
        }
        let key = tag.map_or(lower, |tag| format!("{tag}{}", &key[tag.len()..]));
        if key == COPY_SOURCE {
            values.iter_mut().for_each(|value| *value = value.trim_start_matches('/').to_owned());
        }
        if key == PRINCIPAL_ARN && comparison != Comparison::Missing {
            values = values.iter().map(|value| without_account(value)).collect::<S3Result<_>>()?;
        }
        for value in &values {
            if let Some(name) = unknown_variable(value) {
                return Err(S3Error::not_implemented(&format!(
                    "the variable {name:?} in a policy"
                )));
            }
            let is_valid = match comparison {
                Comparison::Text | Comparison::TextIgnoreCase | Comparison::Pattern => true,
                Comparison::Number(_) => value.parse::<f64>().is_ok(),
                Comparison::Date(_) => parse_date(value).is_some(),
                Comparison::Bool | Comparison::Missing => value.parse::<bool>().is_ok(),
                Comparison::Address => Cidr::parse(value).is_some(),
            };
            if !is_valid {
                return Err(malformed(&format!("{value:?} is not a valid value for {operator}")));
            }
        }
        Ok(Condition { comparison, negated, if_exists, set_operator, key, values })
    }

    /// Evaluates the condition against a request.
    pub fn evaluate(&self, lookup: KeyLookup<'_>) -> bool {
        let request_values = lookup(&self.key);
        if self.comparison == Comparison::Missing {
            return self.values.iter().any(|value| (value == "true") == request_values.is_empty());
        }
        let user = lookup("aws:username").into_iter().next();
        let is_match = |request_values: &String| {
            self.values
                .iter()
                .any(|value| self.matches_value(value, request_values, user.as_deref()))
                != self.negated
        };
        match (request_values.is_empty(), self.set_operator) {
            // Set operators quantify over the request's values, regardless of negation.
            (true, Some(set_operator)) => set_operator == SetOperator::All,
            (true, None) => self.if_exists || self.negated,
            (false, Some(SetOperator::All)) => request_values.iter().all(is_match),
            (false, _) => request_values.iter().any(is_match),
        }
    }

    fn matches_value(&self, value: &str, actual: &str, user: Option<&str>) -> bool {
        let order_matches = |orders: &[Ordering], order: Option<Ordering>| {
            order.is_some_and(|order| orders.contains(&order))
        };
        match self.comparison {
            Comparison::Text => equals_for_user(value, actual, user),
            Comparison::TextIgnoreCase => {
                let user = user.map(str::to_lowercase);
                equals_for_user(&value.to_lowercase(), &actual.to_lowercase(), user.as_deref())
            }
            Comparison::Pattern => wildcard_match_for(value, actual, user),
            Comparison::Number(orders) => {
                let number = |text: &str| text.parse::<f64>().ok();
                let operands = number(actual).zip(number(value));
                order_matches(
                    orders,
                    operands.and_then(|(actual, value)| actual.partial_cmp(&value)),
                )
            }
            Comparison::Date(orders) => {
                let operands = parse_date(actual).zip(parse_date(value));
                order_matches(orders, operands.map(|(actual, value)| actual.cmp(&value)))
            }
            Comparison::Bool => value.eq_ignore_ascii_case(actual),
            Comparison::Address => {
                let address = actual.parse::<IpAddr>().ok();
                Cidr::parse(value).zip(address).is_some_and(|(network, ip)| network.contains(ip))
            }
            Comparison::Missing => false,
        }
    }

    /// Returns whether the condition limits access to specific users or networks, which makes its
    /// statement non-public.
    pub fn restricts_callers(&self) -> bool {
        let is_fixed = |value: &String| match self.comparison {
            Comparison::Address => Cidr::parse(value).is_some_and(|network| network.is_small()),
            Comparison::Text => !value.contains("${"),
            Comparison::Pattern => !value.contains("${") && !value.contains(['*', '?']),
            _ => false,
        };
        let is_caller_key = ["aws:sourceip", "aws:username"].contains(&&*self.key);
        is_caller_key && self.requires_value() && self.values.iter().all(is_fixed)
    }

    /// Returns whether the condition requires the key to be present with a listed value.
    pub fn requires_value(&self) -> bool {
        !self.negated
            && !self.if_exists
            && self.set_operator != Some(SetOperator::All)
            && self.comparison != Comparison::Missing
    }

    /// Returns whether the condition names a version of the copy source, which is never compared.
    pub fn names_source_version(&self) -> bool {
        self.key == COPY_SOURCE && self.values.iter().any(|value| value.contains("?versionId="))
    }
}

/// Compares `found` with `value` after substituting `${aws:username}`.
fn equals_for_user(value: &str, found: &str, user: Option<&str>) -> bool {
    match (value.contains("${"), user) {
        (false, _) => value == found,
        (true, Some(user)) => value.replace("${aws:username}", user) == found,
        (true, None) => false,
    }
}

/// Parses an ISO date or Unix seconds into Unix ms.
fn parse_date(text: &str) -> Option<u64> {
    let seconds = || text.parse::<u64>().ok()?.checked_mul(1_000);
    synod_formats::parse_timestamp(text).or_else(seconds)
}

/// A CIDR block.
#[derive(Clone, Copy)]
struct Cidr {
    network: IpAddr,
    prefix_len: u32,
}

impl Cidr {
    fn parse(text: &str) -> Option<Cidr> {
        let (address, prefix_len) =
            text.split_once('/').map_or((text, None), |(a, b)| (a, Some(b)));
        let network: IpAddr = address.parse().ok()?;
        let max_prefix_len = if network.is_ipv4() { 32 } else { 128 };
        let prefix_len =
            prefix_len.map_or(Some(max_prefix_len), |prefix_len| prefix_len.parse().ok())?;
        (prefix_len <= max_prefix_len).then_some(Cidr { network, prefix_len })
    }

    fn contains(self, address: IpAddr) -> bool {
        let (differ, limit) = match (self.network, address.to_canonical()) {
            (IpAddr::V4(a), IpAddr::V4(b)) => (u128::from(a.to_bits() ^ b.to_bits()), 32),
            (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits(), 128),
            _ => return false,
        };
        differ.checked_shr(limit - self.prefix_len).unwrap_or_default() == 0
    }

    /// Returns whether the block is narrow enough for S3 to consider it non-public.
    fn is_small(self) -> bool {
        self.prefix_len >= if self.network.is_ipv4() { 8 } else { 32 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn facts(key: &str) -> Vec<String> {
        let values: &[&str] = match key {
            "aws:sourceip" => &["10.1.2.3"],
            "aws:username" => &["ann"],
            PRINCIPAL_ARN => &["arn:aws:iam:::user/ann"],
            "aws:securetransport" => &["false"],
            "s3:prefix" => &["home/ann/"],
            "s3:max-keys" => &["10"],
            "aws:currenttime" => &["2030-01-01T00:00:00Z"],
            "s3:existingobjecttag/Kind" => &["open"],
            REQUEST_TAG_KEYS => &["a", "b"],
            _ => &[],
        };
        values.iter().map(|text| (*text).to_owned()).collect()
    }

    #[test]
    fn condition_operators_are_evaluated() {
        for (operator, key, value, holds) in [
            ("StringEquals", "s3:prefix", json!(["x", "home/ann/"]), true),
            ("StringEquals", "s3:prefix", json!("home/${aws:username}/"), true),
            ("StringNotEquals", "s3:prefix", json!(["x", "home/ann/"]), false),
            ("StringNotEquals", "s3:delimiter", json!("/"), true),
            ("StringEquals", "s3:delimiter", json!("/"), false),
            ("StringEqualsIfExists", "s3:delimiter", json!("/"), true),
            ("StringEqualsIgnoreCase", "AWS:UserName", json!("ANN"), true),
            ("StringLike", "s3:prefix", json!("home/*"), true),
            ("StringNotLike", "s3:prefix", json!("home/*"), false),
            ("StringEquals", "s3:ExistingObjectTag/Kind", json!("open"), true),
            ("StringEquals", "s3:ExistingObjectTag/kind", json!("open"), false),
            ("NumericLessThanEquals", "s3:max-keys", json!(10), true),
            ("NumericGreaterThan", "s3:max-keys", json!("10"), false),
            ("DateLessThan", "aws:CurrentTime", json!("2031-01-01T00:00:00Z"), true),
            ("Bool", "aws:SecureTransport", json!("false"), true),
            ("Bool", "aws:SecureTransport", json!(true), false),
            ("IpAddress", "aws:SourceIp", json!(["192.168.0.0/16", "10.0.0.0/8"]), true),
            ("NotIpAddress", "aws:SourceIp", json!("10.1.2.3"), false),
            ("IpAddress", "aws:SourceIp", json!("0.0.0.0/0"), true),
            ("IpAddress", "aws:SourceIp", json!("::/0"), false),
            ("Null", "s3:delimiter", json!("true"), true),
            ("Null", "s3:prefix", json!("true"), false),
            ("ArnLike", "aws:PrincipalArn", json!("arn:aws:iam::*:user/a*"), true),
            ("ArnNotEquals", "aws:PrincipalArn", json!("arn:aws:iam::1:user/ann"), false),
            ("ForAllValues:StringEquals", "s3:RequestObjectTagKeys", json!(["a"]), false),
            ("ForAnyValue:StringEquals", "s3:RequestObjectTagKeys", json!(["a"]), true),
            ("ForAllValues:StringEquals", "s3:delimiter", json!("/"), true),
            ("ForAllValues:StringNotEquals", "s3:delimiter", json!("/"), true),
            ("ForAnyValue:StringEquals", "s3:delimiter", json!("/"), false),
            ("ForAnyValue:StringNotEquals", "s3:delimiter", json!("/"), false),
        ] {
            let conditions =
                parse_conditions(&json!({ operator: { key: &value } })).expect(operator);
            assert_eq!(conditions[0].evaluate(&facts), holds, "{operator} {key} {value}");
        }
    }

    #[test]
    fn unsupported_or_malformed_conditions_are_rejected() {
        for (operator, key, value, code) in [
            ("ArnLike", "aws:SourceArn", json!("x"), "NotImplemented"),
            ("ArnLike", "aws:PrincipalArn", json!("arn:aws:iam::1:role/a"), "NotImplemented"),
            ("StringEquals", "aws:SourceVpce", json!("x"), "NotImplemented"),
            ("StringEquals", "s3:ExistingObjectTag/", json!("x"), "NotImplemented"),
            ("StringEquals", "s3:prefix", json!("${aws:userid}"), "NotImplemented"),
            ("NullIfExists", "s3:prefix", json!("true"), "NotImplemented"),
            ("IpAddress", "aws:SourceIp", json!("10.0.0.0/33"), "MalformedPolicy"),
            ("Bool", "aws:SecureTransport", json!("no"), "MalformedPolicy"),
            ("StringEquals", "s3:prefix", json!({}), "MalformedPolicy"),
        ] {
            let error =
                parse_conditions(&json!({ operator: { key: &value } })).expect_err(operator);
            assert_eq!(error.code, code, "{operator} {key} {value}");
        }
    }
}
