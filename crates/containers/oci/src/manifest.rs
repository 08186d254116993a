//! Image manifests and multi-platform indexes.

use crate::Digest;
use serde::Deserialize;
use serde_json::{Value, json};

/// The maximum manifest size in bytes, as in Docker's registry.
pub const MANIFEST_MAX: usize = 4 << 20;
/// The media types: two for image manifests, then two for indexes.
pub const MEDIA_TYPES: [&str; 4] = [
    "application/vnd.docker.distribution.manifest.v2+json",
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
    "application/vnd.oci.image.index.v1+json",
];

/// A manifest's reference to content.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    /// The content's media type.
    #[serde(default, deserialize_with = "crate::null_as_default")]
    pub media_type: String,
    /// The content's digest.
    pub digest: Digest,
    /// The size in bytes.
    pub size: u64,
    /// The platform of an index entry.
    #[serde(default)]
    pub platform: Option<Platform>,
    /// External URLs of content that may not be in the registry.
    #[serde(default, deserialize_with = "crate::null_as_default")]
    pub urls: Vec<String>,
}

/// The platform that an image runs on.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
pub struct Platform {
    /// The architecture in Go's naming, such as `amd64`.
    #[serde(default, deserialize_with = "crate::null_as_default")]
    pub architecture: String,
    /// The operating system, such as `linux`.
    #[serde(default, deserialize_with = "crate::null_as_default")]
    pub os: String,
    /// The level of the instruction set, such as `v3`. Empty for the baseline.
    #[serde(default, deserialize_with = "crate::null_as_default")]
    pub variant: String,
}

/// An image manifest or index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Manifest {
    Image {
        /// The image configuration.
        config: Descriptor,
        /// The file system layers, base layer first.
        layers: Vec<Descriptor>,
    },
    /// The same image for several platforms.
    Index(Vec<Descriptor>),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document {
    schema_version: u32,
    #[serde(default)]
    media_type: Option<String>,
    #[serde(default)]
    config: Option<Descriptor>,
    #[serde(default, deserialize_with = "crate::null_as_default")]
    layers: Vec<Descriptor>,
    #[serde(default)]
    manifests: Option<Vec<Descriptor>>,
}

impl Manifest {
    /// Parses a manifest that was sent or stored with the media type `media_type`.
    pub fn parse(media_type: &str, text: &[u8]) -> Result<Manifest, String> {
        if !MEDIA_TYPES.contains(&media_type) {
            return Err(format!("unsupported manifest type {media_type:?}"));
        }
        let document: Document = serde_json::from_slice(text)
            .map_err(|e| format!("the manifest cannot be read: {e}"))?;
        if document.schema_version != 2 {
            return Err(format!(
                "unsupported manifest schemaVersion {}; expected 2",
                document.schema_version
            ));
        }
        if let Some(declared) = document.media_type.filter(|declared| declared != media_type) {
            return Err(format!(
                "the manifest's mediaType is {declared:?}, but it was sent as {media_type:?}"
            ));
        }
        match (document.config, document.manifests) {
            (Some(config), None) if MEDIA_TYPES[..2].contains(&media_type) => {
                Ok(Manifest::Image { config, layers: document.layers })
            }
            (None, Some(manifests)) if MEDIA_TYPES[2..].contains(&media_type) => {
                Ok(Manifest::Index(manifests))
            }
            _ => Err(format!("the manifest is missing fields that {media_type:?} requires")),
        }
    }

    /// Returns the referenced content that the registry must hold.
    pub fn required_blobs(&self) -> Vec<&Descriptor> {
        match self {
            Manifest::Image { config, layers } => {
                let local_layers = layers.iter().filter(|layer| layer.urls.is_empty());
                local_layers.chain([config]).collect()
            }
            Manifest::Index(manifests) => manifests.iter().collect(),
        }
    }
}

/// A manifest that refers to another manifest, such as a signature.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Referrer {
    /// The digest of the manifest it refers to, which need not exist.
    pub subject: Digest,
    /// Its entry in the subject's list of referrers.
    pub descriptor: Value,
}

impl Referrer {
    /// Reads a valid manifest whose digest is `digest`. Returns `None` if it has no subject.
    pub fn parse(media_type: &str, digest: &Digest, text: &[u8]) -> Option<Referrer> {
        let document: Value = serde_json::from_slice(text).ok()?;
        let subject = document["subject"]["digest"].as_str()?.parse().ok()?;
        let mut descriptor =
            json!({ "mediaType": media_type, "digest": digest, "size": text.len() });
        let declared = document["artifactType"].as_str().filter(|kind| !kind.is_empty());
        if let Some(kind) = declared.or(document["config"]["mediaType"].as_str()) {
            descriptor["artifactType"] = kind.into();
        }
        if document["annotations"].is_object() {
            descriptor["annotations"] = document["annotations"].clone();
        }
        Some(Referrer { subject, descriptor })
    }
}

impl Descriptor {
    /// Chooses an index's image for Linux on `arch`, or else one that names no platform. Of
    /// several variants it takes the lowest, which every processor can run.
    pub fn select<'a>(index: &'a [Descriptor], arch: &str) -> Option<&'a Descriptor> {
        let matches_arch =
            |image: &&Descriptor| image.platform.as_ref().is_some_and(|p| p.matches(arch));
        index
            .iter()
            .filter(matches_arch)
            .min_by_key(|image| image.platform.as_ref().map(|platform| &platform.variant))
            .or_else(|| index.iter().find(|image| image.platform.is_none()))
    }
}

