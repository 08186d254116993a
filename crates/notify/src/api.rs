//! The paths and messages with which `synod notify` manages receivers. All need the role `root`.

use crate::Format;
use serde::{Deserialize, Serialize};

/// `GET` returns a list of [`ReceiverInfo`].
pub const RECEIVERS_PATH: &str = "/synod/notify";
/// Takes an [`AddRequest`], and returns an [`AddResponse`].
pub const ADD_PATH: &str = "/synod/notify/add";
/// Takes a [`NameRequest`].
pub const TEST_PATH: &str = "/synod/notify/test";
/// Takes a [`NameRequest`].
pub const REMOVE_PATH: &str = "/synod/notify/remove";
/// How long a node waits for a receiver's response, s.
pub const SEND_TIMEOUT_S: u64 = 10;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddRequest {
    pub name: String,
    pub url: String,
    /// The default depends on the URL's host.
    pub format: Option<Format>,
    pub application: Option<String>,
    /// Whether to store the receiver without sending it a test message first.
    #[serde(default)]
    pub skip_test: bool,
}

#[derive(Serialize, Deserialize)]
pub struct AddResponse {
    #[serde(flatten)]
    pub receiver: ReceiverInfo,
    /// `false` if the same receiver already existed.
    pub added: bool,
    pub warnings: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NameRequest {
    pub name: String,
}

/// The part of a receiver that is not secret. One that cannot be unsealed has only a name and an
/// error.
#[derive(Serialize, Deserialize, Default)]
pub struct ReceiverInfo {
    pub name: String,
    pub format: Option<Format>,
    pub host: Option<String>,
    pub application: Option<String>,
    /// The titles of the problems that it was told about, and that are not resolved.
    pub firing: Vec<String>,
    /// Why the last message was not delivered.
    pub error: Option<String>,
}
