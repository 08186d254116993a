//! Parsing and evaluation of bucket policies.
//!
//! **Invariant**: a policy with unsupported features is rejected, never stored, because an
//! unenforced rule is worse than none. A stored policy that would be rejected today still loads,
//! and fails closed where its meaning is ambiguous.

use super::actions;
use super::condition::{self, Condition, KeyLookup, OBJECT_TAG, REQUEST_TAG};
use super::json::MultiKeyJson;
use super::pattern::{unknown_variable, wildcard_match, wildcard_match_for};
use crate::auth::identity::Identity;
use crate::error::{S3Error, S3Result};
use serde_json::Value;

const FIELDS: [&str; 9] = [
    "Sid",
    "Effect",
    "Principal",
    "NotPrincipal",
    "Action",
    "NotAction",
    "Resource",
    "NotResource",
    "Condition",
];
/// The policy language versions: the current one, which supports variables, and its predecessor.
const VERSIONS: [&str; 2] = ["2012-10-17", "2008-10-17"];
/// The limit on repetitions of a JSON key in a stored policy. Each adds one variant to evaluate.
const MAX_VARIANTS: usize = 16;
const S3_ARN_PREFIX: &str = "arn:aws:s3:::";
/// A user ARN consists of `IAM_ARN_PREFIX`, the account number, `USER_ARN_INFIX` and the name.
const IAM_ARN_PREFIX: &str = "arn:aws:iam::";
const USER_ARN_INFIX: &str = ":user/";

#[derive(Clone, PartialEq, Eq, Debug)]
enum Principal {
    Everybody,
    User(String),
}

#[derive(Debug)]
pub struct Statement {
    /// The `Sid`, or the statement's number in the policy.
    pub name: String,
    pub allows: bool,
    /// False for `NotPrincipal`.
    names_principals: bool,
    principals: Vec<Principal>,
    actions: Vec<&'static str>,
    names_resources: bool,
    /// `BUCKET` or `BUCKET/KEY`, as patterns.
    resources: Vec<String>,
    conditions: Vec<Condition>,
    /// Whether the statement denies a nonexistent user, and therefore applies to all callers but
    /// root.
    applies_to_all: bool,
}

/// A request to evaluate.
#[derive(Clone, Copy)]
pub struct PolicyRequest<'a> {
    pub caller: Identity<'a>,
    pub is_root: bool,
    /// Whether to evaluate any possible request by this caller. Conditions on `s3` keys then count
    /// as met, since the caller can choose to meet them.
    pub is_hypothetical: bool,
    pub action: &'a str,
    /// `BUCKET` or `BUCKET/KEY`.
    pub resource: &'a str,
    pub lookup: KeyLookup<'a>,
}

pub fn malformed(reason: &str) -> S3Error {
    S3Error::bad_request("MalformedPolicy", format!("Invalid policy: {reason}."))
}

/// Parses a string or an array of strings.
fn string_list(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::String(item) => Some(vec![item.clone()]),
        Value::Array(items) => items.iter().map(|item| Some(item.as_str()?.to_owned())).collect(),
        _ => None,
    }
}

fn parse_principal(text: &str) -> S3Result<Principal> {
    let user = match text.strip_prefix(IAM_ARN_PREFIX) {
        Some(rest) => rest.split_once(USER_ARN_INFIX).map(|(_, name)| name),
        None => Some(text).filter(|text| !text.contains(':') && !text.is_empty()),
    };
    match (text, user) {
        ("*", _) => Ok(Principal::Everybody),
        (_, Some(user)) if !user.contains('*') => Ok(Principal::User(user.to_owned())),
        _ => {
            let feature = format!(
                "the principal {text:?} in a policy: use \"*\", a user's name or {IAM_ARN_PREFIX}ACCOUNT{USER_ARN_INFIX}NAME"
            );
            Err(S3Error::not_implemented(&feature))
        }
    }
}

fn parse_principals(value: &Value) -> S3Result<Vec<Principal>> {
    let names = match value {
        Value::Object(kinds) => {
            if let Some(kind) = kinds.keys().find(|kind| *kind != "AWS") {
                return Err(S3Error::not_implemented(&format!("principals of the kind {kind:?}")));
            }
            string_list(&value["AWS"])
        }
        // Only `*` is valid without a principal type.
        value => string_list(value).filter(|names| names.iter().all(|name| name == "*")),
    };
    let names = names.filter(|names| !names.is_empty());
    let names = names.ok_or_else(|| malformed("a statement's Principal is empty"))?;
    names.iter().map(|text| parse_principal(text)).collect()
}

