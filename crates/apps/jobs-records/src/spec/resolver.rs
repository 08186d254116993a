//! How a container resolves the names that are not those of services.

use core::net::IpAddr;
use serde::{Deserialize, Serialize};

/// Maximum number of entries in each list.
const ENTRIES_MAX: usize = 32;

/// Overrides of the machine's `resolv.conf`. An empty list keeps the machine's.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Resolver {
    /// The name servers, which are asked from the container's own network.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub servers: Vec<IpAddr>,
    /// The search domains. `.` stands for none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub search: Vec<String>,
    /// Options such as `timeout:2`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<String>,
}

impl Resolver {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Resolver::default()
    }

    pub(crate) fn validate(&self) -> Result<(), String> {
        if self.servers.len().max(self.search.len()).max(self.options.len()) > ENTRIES_MAX {
            return Err(format!("dns: each list can have at most {ENTRIES_MAX} entries"));
        }

        let is_word = |text: &&String| text.bytes().all(|byte| byte.is_ascii_graphic());
        match self.search.iter().chain(&self.options).find(|text| !is_word(text)) {
            Some(text) => Err(format!("dns: {text:?} is not a search domain or an option")),
            None => Ok(()),
        }
    }
}
