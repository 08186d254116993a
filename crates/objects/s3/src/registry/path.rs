//! Parsing of registry request paths.

use crate::api::query::decode;
use crate::error::{S3Error, S3Result};
use http::StatusCode;
use synod_oci::{Digest, validate_name, validate_tag};
use synod_s3_records::inventory::IMAGES_PATH;

/// A registry endpoint. The first field is the repository name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Route {
    /// The API version check.
    Base,
    /// The repository catalog.
    Catalog,
    /// Synod's own list of images.
    Images,
    Tags(String),
    Manifest(String, Reference),
    Blob(String, Digest),
    /// The manifests whose subject has this digest.
    Referrers(String, Digest),
    /// The endpoint that starts blob uploads.
    Uploads(String),
    Upload(String, String),
}

/// A manifest reference.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reference {
    Tag(String),
    Digest(Digest),
}

/// Parses a path that begins with `/v2`.
pub fn parse(path: &str) -> S3Result<Route> {
    let path = decode(path)?;
    let segments: Vec<&str> = path.split('/').skip(2).collect();
    let name = |segments: &[&str]| {
        let name = segments.join("/");
        let verified = validate_name(&name);
        verified
            .map_err(|reason| S3Error::bad_request("NAME_INVALID", format!("{reason}.")))
            .map(|()| name)
    };
    // Repository names may contain slashes, so match on the trailing segments.
    Ok(match &*segments {
        [] | [""] => Route::Base,
        ["_catalog"] => Route::Catalog,
        [IMAGES_PATH, "list"] => Route::Images,
        [name_parts @ .., "tags", "list"] => Route::Tags(name(name_parts)?),
        [name_parts @ .., "blobs", "uploads"] | [name_parts @ .., "blobs", "uploads", ""] => {
            Route::Uploads(name(name_parts)?)
        }
        [name_parts @ .., "blobs", "uploads", id] => {
            Route::Upload(name(name_parts)?, check_id(id)?)
        }
        [name_parts @ .., "blobs", digest] => Route::Blob(name(name_parts)?, parse_digest(digest)?),
        [name_parts @ .., "referrers", digest] => {
            Route::Referrers(name(name_parts)?, parse_digest(digest)?)
        }
        [name_parts @ .., "manifests", which] => {
            Route::Manifest(name(name_parts)?, parse_reference(which)?)
        }
        _ => {
            let message = format!("Unknown registry path {path:?}.");
            return Err(S3Error::new(StatusCode::NOT_FOUND, "UNSUPPORTED", message));
        }
    })
}

/// Checks that an upload ID has the form that the server generates.
fn check_id(id: &str) -> S3Result<String> {
    match id.parse::<crate::disk::blob_id::BlobId>() {
        Ok(_) => Ok(id.to_owned()),
        Err(_) => Err(unknown_upload(id)),
    }
}

pub fn unknown_upload(id: &str) -> S3Error {
    let message = format!("The upload {id:?} does not exist: it was finished or cancelled.");
    S3Error::new(StatusCode::NOT_FOUND, "BLOB_UPLOAD_UNKNOWN", message)
}

pub fn parse_digest(text: &str) -> S3Result<Digest> {
    text.parse().map_err(|reason| S3Error::bad_request("DIGEST_INVALID", format!("{reason}.")))
}

fn parse_reference(text: &str) -> S3Result<Reference> {
    if text.contains(':') {
        return Ok(Reference::Digest(parse_digest(text)?));
    }
    let verified = validate_tag(text);
    verified.map_err(|reason| S3Error::bad_request("TAG_INVALID", format!("{reason}.")))?;
    Ok(Reference::Tag(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_paths_with_slashes_in_repository_names() {
        let digest = Digest::from_sha256(&[10; 32]);
        let route = |path: &str| parse(path).map_err(|error| error.code);
        let name = || "team/shop".to_owned();
        for base in ["/v2", "/v2/"] {
            assert_eq!(route(base), Ok(Route::Base));
        }
        assert_eq!(route("/v2/_catalog"), Ok(Route::Catalog));
        assert_eq!(route("/v2/team/shop/tags/list"), Ok(Route::Tags(name())));
        let tag = Reference::Tag("1.8".into());
        assert_eq!(route("/v2/team/shop/manifests/1.8"), Ok(Route::Manifest(name(), tag)));
        let manifest = Route::Manifest(name(), Reference::Digest(digest.clone()));
        let encoded = digest.as_str().replace(':', "%3A");
        assert_eq!(route(&format!("/v2/team/shop/manifests/{encoded}")), Ok(manifest));
        let blob = Route::Blob(name(), digest.clone());
        assert_eq!(route(&format!("/v2/team/shop/blobs/{digest}")), Ok(blob));
        assert_eq!(route("/v2/team/shop/blobs/uploads/"), Ok(Route::Uploads(name())));
        let id = "0".repeat(32);
        let upload = Route::Upload(name(), id.clone());
        assert_eq!(route(&format!("/v2/team/shop/blobs/uploads/{id}")), Ok(upload));
        for (path, code) in [
            ("/v2/Shop/tags/list", "NAME_INVALID"),
            ("/v2/../tags/list", "NAME_INVALID"),
            ("/v2/a//b/tags/list", "NAME_INVALID"),
            ("/v2/tags/list", "NAME_INVALID"),
            ("/v2/shop/blobs/sha256:1", "DIGEST_INVALID"),
            ("/v2/shop/blobs/sha512:1", "DIGEST_INVALID"),
            ("/v2/shop/manifests/-x", "TAG_INVALID"),
            ("/v2/shop/manifests/a%2Fb", "UNSUPPORTED"),
            ("/v2/shop/blobs/uploads/x", "BLOB_UPLOAD_UNKNOWN"),
            ("/v2/shop", "UNSUPPORTED"),
        ] {
            assert_eq!(route(path), Err(code), "{path}");
        }
    }
}