/// Expands an action pattern into actions, each with whether it applies to objects.
fn expand_action(pattern: &str) -> S3Result<Vec<(&'static str, bool)>> {
    let name = match pattern {
        "*" => Some("*".to_owned()),
        _ => pattern.to_ascii_lowercase().strip_prefix("s3:").map(str::to_owned),
    };
    let name = name.unwrap_or_default();
    let found =
        actions::all().filter(|(known, _)| wildcard_match(&name, &known.to_ascii_lowercase()));
    let found: Vec<_> = found.collect();
    if found.is_empty() {
        Err(S3Error::not_implemented(&format!("the action {pattern:?} in a policy")))
    } else {
        Ok(found)
    }
}

/// Returns whether a resource pattern can match an object, or a bucket if `is_object` is false.
fn can_match(resource: &str, is_object: bool) -> bool {
    resource.contains('/') == is_object || is_object && resource.ends_with('*')
}

fn parse_resources(bucket: &str, value: &Value) -> S3Result<Vec<String>> {
    let patterns = string_list(value).ok_or_else(|| malformed("a statement has no Resource"))?;
    let parse_resource = |resource: &String| {
        if let Some(name) = unknown_variable(resource) {
            return Err(S3Error::not_implemented(&format!("the variable {name:?} in a policy")));
        }
        let name = resource.strip_prefix(S3_ARN_PREFIX).or((resource == "*").then_some("*"));
        let name =
            name.filter(|name| wildcard_match(name.split('/').next().unwrap_or_default(), bucket));
        let message = format!("{resource:?} is not a resource of this bucket");
        name.map(str::to_owned).ok_or_else(|| malformed(&message))
    };
    patterns.iter().map(parse_resource).collect()
}

impl Statement {
    fn parse(bucket: &str, value: &Value, number: usize) -> S3Result<Statement> {
        let fields =
            value.as_object().ok_or_else(|| malformed("a statement must be a JSON object"))?;
        if let Some(name) = fields.keys().find(|name| !FIELDS.contains(&name.as_str())) {
            return Err(malformed(&format!("a statement has the unknown field {name:?}")));
        }
        // Exactly one of the field and its `Not` form must be present.
        let field_or_negation =
            |name: &str| match (fields.get(name), fields.get(&format!("Not{name}"))) {
                (Some(value), None) => Ok((true, value)),
                (None, Some(value)) => Ok((false, value)),
                _ => Err(malformed(&format!("a statement needs either {name} or Not{name}"))),
            };
        let allows = match fields.get("Effect").and_then(Value::as_str) {
            Some("Allow") => true,
            Some("Deny") => false,
            _ => return Err(malformed("an Effect is neither Allow nor Deny")),
        };
        let (names_principals, principal_value) = field_or_negation("Principal")?;
        if allows && !names_principals {
            return Err(malformed("NotPrincipal requires the Effect Deny"));
        }
        let (names_actions, action_value) = field_or_negation("Action")?;
        let patterns = string_list(action_value).filter(|list| !list.is_empty());
        let patterns = patterns.ok_or_else(|| malformed("a statement has no Action"))?;
        let expanded =
            patterns.iter().map(|pattern| expand_action(pattern)).collect::<S3Result<Vec<_>>>()?;
        let (names_resources, on) = field_or_negation("Resource")?;
        let resources = parse_resources(bucket, on)?;
        let applies = |list: &Vec<(&str, bool)>| {
            list.iter().any(|(_, object)| resources.iter().any(|r| can_match(r, *object)))
        };
        if names_actions && names_resources && !expanded.iter().all(applies) {
            return Err(malformed("an Action does not apply to any Resource of its statement"));
        }
        let is_listed = |action: &str| expanded.iter().flatten().any(|(name, _)| *name == action);
        let actions =
            actions::all().map(|(name, _)| name).filter(|n| is_listed(n) == names_actions);
        let actions: Vec<_> = actions.collect();
        let conditions = fields.get("Condition").map(condition::parse_conditions).transpose()?;
        let conditions = conditions.unwrap_or_default();
        let name = fields.get("Sid").and_then(Value::as_str).filter(|name| !name.is_empty());
        Ok(Statement {
            name: name.map_or_else(|| format!("number {number}"), |name| format!("{name:?}")),
            allows,
            names_principals,
            principals: parse_principals(principal_value)?,
            actions,
            names_resources,
            resources,
            conditions,
            applies_to_all: false,
        })
    }

