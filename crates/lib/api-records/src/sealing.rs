//! The request that reports or rotates a cluster's sealed secrets.

/// The path at which a node reports and rotates its sealed secrets.
pub const SECRETS_PATH: &str = "/synod/secrets";

/// The response when secret files can be written.
pub const SEALED: &str = "sealed";

/// A rotation needs this header, which a form on another site cannot send.
pub const CONFIRM_HEADER: &str = "synod-action";

/// The query string that forces a rotation when the old key is lost.
pub const LOST_KEY: &str = "lost-key";
