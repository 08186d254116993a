//! ACLs as XML documents, grant headers and canned ACLs.

use crate::api::xml::{Element, XmlWriter};
use crate::auth::identity::{Identity, Requester};
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::is_default;
use http::HeaderMap;
use serde::{Deserialize, Serialize};
use synod_s3_records::xml::OWNER;

const CANNED_ACL_HEADER: &str = "x-amz-acl";
const GRANT_HEADER_PREFIX: &str = "x-amz-grant-";
/// S3's limit.
const GRANTS_MAX: usize = 100;
const GROUP_URI_PREFIX: &str = "http://acs.amazonaws.com/groups/";

/// The recipient of a grant.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Grantee {
    /// The holder of the cluster's key pair, which owns all buckets.
    Cluster,
    /// One of the cluster's users.
    User(String),
    /// Any authenticated caller.
    Users,
    /// Any caller, including anonymous ones.
    Everybody,
}

/// An ACL permission.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Permission {
    Read,
    Write,
    ReadAcp,
    WriteAcp,
    FullControl,
}

impl Permission {
    const ALL: [Permission; 5] = [
        Permission::Read,
        Permission::Write,
        Permission::ReadAcp,
        Permission::WriteAcp,
        Permission::FullControl,
    ];

    /// Returns the name used in XML.
    pub fn name(self) -> &'static str {
        match self {
            Permission::Read => "READ",
            Permission::Write => "WRITE",
            Permission::ReadAcp => "READ_ACP",
            Permission::WriteAcp => "WRITE_ACP",
            Permission::FullControl => "FULL_CONTROL",
        }
    }
}

/// One ACL entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Grant {
    pub to: Grantee,
    #[serde(rename = "may")]
    pub permission: Permission,
    /// The grantee's user number at the time of the grant, or 0 if unknown or not a user.
    #[serde(default, skip_serializing_if = "is_default")]
    pub number: u64,
}

impl Grant {
    fn new(to: Grantee, permission: Permission) -> Grant {
        Grant { to, permission, number: 0 }
    }

    /// Returns whether this grant gives the caller a permission.
    pub fn allows(&self, caller: Identity<'_>, required: Permission) -> bool {
        let is_grantee = match &self.to {
            Grantee::Everybody => true,
            Grantee::Cluster => *caller.requester == Requester::Cluster,
            Grantee::Users => *caller.requester != Requester::Anonymous,
            Grantee::User(name) => caller.is_user(name, self.number),
        };
        is_grantee && (self.permission == required || self.permission == Permission::FullControl)
    }
}

/// The owner of a resource: a user, or `None` for the cluster.
pub type Owner = Option<String>;

impl Grantee {
    pub fn from_owner(owner: &Owner) -> Grantee {
        owner.clone().map_or(Grantee::Cluster, Grantee::User)
    }

    /// Returns whether this is the group of all callers or of all authenticated callers.
    pub fn is_public(&self) -> bool {
        matches!(self, Grantee::Users | Grantee::Everybody)
    }
}

/// Returns whether an ACL has a public grant.
pub fn is_public(grants: &[Grant]) -> bool {
    grants.iter().any(|grant| grant.to.is_public())
}

/// A callback that returns whether a user exists.
pub type UserExists<'a> = &'a dyn Fn(&str) -> bool;

fn grantee_from_id(id: &str, user_exists: UserExists<'_>) -> S3Result<Grantee> {
    match id {
        OWNER => Ok(Grantee::Cluster),
        id if user_exists(id) => Ok(Grantee::User(id.to_owned())),
        id => {
            let message = format!(
                "Invalid grantee ID {id:?}: use the name of an existing user, or {OWNER} for the cluster's own account."
            );
            Err(S3Error::bad_request("InvalidArgument", message))
        }
    }
}

fn grantee_from_email(address: &str, user_exists: UserExists<'_>) -> S3Result<Grantee> {
    if user_exists(address) {
        Ok(Grantee::User(address.to_owned()))
    } else {
        let message = format!("The user {address:?} does not exist.");
        Err(S3Error::bad_request("UnresolvableGrantByEmailAddress", message))
    }
}

fn grantee_from_group(uri: &str) -> S3Result<Grantee> {
    match uri.strip_prefix(GROUP_URI_PREFIX) {
        Some("global/AllUsers") => Ok(Grantee::Everybody),
        Some("global/AuthenticatedUsers") => Ok(Grantee::Users),
        Some("s3/LogDelivery") => Err(S3Error::not_implemented("grants for server access logging")),
        _ => Err(S3Error::bad_request("InvalidArgument", format!("Invalid group URI {uri:?}."))),
    }
}

