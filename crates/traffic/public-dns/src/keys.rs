//! The keys of the public DNS. A name follows each prefix, and the values are JSON.

/// The keys that only root and the members write.
pub const ROOT: &str = "synod/dns/";
/// Each [`crate::Zone`].
pub const ZONES: &str = "synod/dns/zone/";
/// The keys that hold for one cluster only. A restore deletes them.
pub const STATE: &str = "synod/dns/state/";
/// The random ID with which this cluster marks its records.
pub const OWNER: &str = "synod/dns/state/owner";
/// The [`crate::Addresses`] that the operator has given a machine.
pub const ADDRESSES: &str = "synod/dns/state/address/";
/// The hosts whose foreign records may be replaced, once.
pub const TAKEOVERS: &str = "synod/dns/state/takeover/";
/// The machines that are about to stop. Each key is bound to a command's session.
pub const WITHDRAWALS: &str = "synod/dns/state/withdrawal/";
/// Each [`crate::ZoneStatus`].
pub const STATUSES: &str = "synod/dns/state/status/";

/// The keys that are bound to balancers' sessions. Their role may write below `synod/acme/`.
pub const BALANCER_ROOT: &str = "synod/acme/dns/";
/// Each [`crate::Presence`], by session.
pub const PRESENCES: &str = "synod/acme/dns/presence/";
/// The wildcard host of each ACME challenge, by the value of its TXT record.
pub const CHALLENGES: &str = "synod/acme/dns/challenge/";
/// The leader's [`crate::ChallengeAnswer`], by the same value.
pub const ANSWERS: &str = "synod/acme/dns/answer/";

/// Returns the path of the secret file with a zone's token.
pub fn token_file(zone: &str) -> String {
    format!(".dns/{zone}")
}
