//! The API's limits. `docs/reference/limits.md` lists them.

use std::time::Duration;

/// The size of a key.
pub const KEY_BYTES_MAX: usize = 8 << 10;
/// The size of a value, as in Consul.
pub const VALUE_BYTES_MAX: usize = 512 << 10;
/// The operations of a transaction, as in Consul.
pub const TXN_OPS_MAX: usize = 128;
/// The body size of a transaction. The largest value fits in base64.
pub const TXN_BYTES_MAX: usize = 1 << 20;
/// The keys that one request reads.
pub const READ_KEYS_MAX: usize = 100_000;
/// The bytes that one request reads.
pub const READ_BYTES_MAX: usize = 64 << 20;
/// The sessions of a cluster.
pub const SESSIONS_MAX: usize = 10_000;
/// The sessions of one user other than root.
pub const USER_SESSIONS_MAX: usize = 2_500;
/// The body of a request that creates a session.
pub const SESSION_BYTES_MAX: usize = 2 << 10;
/// The blocking queries that wait on one node.
pub const BLOCKING_QUERIES_MAX: i64 = 20_000;
/// The time that a blocking query waits, as in Consul.
pub const WAIT_MAX: Duration = Duration::from_secs(600);
/// The shortest TTL of a session, as in Consul.
pub const TTL_MIN: Duration = Duration::from_secs(10);
/// The longest TTL of a session, as in Consul.
pub const TTL_MAX: Duration = Duration::from_secs(24 * 3_600);
/// The longest lock delay. Consul shortens longer ones, too.
pub const LOCK_DELAY_MAX: Duration = Duration::from_secs(60);
/// How long a write keeps retrying after conflicts with other writes.
pub const CONFLICT_TIMEOUT: Duration = Duration::from_secs(5);
/// The body of a request that changes the catalog.
pub const CATALOG_BODY_BYTES_MAX: usize = 256 << 10;
/// The stored definition of a node, a service or a check. A full node stays below [`READ_BYTES_MAX`].
pub const RECORD_BYTES_MAX: usize = 16 << 10;
/// The output size of a check, as in Consul. Longer output is truncated.
pub const OUTPUT_BYTES_MAX: usize = 4 << 10;
/// The nodes of the catalog.
pub const NODES_MAX: usize = 5_000;
pub const NODE_NAME_BYTES_MAX: usize = 256;
pub const NODE_SERVICES_MAX: usize = 1_000;
pub const NODE_CHECKS_MAX: usize = 2_000;
/// The shortest interval of an HTTP or TCP check, as in Consul. A shorter one is raised.
pub const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The shortest `DeregisterCriticalServiceAfter`, as in Consul. A shorter one is raised.
pub const DEREGISTER_AFTER_MIN: Duration = Duration::from_secs(60);
/// A filter expression.
pub const FILTER_BYTES_MAX: usize = 4 << 10;