/// Returns the grants of a canned ACL. `None` means private.
fn canned_grants(name: &str, owner: &Owner, is_object: bool) -> S3Result<Option<Vec<Grant>>> {
    let extra_grants: &[(Grantee, Permission)] = match name {
        "private" => &[],
        "public-read" => &[(Grantee::Everybody, Permission::Read)],
        "public-read-write" => {
            &[(Grantee::Everybody, Permission::Read), (Grantee::Everybody, Permission::Write)]
        }
        "authenticated-read" => &[(Grantee::Users, Permission::Read)],
        // The cluster owns all buckets, and the objects that it wrote.
        "bucket-owner-read" | "bucket-owner-full-control" if !is_object || owner.is_none() => &[],
        "bucket-owner-read" => &[(Grantee::Cluster, Permission::Read)],
        "bucket-owner-full-control" => &[(Grantee::Cluster, Permission::FullControl)],
        "aws-exec-read" | "log-delivery-write" => {
            return Err(S3Error::not_implemented(&format!("{CANNED_ACL_HEADER}: {name}")));
        }
        _ => {
            let message = format!("{CANNED_ACL_HEADER}: unknown canned ACL {name:?}.");
            return Err(S3Error::bad_request("InvalidArgument", message));
        }
    };
    if extra_grants.is_empty() {
        return Ok(None);
    }
    let owner_grant = (Grantee::from_owner(owner), Permission::FullControl);
    let grants = extra_grants.iter().cloned().chain([owner_grant]);
    Ok(Some(grants.map(|(to, permission)| Grant::new(to, permission)).collect()))
}

/// Parses a grant header's value: `id="ann", uri="http://..."`.
fn parse_grant_header(
    text: &str,
    permission: Permission,
    user_exists: UserExists<'_>,
) -> S3Result<Vec<Grant>> {
    let parse_grantee = |text: &str| {
        let (kind, value) = text.trim().split_once('=').unwrap_or_default();
        let value = value.trim().trim_matches('"');
        let to = match kind.trim().to_ascii_lowercase().as_str() {
            "id" => grantee_from_id(value, user_exists)?,
            "uri" => grantee_from_group(value)?,
            "emailaddress" => grantee_from_email(value, user_exists)?,
            _ => {
                let message =
                    format!("Invalid grantee {text:?}: expected id=, uri= or emailAddress=.");
                return Err(S3Error::bad_request("InvalidArgument", message));
            }
        };
        Ok(Grant::new(to, permission))
    };
    text.split(',').map(parse_grantee).collect()
}

/// The ACL specified by a request's headers.
#[derive(Debug, PartialEq, Eq)]
pub enum HeaderAcl {
    /// No ACL headers.
    Absent,
    /// These grants, or `None` for private.
    Acl(Option<Vec<Grant>>),
}

/// Parses the ACL headers for a resource with this owner.
pub fn from_headers(
    headers: &HeaderMap,
    owner: &Owner,
    is_object: bool,
    user_exists: UserExists<'_>,
) -> S3Result<HeaderAcl> {
    let text = |name: &str| {
        headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
    };
    let mut grants = Vec::new();
    for permission in Permission::ALL {
        let name = format!(
            "{GRANT_HEADER_PREFIX}{}",
            permission.name().to_ascii_lowercase().replace('_', "-")
        );
        if let Some(text) = text(&name) {
            grants.extend(parse_grant_header(&text, permission, user_exists)?);
        }
    }
    match (text(CANNED_ACL_HEADER), grants.is_empty()) {
        (None, true) => Ok(HeaderAcl::Absent),
        (Some(name), true) => canned_grants(&name, owner, is_object).map(HeaderAcl::Acl),
        (None, false) => check_grant_count(grants).map(Some).map(HeaderAcl::Acl),
        (Some(_), false) => {
            let message = format!(
                "{CANNED_ACL_HEADER} cannot be combined with {GRANT_HEADER_PREFIX}* headers."
            );
            Err(S3Error::bad_request("InvalidRequest", message))
        }
    }
}

fn check_grant_count(grants: Vec<Grant>) -> S3Result<Vec<Grant>> {
    if grants.len() <= GRANTS_MAX {
        Ok(grants)
    } else {
        let message = format!("The ACL has {} grants, more than {GRANTS_MAX}.", grants.len());
        Err(S3Error::bad_request("InvalidRequest", message))
    }
}

