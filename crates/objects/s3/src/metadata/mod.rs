//! Object and bucket metadata in the keyspace: its schema, commits and versions.

pub(crate) mod commit;
pub(crate) mod keyspace;
pub(crate) mod version_cursor;
pub(crate) mod versioning;
