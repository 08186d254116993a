//! Server-side encryption, with the cluster's keys (SSE-S3) or the client's (SSE-C), and a bucket's
//! default. [`crate::replicas::cipher`] has the format of the data.
//!
//! **Invariants**
//! - A client's key is never stored, nor anything from which it could be computed.
//! - A request that asks for encryption gets it, or fails.

use crate::api::bucket_config::{self, read_xml_body};
use crate::api::checksum::{decode, encode};
use crate::api::objects::set;
use crate::api::router::{S3Request, xml_response};
use crate::api::xml::XmlWriter;
use crate::auth::sigv4::VerifiedSignature;
use crate::context::StoreContext;
use crate::disk::blob_id::random;
use crate::error::{S3Error, S3Result};
use crate::registry;
use crate::replicas::cipher::ObjectKey;
use http::{HeaderMap, Response};
use hyper::body::Incoming;
use serde::{Deserialize, Serialize};
use synod_http::Body;
pub use synod_s3_records::records::{Encryption, KEY_BYTES};

const SETTING: &str = "encryption";
const ALGORITHM: &str = "AES256";
const HEADER: &str = "x-amz-server-side-encryption";
/// The prefix of the three headers that carry a client's key, for the object and for a copy's
/// source.
pub const CUSTOMER_KEY_PREFIX: &str = "x-amz-server-side-encryption-customer";
pub const SOURCE_CUSTOMER_KEY_PREFIX: &str = "x-amz-copy-source-server-side-encryption-customer";

/// An object's key, with the record from which it is obtained.
pub struct Unlocked {
    pub record: Encryption,
    pub key: ObjectKey,
}

impl Unlocked {
    /// Returns the digest for the ETag. With a client's key it is not the plaintext's MD5, which
    /// would let an attacker confirm a guess of the plaintext.
    pub fn etag(&self, mut md5: [u8; 16]) -> [u8; 16] {
        if matches!(self.record, Encryption::Customer { .. }) {
            let keyed = self.key.derive("etag", &md5);
            md5.copy_from_slice(&keyed.as_ref()[..16]);
        }
        md5
    }
}

/// Returns whether this cluster has what it needs to obtain the key.
pub fn can_unlock(encryption: &Encryption, ctx: &StoreContext) -> bool {
    match encryption {
        Encryption::Managed { key } => {
            decode(key).is_some_and(|sealed| ctx.keys.open_key(&sealed).is_ok())
        }
        Encryption::Customer { .. } => true,
    }
}

/// A bucket's default encryption, as it was written.
#[derive(Default, Serialize, Deserialize)]
struct BucketEncryption {
    #[serde(rename = "is_default")]
    encrypt_by_default: bool,
    /// `BucketKeyEnabled`, which only concerns a KMS.
    bucket_key: Option<bool>,
    /// `BlockedEncryptionTypes`: true for `SSE-C`, and false for `NONE`.
    blocks_customer_keys: Option<bool>,
}

fn invalid(message: impl Into<String>) -> S3Error {
    S3Error::bad_request("InvalidArgument", message)
}

fn no_kms() -> S3Error {
    S3Error::not_implemented("encryption with a KMS; use AES256")
}

/// Returns the client's key from the headers that begin with `prefix`, if there are any.
fn customer_key(call: &S3Request, prefix: &str) -> S3Result<Option<ObjectKey>> {
    let names = ["algorithm", "key", "key-md5"].map(|name| format!("{prefix}-{name}"));
    if !names.iter().any(|name| call.head.headers.contains_key(name)) {
        return Ok(None);
    }
    let [algorithm, key, md5] = &names;
    if call.header(algorithm) != Some(ALGORITHM) {
        let message = format!("{algorithm} must be {ALGORITHM}.");
        return Err(S3Error::bad_request("InvalidEncryptionAlgorithmError", message));
    }
    let bytes = call.header(key).and_then(decode).filter(|bytes| bytes.len() == KEY_BYTES);
    let bytes = bytes.ok_or_else(|| invalid(format!("{key} must be 256 bits in Base64.")))?;
    if call.header(md5).and_then(decode).is_none_or(|sum| sum != synod_s3_md5::md5(&bytes)) {
        return Err(invalid(format!("{md5} must be the MD5 of the key, in Base64.")));
    }
    Ok(Some(ObjectKey::new(&bytes)))
}

