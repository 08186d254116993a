//! The node agent: starts, supervises and adopts tasks.

pub(crate) mod adopt;
pub mod cgroups;
pub(crate) mod container;
pub(crate) mod directory;
pub mod exec;
pub(crate) mod fingerprint;
pub(crate) mod health;
pub(crate) mod isolated;
pub(crate) mod launch;
pub(crate) mod load_gate;
pub(crate) mod machine_settings;
pub(crate) mod main_process;
pub mod output;
pub(crate) mod peers;
pub(crate) mod process_stats;
pub(crate) mod reconciler;
pub(crate) mod registration;
pub mod run_as;
pub mod shim;
pub(crate) mod shim_handle;
pub(crate) mod start_queue;
pub(crate) mod task_health;
pub(crate) mod task_runner;
pub(crate) mod task_usage;
pub(crate) mod volumes;