    /// Returns whether the statement matches the request. For `max_user_number`, see
    /// [`BucketPolicy::number`].
    fn matches(&self, request: &PolicyRequest<'_>, max_user_number: u64) -> bool {
        let user = request.caller.requester.name();
        let matches_caller = |item: &Principal| match item {
            Principal::Everybody => true,
            // A later user of the same name inherits denials, but neither grants nor exemptions.
            Principal::User(name) if !self.allows && self.names_principals => user == Some(name),
            Principal::User(name) => request.caller.is_user(name, max_user_number),
        };
        let is_satisfied = |item: &Condition| {
            request.is_hypothetical && item.key.starts_with("s3:") || item.evaluate(request.lookup)
        };
        self.actions.contains(&request.action)
            && (self.principals.iter().any(matches_caller) == self.names_principals
                || self.applies_to_all && !request.is_root)
            && self.resources.iter().any(|item| wildcard_match_for(item, request.resource, user))
                == self.names_resources
            && self.conditions.iter().all(is_satisfied)
    }

    fn users(&self) -> impl Iterator<Item = &str> {
        self.principals.iter().filter_map(|principal| match principal {
            Principal::User(name) => Some(name.as_str()),
            Principal::Everybody => None,
        })
    }

    /// Rejects a statement that parses but would not be enforced.
    fn check(&self) -> S3Result<()> {
        if self.resources.is_empty() {
            return Err(malformed("a statement has no Resource"));
        }
        if self.conditions.iter().any(Condition::names_source_version) {
            return Err(S3Error::not_implemented("conditions on the version of a copy's source"));
        }
        Ok(())
    }

    /// Keeps a Deny effective even though it names a nonexistent user.
    fn fail_closed(&mut self, exists: &impl Fn(&str) -> bool) {
        if self.allows || !self.names_principals {
            return;
        }
        for principal in &mut self.principals {
            let Principal::User(name) = principal else { continue };
            if exists(name) {
                continue;
            }
            // In IAM, `user/staff/ann` is the user `ann` with a path.
            match name.rsplit_once('/').map(|(_, last)| last).filter(|last| exists(last)) {
                Some(last) => *name = last.to_owned(),
                None => {
                    self.applies_to_all = true;
                    self.name += &format!(
                        ", which applies to all users except root because {name:?} is not a user"
                    );
                }
            }
        }
    }

    /// Returns whether the statement requires certain values of a condition key. Tag keys match by
    /// prefix.
    pub fn requires_key(&self, key: &str) -> bool {
        let is_tag_key = key == REQUEST_TAG.trim_end_matches('/');
        let is_key = |condition: &Condition| {
            condition.key == key || is_tag_key && condition.key.starts_with(key)
        };
        self.conditions.iter().any(|condition| is_key(condition) && condition.requires_value())
    }

    /// Returns whether the statement grants public access.
    pub fn is_public(&self) -> bool {
        self.allows
            && self.principals.contains(&Principal::Everybody)
            && !self.conditions.iter().any(Condition::restricts_callers)
    }

    /// Returns whether evaluation needs the object's tags.
    pub fn needs_tags(&self) -> bool {
        self.conditions.iter().any(|condition| condition.key.starts_with(OBJECT_TAG))
    }
}

/// A bucket's policy, ready to evaluate. The default has no statements.
#[derive(Default)]
pub struct BucketPolicy {
    /// One list of statements, or one per occurrence if a stored policy has repeated keys. A
    /// request is denied if any variant denies it, and allowed only if all variants allow it.
    variants: Vec<Vec<Statement>>,
    /// The highest user number among its principals when it was set.
    pub number: u64,
}

impl BucketPolicy {
    /// Parses and validates a new policy. `number_of` looks up a user's number.
    pub fn parse_new(
        bucket: &str,
        text: &str,
        number_of: impl Fn(&str) -> Option<u64>,
    ) -> S3Result<BucketPolicy> {
        let json = parse_json(text)?;
        if let Some((_, key)) = json.most_repeated() {
            return Err(malformed(&format!("the key {key:?} occurs twice in one object")));
        }
        let document = json.variant(0);
        let statements = parse_statements(bucket, &document)?;
        check_document(&document)?;
        statements.iter().try_for_each(Statement::check)?;
        let mut number = 0;
        for name in statements.iter().flat_map(Statement::users) {
            let unknown = format!(
                "the principal {name:?} is not a user of the cluster (accounts and paths are not supported)"
            );
            number = number.max(number_of(name).ok_or_else(|| malformed(&unknown))?);
        }
        Ok(BucketPolicy { variants: vec![statements], number })
    }

