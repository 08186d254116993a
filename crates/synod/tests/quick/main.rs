//! What `cargo xtask test` runs with real processes: few and quick.

#[path = "../cluster/common/mod.rs"]
mod common;
mod error_phrases;
mod etcdctl;
mod first_words;
mod logs;
mod manual;
mod matrix;
mod moves;
mod mutations;
mod node;
mod object_keys;
mod older;
mod pages;
mod python;
mod sealing;
mod secure;
mod up;
mod who;
mod zookeeper;