/// Parses an ACL document into its grants and the owner that it names.
pub fn from_xml(
    document: &Element,
    user_exists: UserExists<'_>,
) -> S3Result<(Vec<Grant>, Option<String>)> {
    let malformed =
        |reason: &str| S3Error::bad_request("MalformedACLError", format!("In the ACL {reason}."));
    let list = document.child("AccessControlList");
    let list = list.ok_or_else(|| malformed("AccessControlList is missing"))?;
    let grant = |element: &Element| {
        let name = element.get("Permission").unwrap_or_default();
        let permission = Permission::ALL.into_iter().find(|known| known.name() == name);
        let permission =
            permission.ok_or_else(|| malformed(&format!("unknown Permission {name:?}")))?;
        let grantee_element =
            element.child("Grantee").ok_or_else(|| malformed("a grant has no Grantee"))?;
        let to = match (
            grantee_element.get("ID"),
            grantee_element.get("URI"),
            grantee_element.get("EmailAddress"),
        ) {
            (Some(id), ..) => grantee_from_id(id, user_exists)?,
            (_, Some(uri), _) => grantee_from_group(uri)?,
            (.., Some(address)) => grantee_from_email(address, user_exists)?,
            _ => return Err(malformed("a Grantee has no ID, URI or EmailAddress")),
        };
        Ok(Grant::new(to, permission))
    };
    let grants = list.children.iter().filter(|child| child.name == "Grant").map(grant);
    let owner = document.child("Owner").and_then(|owner| owner.get("ID")).map(str::to_owned);
    Ok((check_grant_count(grants.collect::<S3Result<_>>()?)?, owner))
}

/// Renders an ACL as XML.
pub fn to_xml(grants: Option<&[Grant]>, owner: &Owner) -> XmlWriter {
    let default_grants = [Grant::new(Grantee::from_owner(owner), Permission::FullControl)];
    let mut xml = XmlWriter::new("AccessControlPolicy");
    xml.owner("Owner", owner).open("AccessControlList");
    for grant in grants.unwrap_or(&default_grants) {
        xml.open("Grant");
        match &grant.to {
            Grantee::Cluster => xml.grantee(OWNER),
            Grantee::User(name) => xml.grantee(name),
            Grantee::Users => xml.group(&format!("{GROUP_URI_PREFIX}global/AuthenticatedUsers")),
            Grantee::Everybody => xml.group(&format!("{GROUP_URI_PREFIX}global/AllUsers")),
        };
        xml.text("Permission", grant.permission.name()).close();
    }
    xml
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_header(
        name: &'static str,
        value: &str,
        owner: &Owner,
    ) -> Result<HeaderAcl, &'static str> {
        let value = value.parse().unwrap();
        let headers = HeaderMap::from_iter([(name.parse().unwrap(), value)]);
        let result = from_headers(&headers, owner, true, &|name| name == "ann");
        result.map_err(|error| error.code)
    }

    #[test]
    fn acl_headers_are_parsed_into_grants() {
        let ann = || Grantee::User("ann".into());
        let acl = |all: &[(Grantee, Permission)]| {
            let grants = all.iter().cloned();
            Ok(HeaderAcl::Acl(Some(
                grants.map(|(to, permission)| Grant::new(to, permission)).collect(),
            )))
        };
        let of_ann = Some("ann".to_owned());
        assert_eq!(parse_header("x-amz-acl", "private", &None), Ok(HeaderAcl::Acl(None)));
        assert_eq!(parse_header("x-amz-acl", "bucket-owner-read", &None), Ok(HeaderAcl::Acl(None)));
        let read = [(Grantee::Cluster, Permission::Read), (ann(), Permission::FullControl)];
        assert_eq!(parse_header("x-amz-acl", "bucket-owner-read", &of_ann), acl(&read));
        let two_grants = [(ann(), Permission::ReadAcp), (Grantee::Everybody, Permission::ReadAcp)];
        let text = "id=\"ann\", uri=\"http://acs.amazonaws.com/groups/global/AllUsers\"";
        assert_eq!(parse_header("x-amz-grant-read-acp", text, &None), acl(&two_grants));
        for (name, value, code) in [
            ("x-amz-acl", "open", "InvalidArgument"),
            ("x-amz-acl", "log-delivery-write", "NotImplemented"),
            ("x-amz-grant-read", "ann", "InvalidArgument"),
            ("x-amz-grant-read", "id=bob", "InvalidArgument"),
            ("x-amz-grant-read", "emailAddress=bob", "UnresolvableGrantByEmailAddress"),
        ] {
            assert_eq!(parse_header(name, value, &None), Err(code), "{value}");
        }
    }

    #[test]
    fn user_named_like_the_owner_gets_no_owner_grants() {
        let requester = Requester::User(OWNER.into(), 1);
        let caller = Identity { requester: &requester, added_after: None };
        let grant = Grant::new(Grantee::Cluster, Permission::FullControl);
        assert!(!grant.allows(caller, Permission::Read));
    }
}