fn with_customer_key(customer: &ObjectKey, salt: String) -> Unlocked {
    let key = ObjectKey::new(customer.derive("key", salt.as_bytes()).as_ref());
    let check = encode(customer.derive("check", salt.as_bytes()).as_ref());
    Unlocked { record: Encryption::Customer { salt, check }, key }
}

/// Returns whether the request has any encryption header for its target object.
pub fn is_requested(call: &S3Request) -> bool {
    call.head.headers.keys().any(|name| name.as_str().starts_with(HEADER))
}

/// Refuses a read that asks for encryption, as S3 does.
pub fn reject_on_read(call: &S3Request) -> S3Result<()> {
    if call.head.headers.contains_key(HEADER) {
        return Err(invalid(format!("The header {HEADER} is not allowed in a read request.")));
    }
    Ok(())
}

/// Creates the key of a new object or upload, if the request or the bucket asks for encryption.
/// Call it after a read barrier.
pub async fn for_new_object(call: &S3Request) -> S3Result<Option<Unlocked>> {
    let headers = &call.head.headers;
    let customer = customer_key(call, CUSTOMER_KEY_PREFIX)?;
    let is_managed = match headers.get(HEADER).map(http::HeaderValue::as_bytes) {
        None => false,
        Some(_) if customer.is_some() => {
            return Err(invalid(format!(
                "{HEADER} cannot be combined with a client-provided key."
            )));
        }
        Some(b"AES256") => true,
        Some(b"aws:kms" | b"aws:kms:dsse") => return Err(no_kms()),
        Some(_) => return Err(invalid(format!("{HEADER} must be {ALGORITHM}."))),
    };
    let kms_headers = ["aws-kms-key-id", "context"].map(|name| format!("{HEADER}-{name}"));
    if let Some(name) = kms_headers.iter().find(|name| headers.contains_key(*name)) {
        return Err(invalid(format!("{name} requires {HEADER}: aws:kms.")));
    }
    let bucket: BucketEncryption =
        bucket_config::read(&call.ctx, &call.bucket, SETTING).await?.unwrap_or_default();
    if customer.is_none() && !is_managed && !bucket.encrypt_by_default {
        return Ok(None);
    }
    require_support(call)?;
    let Some(customer) = customer else {
        let material = random::<KEY_BYTES>();
        let record = Encryption::Managed { key: encode(&call.ctx.keys.seal_key(&material)?) };
        return Ok(Some(Unlocked { record, key: ObjectKey::new(&material) }));
    };
    if bucket.blocks_customer_keys == Some(true) {
        return Err(S3Error::denied(
            "AccessDenied",
            "The bucket does not allow encryption with client-provided keys (SSE-C).",
        ));
    }
    Ok(Some(with_customer_key(&customer, encode(&random::<KEY_BYTES>()))))
}

fn require_support(call: &S3Request) -> S3Result<()> {
    if call.bucket == registry::BUCKET {
        return Err(S3Error::not_implemented("encryption in the bucket of the image registry"));
    }
    Ok(())
}

/// Returns the key of an existing object or upload. `prefix` names the headers of a client's key.
pub fn unlock(
    call: &S3Request,
    record: Option<&Encryption>,
    prefix: &str,
) -> S3Result<Option<Unlocked>> {
    let refuse = |message: String| Err(S3Error::bad_request("InvalidRequest", message));
    match (record, customer_key(call, prefix)?) {
        (None, None) => Ok(None),
        (Some(record @ Encryption::Managed { key }), None) => {
            let sealed = decode(key)
                .ok_or_else(|| S3Error::internal("The object's encryption key is damaged."))?;
            let key = ObjectKey::new(&call.ctx.keys.open_key(&sealed)?);
            Ok(Some(Unlocked { record: record.clone(), key }))
        }
        (Some(record @ Encryption::Customer { salt, .. }), Some(customer)) => {
            let unlocked = with_customer_key(&customer, salt.clone());
            if unlocked.record != *record {
                return Err(invalid("The object is encrypted with a different key."));
            }
            Ok(Some(unlocked))
        }
        (Some(Encryption::Customer { .. }), None) => refuse(format!(
            "The object is encrypted with a client-provided key: send the key in {prefix}-key."
        )),
        (_, Some(_)) => refuse("The object is not encrypted with a client-provided key.".into()),
    }
}