    /// Parses a stored policy. A missing `number` means that its principals were never validated.
    pub fn load(
        bucket: &str,
        text: &str,
        number: Option<u64>,
        exists: impl Fn(&str) -> bool,
    ) -> S3Result<BucketPolicy> {
        let json = parse_json(text)?;
        let (count, key) = json.most_repeated().unwrap_or((1, ""));
        if count > MAX_VARIANTS {
            return Err(malformed(&format!("the key {key:?} occurs {count} times in one object")));
        }
        let variants =
            (0..count).map(|occurrence| parse_statements(bucket, &json.variant(occurrence)));
        let mut variants = variants.collect::<S3Result<Vec<_>>>()?;
        if number.is_none() {
            variants.iter_mut().flatten().for_each(|statement| statement.fail_closed(&exists));
        }
        Ok(BucketPolicy { variants, number: number.unwrap_or_default() })
    }

    /// Returns the statements of all variants.
    pub fn statements(&self) -> impl Iterator<Item = &Statement> {
        self.variants.iter().flatten()
    }

    /// Returns a statement that denies the request.
    pub fn find_deny(&self, request: &PolicyRequest<'_>) -> Option<&Statement> {
        self.statements()
            .find(|statement| !statement.allows && statement.matches(request, self.number))
    }

    /// Returns a statement that allows the request and passes `filter`.
    pub fn find_allow(
        &self,
        request: &PolicyRequest<'_>,
        filter: impl Fn(&Statement) -> bool,
    ) -> Option<&Statement> {
        let allows = |statement: &&Statement| {
            statement.allows && filter(statement) && statement.matches(request, self.number)
        };
        let per_variant = self.variants.iter().map(|statements| statements.iter().find(allows));
        per_variant.reduce(Option::and).flatten()
    }
}

fn parse_json(text: &str) -> S3Result<MultiKeyJson> {
    serde_json::from_str(text).map_err(|e| malformed(&e.to_string()))
}

/// Rejects a document that AWS would interpret differently from Synod.
fn check_document(document: &Value) -> S3Result<()> {
    let [current, first] = VERSIONS;
    let version = document.get("Version").map_or(Some(first), Value::as_str);
    if !version.is_some_and(|version| VERSIONS.contains(&version)) {
        return Err(malformed(&format!("Version must be {current} or {first}")));
    }
    if version != Some(current) && document["Statement"].to_string().contains("${") {
        return Err(malformed(&format!("policy variables require Version {current}")));
    }
    let statements = &document["Statement"];
    let statements = statements.as_array().map_or(std::slice::from_ref(statements), Vec::as_slice);
    let allowed = statements.iter().filter(|statement| statement["Effect"] == "Allow");
    for pattern in allowed.filter_map(|statement| string_list(&statement["Action"])).flatten() {
        if expand_action(&pattern)? == [(actions::BYPASS_GOVERNANCE, true)] {
            let feature = format!(
                "policies that allow s3:{} (that action requires root)",
                actions::BYPASS_GOVERNANCE
            );
            return Err(S3Error::not_implemented(&feature));
        }
    }
    Ok(())
}

