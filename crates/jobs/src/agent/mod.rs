//! The node agent: starts, supervises and adopts tasks.

pub(crate) mod task_runner;
pub(crate) mod registration;
pub mod output;
pub(crate) mod main_process;
pub(crate) mod machine_settings;
pub(crate) mod fingerprint;
pub(crate) mod adopt;
pub(crate) mod shim_handle;
pub mod shim;
pub mod cgroups;
pub(crate) mod container;
pub(crate) mod reconciler;

