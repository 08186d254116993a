//! Black-box tests of the state: against a model, etcd's semantics and known etcd bugs.

mod budget;
mod common;
mod etcd_regressions;
mod large_deletes;
mod model;
mod semantics;
