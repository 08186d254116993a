//! The state from outside: beside a model of it, by etcd's rules, and by what was found in etcd.

mod budget;
mod common;
mod etcd_regressions;
mod model;
mod semantics;
