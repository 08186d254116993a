//! Tells the faults of one service apart, so that a second one does not hide behind the first.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How long a harm must differ from its messages, or outlast an operation, for that to be news.
pub(crate) const NEWS_AFTER_MS: u64 = 60_000;

/// The page, the error, the origin and the cause of a fault, as far as they are known. They are hashed,
/// because a page's path may hold a secret.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Signature {
    page: Option<u32>,
    error: Option<u32>,
    origin: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cause: Option<u32>,
    /// An intervention that the fault has outlasted.
    #[serde(skip_serializing_if = "Option::is_none")]
    intervention: Option<u32>,
}

fn hash(text: &str) -> Option<u32> {
    (!text.is_empty()).then(|| synod_base::hash64(&[text.as_bytes()]) as u32)
}

impl Signature {
    /// An empty string stands for a part that is not known.
    pub fn new(page: &str, error: &str, origin: &str) -> Signature {
        Signature {
            page: hash(page),
            error: hash(error),
            origin: hash(origin),
            ..Signature::default()
        }
    }

    /// Adds the sort of its cause, such as `a release`.
    pub fn with_cause(self, cause: &str) -> Signature {
        Signature { cause: hash(cause), ..self }
    }

    /// Returns whether `later` would be news to a receiver that has heard only of this one.
    pub(crate) fn is_outdated_by(self, later: Signature) -> bool {
        let mut known = KnownSignatures::of(self);
        known.locate(later);
        known.news(later).is_some()
    }

    /// Returns the signature of the same fault, once the intervention at `at_ms` has not ended it.
    pub(crate) fn outlasting(self, at_ms: u64) -> Signature {
        Signature { intervention: Some(at_ms as u32), ..self }
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Signature::default()
    }
}

/// The parts of signatures that a receiver has heard of during one incident. Each is news only once,
/// so a guess that goes back and forth makes no further message.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub(crate) struct KnownSignatures {
    pages: BTreeSet<u32>,
    errors: BTreeSet<u32>,
    origins: BTreeSet<u32>,
    causes: BTreeSet<u32>,
    interventions: BTreeSet<u32>,
}

impl KnownSignatures {
    pub fn of(signature: Signature) -> KnownSignatures {
        KnownSignatures {
            pages: signature.page.into_iter().collect(),
            errors: signature.error.into_iter().collect(),
            origins: signature.origin.into_iter().collect(),
            causes: signature.cause.into_iter().collect(),
            interventions: signature.intervention.into_iter().collect(),
        }
    }

    pub fn merge(&mut self, other: &KnownSignatures) {
        self.pages.extend(&other.pages);
        self.errors.extend(&other.errors);
        self.origins.extend(&other.origins);
        self.causes.extend(&other.causes);
        self.interventions.extend(&other.interventions);
    }

    /// Takes in the first page, origin and cause, which only locate the fault that was reported.
    pub fn locate(&mut self, signature: Signature) {
        if self.pages.is_empty() {
            self.pages.extend(signature.page);
        }
        if self.origins.is_empty() {
            self.origins.extend(signature.origin);
        }
        if self.causes.is_empty() {
            self.causes.extend(signature.cause);
        }
    }

    /// Says what is new about a signature, if anything.
    pub fn news(&self, signature: Signature) -> Option<&'static str> {
        let lacks = |known: &BTreeSet<u32>, part: Option<u32>| {
            part.is_some_and(|hash| !known.contains(&hash))
        };

        if lacks(&self.pages, signature.page) {
            Some("Another page is affected.")
        } else if lacks(&self.errors, signature.error) {
            Some("It now fails in another way.")
        } else if lacks(&self.origins, signature.origin) {
            Some("It now seems to begin elsewhere.")
        } else if lacks(&self.causes, signature.cause) {
            Some("It now seems to have another cause.")
        } else if lacks(&self.interventions, signature.intervention) {
            Some("The last change has not helped.")
        } else {
            None
        }
    }
}
