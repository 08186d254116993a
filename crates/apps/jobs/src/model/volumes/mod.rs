//! Volumes: their nodes, their backups and loads, their moves and their orphans.

pub(crate) mod backup;
pub(crate) mod databases;
pub(crate) mod flush;
pub(crate) mod load;
pub mod operations;
pub(crate) mod orphans;
pub(crate) mod pairing;
pub(crate) mod patroni;
pub mod placement;
pub mod postgres_major;
pub(crate) mod protection;
pub(crate) mod replicas;
pub mod sequence;
pub mod standby;
pub mod stateful;
pub(crate) mod status;
pub(crate) mod switch;
pub(crate) mod trial;
pub(crate) mod wal_archive;
