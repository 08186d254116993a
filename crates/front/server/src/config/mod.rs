//! Settings from files, variables and etcd's flags, and their validation.

pub(crate) mod bootstrap;
pub(crate) mod env_vars;
pub(crate) mod etcd_file;
pub(crate) mod etcd_flags;
pub(crate) mod origins;
pub(crate) mod preflight;
pub mod toml_file;
pub(crate) mod url_lists;