/// Sets the response headers that say how an object is encrypted.
pub fn set_headers(call: &S3Request, record: Option<&Encryption>, headers: &mut HeaderMap) {
    match record {
        None => {}
        Some(Encryption::Managed { .. }) => set(headers, HEADER, ALGORITHM),
        Some(Encryption::Customer { .. }) => {
            set(headers, "x-amz-server-side-encryption-customer-algorithm", ALGORITHM);
            let md5 = "x-amz-server-side-encryption-customer-key-md5";
            if let Some(value) = call.header(md5) {
                set(headers, md5, value);
            }
        }
    }
}

/// PutBucketEncryption.
pub async fn put(
    call: &S3Request,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    let malformed = |message: &str| S3Error::bad_request("MalformedXML", message);
    let request = read_xml_body(call, body, verified, "ServerSideEncryptionConfiguration").await?;
    let ([_], Some(rule)) = (&request.children[..], request.child("Rule")) else {
        return Err(malformed("Exactly one Rule is required."));
    };
    let default = rule.child("ApplyServerSideEncryptionByDefault");
    match default.map(|default| (default.get("SSEAlgorithm"), default.get("KMSMasterKeyID"))) {
        None | Some((Some(ALGORITHM), None | Some(""))) => {}
        Some((Some("aws:kms" | "aws:kms:dsse"), _)) => return Err(no_kms()),
        Some((Some(ALGORITHM), _)) => return Err(invalid("KMSMasterKeyID requires aws:kms.")),
        Some(_) => return Err(malformed("SSEAlgorithm must be AES256.")),
    }
    let bucket_key = rule.get("BucketKeyEnabled").map(str::parse::<bool>).transpose();
    let bucket_key =
        bucket_key.map_err(|_| malformed("BucketKeyEnabled must be true or false."))?;
    let blocked = rule
        .child("BlockedEncryptionTypes")
        .map(|types| types.children.iter().map(|child| child.text.trim()).collect::<Vec<_>>());
    let blocks_customer_keys = match blocked.as_deref() {
        None | Some([]) => None,
        Some(["SSE-C"]) => Some(true),
        Some(["NONE"]) => Some(false),
        Some(_) => return Err(malformed("The blocked EncryptionType must be SSE-C or NONE.")),
    };
    require_support(call)?;
    let record = BucketEncryption {
        encrypt_by_default: default.is_some(),
        bucket_key,
        blocks_customer_keys,
    };
    bucket_config::write(call, SETTING, &record).await?;
    Ok(Response::new(Body::empty()))
}

/// GetBucketEncryption.
pub async fn get(call: &S3Request) -> S3Result<Response<Body>> {
    let code = "ServerSideEncryptionConfigurationNotFoundError";
    let record: BucketEncryption = bucket_config::require(call, SETTING, code).await?;
    let mut xml = XmlWriter::new("ServerSideEncryptionConfiguration");
    xml.open("Rule");
    if record.encrypt_by_default {
        xml.open("ApplyServerSideEncryptionByDefault").text("SSEAlgorithm", ALGORITHM).close();
    }
    if let Some(is_enabled) = record.bucket_key {
        xml.value("BucketKeyEnabled", is_enabled);
    }
    if let Some(blocks) = record.blocks_customer_keys {
        let blocked = if blocks { "SSE-C" } else { "NONE" };
        xml.open("BlockedEncryptionTypes").text("EncryptionType", blocked).close();
    }
    xml.close();
    Ok(xml_response(xml))
}

/// DeleteBucketEncryption.
pub async fn delete(call: &S3Request) -> S3Result<Response<Body>> {
    bucket_config::remove(call, SETTING).await
}

#[cfg(test)]
#[path = "encryption_tests.rs"]
mod tests;