fn parse_statements(bucket: &str, document: &Value) -> S3Result<Vec<Statement>> {
    if let Some(name) = document.as_object().and_then(|fields| {
        fields.keys().find(|name| !["Version", "Id", "Statement"].contains(&name.as_str()))
    }) {
        return Err(malformed(&format!("unknown field {name:?}")));
    }
    let single = std::slice::from_ref(&document["Statement"]);
    let items = match &document["Statement"] {
        Value::Array(items) if !items.is_empty() => items.as_slice(),
        Value::Object(_) => single,
        _ => return Err(malformed("Statement is missing")),
    };
    items.iter().zip(1..).map(|(value, number)| Statement::parse(bucket, value, number)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::identity::Requester;
    use serde_json::json;

    fn parse_with(change: Value) -> S3Result<Vec<Statement>> {
        let mut statement = json!({"Effect": "Allow", "Principal": {"AWS": ["ann", "arn:aws:iam::1:user/bob"]},
            "Action": "s3:Get*", "Resource": "arn:aws:s3:::b/home/${aws:username}/*"});
        for (name, value) in change.as_object().unwrap() {
            let fields = statement.as_object_mut().unwrap();
            fields.remove(name.trim_start_matches("Not"));
            fields.insert(name.clone(), value.clone());
        }
        parse_statements("b", &json!({"Version": "2012-10-17", "Statement": statement}))
    }

    #[test]
    fn statements_match_principal_action_and_resource() {
        let applies = |change: Value, user: &str, action: &str, resource: &str| {
            let requester = match user {
                "" => Requester::Anonymous,
                user => Requester::User(user.into(), 1),
            };
            let facts = |key: &str| match key {
                "aws:username" if !user.is_empty() => vec![user.to_owned()],
                _ => Vec::new(),
            };
            let caller = Identity { requester: &requester, added_after: None };
            let request = PolicyRequest {
                caller,
                is_root: false,
                is_hypothetical: false,
                action,
                resource,
                lookup: &facts,
            };
            parse_with(change).unwrap()[0].matches(&request, 0)
        };
        let no_change = || json!({});
        assert!(applies(no_change(), "ann", "GetObject", "b/home/ann/x"));
        assert!(applies(no_change(), "bob", "GetObjectTagging", "b/home/bob/x"));
        assert!(!applies(no_change(), "bob", "GetObject", "b/home/ann/x"));
        assert!(!applies(no_change(), "eve", "GetObject", "b/home/eve/x"));
        assert!(!applies(no_change(), "ann", "PutObject", "b/home/ann/x"));
        let all_but = json!({"Effect": "Deny", "NotPrincipal": {"AWS": "ann"}});
        assert!(!applies(all_but.clone(), "ann", "GetObject", "b/home/ann/x"));
        assert!(applies(all_but, "eve", "GetObject", "b/home/eve/x"));
        let negated = json!({"NotAction": "s3:Get*", "NotResource": "arn:aws:s3:::b/kept/*"});
        assert!(applies(negated.clone(), "ann", "PutObject", "b/x"));
        assert!(!applies(negated.clone(), "ann", "PutObject", "b/kept/x"));
        assert!(!applies(negated, "ann", "GetObject", "b/x"));
    }

    #[test]
    fn unsupported_or_malformed_statements_are_rejected_by_name() {
        for (change, code, fragment) in [
            (json!({"Effect": "Perhaps"}), "MalformedPolicy", "Effect"),
            (json!({"Principal": {"Service": "x"}}), "NotImplemented", "Service"),
            (json!({"Principal": "ann"}), "MalformedPolicy", "Principal"),
            (json!({"Principal": {"AWS": "arn:aws:iam::1:root"}}), "NotImplemented", "1:root"),
            (json!({"NotPrincipal": {"AWS": "ann"}}), "MalformedPolicy", "NotPrincipal"),
            (json!({"Action": "s3:Fly"}), "NotImplemented", "s3:Fly"),
            (json!({"Action": "sqs:*"}), "NotImplemented", "sqs:*"),
            (json!({"Action": "s3:ListBucket"}), "MalformedPolicy", "Resource"),
            (json!({"Resource": "arn:aws:s3:::c/*"}), "MalformedPolicy", "c/*"),
            (json!({"Resource": "arn:aws:s3:::b/${x}"}), "NotImplemented", "x"),
            (json!({"Conditions": {}}), "MalformedPolicy", "Conditions"),
        ] {
            let error = parse_with(change.clone()).expect_err(fragment);
            assert!(error.code == code && error.message.contains(fragment), "{change}: {error}");
        }
    }

    #[test]
    fn statement_restricted_to_fixed_callers_is_not_public() {
        let everybody = |condition: Value| {
            let change = json!({"Principal": "*", "Condition": condition});
            parse_with(change).unwrap()[0].is_public()
        };
        assert!(everybody(json!({})));
        assert!(everybody(json!({"IpAddress": {"aws:SourceIp": "0.0.0.0/0"}})));
        assert!(everybody(json!({"StringLike": {"aws:Referer": "http://x/*"}})));
        assert!(everybody(json!({"ForAllValues:StringEquals": {"aws:username": "ann"}})));
        assert!(everybody(json!({"StringLike": {"aws:username": "?*"}})));
        assert!(everybody(json!({"StringEquals": {"aws:username": "${aws:username}"}})));
        assert!(!everybody(json!({"ForAnyValue:StringEquals": {"aws:username": "ann"}})));
        assert!(!everybody(json!({"IpAddress": {"aws:SourceIp": "10.0.0.0/32"}})));
        assert!(!parse_with(json!({})).unwrap()[0].is_public());
    }
}
