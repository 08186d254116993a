//! Parsing of registry request paths.

use crate::error::{Outcome, Refused};
use crate::query::decode;
use http::StatusCode;
use synod_oci::{Digest, check_name, check_tag};

/// A registry endpoint. The first field is the repository name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Path {
    /// The API version check.
    Base,
    /// The repository catalog.
    Catalog,
    Tags(String),
    Manifest(String, Reference),
    Blob(String, Digest),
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
pub fn read(path: &str) -> Outcome<Path> {
    let path = decode(path)?;
    let words: Vec<&str> = path.split('/').skip(2).collect();
    let name = |words: &[&str]| {
        let name = words.join("/");
        let checked = check_name(&name);
        checked.map_err(|why| Refused::bad("NAME_INVALID", format!("{why}."))).map(|()| name)
    };
    // Repository names may contain slashes, so match on the trailing segments.
    Ok(match &*words {
        [] | [""] => Path::Base,
        ["_catalog"] => Path::Catalog,
        [all @ .., "tags", "list"] => Path::Tags(name(all)?),
        [all @ .., "blobs", "uploads"] | [all @ .., "blobs", "uploads", ""] => {
            Path::Uploads(name(all)?)
        }
        [all @ .., "blobs", "uploads", id] => Path::Upload(name(all)?, check_id(id)?),
        [all @ .., "blobs", digest] => Path::Blob(name(all)?, digest_of(digest)?),
        [all @ .., "manifests", which] => Path::Manifest(name(all)?, reference(which)?),
        _ => {
            let message = format!("This registry has no {path:?}.");
            return Err(Refused::new(StatusCode::NOT_FOUND, "UNSUPPORTED", message));
        }
    })
}

/// Checks that an upload ID has the form that the server generates.
fn check_id(id: &str) -> Outcome<String> {
    match id.parse::<crate::blob_id::BlobId>() {
        Ok(_) => Ok(id.to_owned()),
        Err(_) => Err(uploads_unknown(id)),
    }
}

pub fn uploads_unknown(id: &str) -> Refused {
    let message = format!("There is no upload {id:?}: it was finished or cancelled.");
    Refused::new(StatusCode::NOT_FOUND, "BLOB_UPLOAD_UNKNOWN", message)
}

/// Parses a digest.
pub fn digest_of(text: &str) -> Outcome<Digest> {
    text.parse().map_err(|why| Refused::bad("DIGEST_INVALID", format!("{why}.")))
}

fn reference(text: &str) -> Outcome<Reference> {
    if text.contains(':') {
        return Ok(Reference::Digest(digest_of(text)?));
    }
    let checked = check_tag(text);
    checked.map_err(|why| Refused::bad("TAG_INVALID", format!("{why}.")))?;
    Ok(Reference::Tag(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_name_images_with_slashes() {
        let digest = Digest::of(&[10; 32]);
        let of = |path: &str| read(path).map_err(|refused| refused.code);
        let name = || "team/shop".to_owned();
        for base in ["/v2", "/v2/"] {
            assert_eq!(of(base), Ok(Path::Base));
        }
        assert_eq!(of("/v2/_catalog"), Ok(Path::Catalog));
        assert_eq!(of("/v2/team/shop/tags/list"), Ok(Path::Tags(name())));
        let tag = Reference::Tag("1.8".into());
        assert_eq!(of("/v2/team/shop/manifests/1.8"), Ok(Path::Manifest(name(), tag)));
        let manifest = Path::Manifest(name(), Reference::Digest(digest.clone()));
        let encoded = digest.as_str().replace(':', "%3A");
        assert_eq!(of(&format!("/v2/team/shop/manifests/{encoded}")), Ok(manifest));
        let blob = Path::Blob(name(), digest.clone());
        assert_eq!(of(&format!("/v2/team/shop/blobs/{digest}")), Ok(blob));
        assert_eq!(of("/v2/team/shop/blobs/uploads/"), Ok(Path::Uploads(name())));
        let id = "0".repeat(32);
        let upload = Path::Upload(name(), id.clone());
        assert_eq!(of(&format!("/v2/team/shop/blobs/uploads/{id}")), Ok(upload));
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
            assert_eq!(of(path), Err(code), "{path}");
        }
    }
}
