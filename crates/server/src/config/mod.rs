//! Settings from files, variables and etcd's flags, and their validation.

pub(crate) mod env_vars;
pub mod toml_file;
pub(crate) mod url_lists;
pub(crate) mod etcd_flags;
pub(crate) mod etcd_file;
pub(crate) mod bootstrap;

