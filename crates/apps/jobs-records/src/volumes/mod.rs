//! Volumes: their nodes, their backups and loads, their moves and their orphans.

pub mod coverage;
pub mod databases;
pub mod dump_scope;
pub mod load;
pub mod operations;
pub mod orphans;
pub mod pairing;
pub mod patroni;
pub mod placement;
pub mod postgres_major;
pub mod postgres_upgrade;
pub mod replicas;
pub mod sequence_state;
pub mod standby;
pub mod stateful;
pub mod status;
pub mod switch;
pub mod trial;
pub mod wal_archive;