impl Platform {
    /// Returns whether this is Linux on `arch`, which uses Rust's naming.
    pub fn matches(&self, arch: &str) -> bool {
        let oci_arch = match arch {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            "x86" => "386",
            "powerpc64" => "ppc64le",
            other => other,
        };
        self.os == "linux" && self.architecture == oci_arch
    }

    /// Fails if an image's configuration names a platform that none of these architectures runs.
    pub fn check_image(config: &[u8], architectures: &[String]) -> Result<(), String> {
        let Ok(image) = serde_json::from_slice::<Platform>(config) else { return Ok(()) };
        let runs = |arch: &String| {
            let predecessor = match arch.as_str() {
                "x86_64" => "x86",
                "aarch64" => "arm",
                other => other,
            };
            let has_rust_name = image.os == "linux" && image.architecture == *arch;
            image.matches(arch) || image.matches(predecessor) || has_rust_name
        };
        if image.os.is_empty() || image.architecture.is_empty() || architectures.iter().any(runs) {
            return Ok(());
        }
        Err(format!(
            "the image is built for {}/{}, and cannot run on Linux on {}: use another tag, or \
             build it with --platform",
            image.os,
            image.architecture,
            architectures.join(" or ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn descriptor(byte: u8) -> String {
        let digest = Digest::from_sha256(&[byte; 32]);
        format!(
            "{{\"mediaType\":\"x\",\"digest\":\"{digest}\",\"size\":5,\
             \"platform\":{{\"os\":\"linux\",\"architecture\":\"arm64\"}}}}"
        )
    }

    #[test]
    fn parses_image_manifests_and_indexes() {
        let text = format!(
            "{{\"schemaVersion\":2,\"config\":{},\"layers\":[{}]}}",
            descriptor(1),
            descriptor(2)
        );
        let image = Manifest::parse(MEDIA_TYPES[1], text.as_bytes()).unwrap();
        assert_eq!(image.required_blobs().len(), 2);
        assert!(Manifest::parse(MEDIA_TYPES[3], text.as_bytes()).is_err());
        assert!(Manifest::parse("text/plain", text.as_bytes()).is_err());
        let text = format!("{{\"schemaVersion\":2,\"manifests\":[{}]}}", descriptor(1));
        let Ok(Manifest::Index(manifests)) = Manifest::parse(MEDIA_TYPES[2], text.as_bytes())
        else {
            panic!("no list");
        };
        let platform = manifests[0].platform.clone().unwrap();
        assert!(platform.matches("aarch64") && !platform.matches("x86_64"));
        for bad in [
            "{}",
            "{\"schemaVersion\":1}",
            "{\"schemaVersion\":2}",
            &format!("{{\"schemaVersion\":2,\"mediaType\":\"x\",\"config\":{}}}", descriptor(1)),
            "{\"schemaVersion\":2,\"config\":{\"digest\":\"sha256:1\",\"size\":1}}",
        ] {
            assert!(Manifest::parse(MEDIA_TYPES[0], bad.as_bytes()).is_err(), "{bad}");
        }
    }

    #[test]
    fn image_without_a_platform_is_the_fallback() {
        let digest = Digest::from_sha256(&[2; 32]);
        let no_platform = format!("{{\"digest\":\"{digest}\",\"size\":7,\"urls\":null}}");
        let text =
            format!("{{\"schemaVersion\":2,\"manifests\":[{no_platform},{}]}}", descriptor(1));
        let Ok(Manifest::Index(manifests)) = Manifest::parse(MEDIA_TYPES[3], text.as_bytes())
        else {
            panic!("no index");
        };
        let size = |index: &[Descriptor], arch: &str| Some(Descriptor::select(index, arch)?.size);
        assert_eq!((size(&manifests, "aarch64"), size(&manifests, "x86_64")), (Some(5), Some(7)));
        assert_eq!(size(&manifests[1..], "x86_64"), None);
    }

    #[test]
    fn image_of_another_platform_is_refused() {
        let check = |os: &str, architecture: &str| {
            let config = json!({ "os": os, "architecture": architecture, "config": {} });
            Platform::check_image(config.to_string().as_bytes(), &["x86_64".into()])
        };
        for architecture in ["amd64", "386", "x86_64", ""] {
            assert_eq!(check("linux", architecture), Ok(()));
        }
        assert!(check("linux", "arm64").is_err_and(|reason| reason.contains("linux/arm64")));
        assert!(check("windows", "amd64").is_err());
    }

    #[test]
    fn baseline_variant_is_chosen() {
        let index = ["v4", "", "v2"].map(|variant| {
            let platform = json!({ "os": "linux", "architecture": "amd64", "variant": variant });
            let digest = Digest::from_sha256(&[1; 32]);
            serde_json::from_value(json!({ "digest": digest, "size": 1, "platform": platform }))
                .unwrap()
        });
        assert_eq!(Descriptor::select(&index, "x86_64"), Some(&index[1]));
    }
}
