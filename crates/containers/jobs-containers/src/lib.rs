//! Runs tasks in container images from Synod's object store.
//!
//! Each layer is unpacked once per node and shared by its images. Each task gets its own writable
//! overlay, and is started by runc or crun.
//!
//! **Invariants**
//! - An image's directory is complete or absent, and exists as long as a task uses it.
//! - A task's mounts disappear when its last process exits, for whatever reason.
//! - An isolated task's network needs only its shim and its node's router, and not the agent.
//!
//! **Where to look**
//! - `unpack.rs`: unpacks layers. `layer_store.rs` shares them between images.
//! - `rootfs.rs`, `mounts.rs`: a task's writable layer, and its mounts. `project_files.rs` updates the volumes
//!   of bind mounts. `file_mounts.rs` and `database_links.rs` show a single file of a volume.
//! - `runtime.rs`: starts the container. `checker.rs` runs its health checks.
//! - `network/`: gives a container its names, and records its calls
//!   (`docs/internals/container-networking.md`). `network/fence.rs` fences it for a failover.
//!
//! **Manual**: `docs/reference/jobs.md#container-images`.
//!
//! **Must not know**: jobs, the scheduler.

mod checker;
mod database_links;
mod exec_dir;
mod file_mounts;
mod health_command;
mod host;
mod image_cache;
mod layer_store;
mod memory_file;
mod mounts;
mod network;
mod project_files;
mod rootfs;
mod runtime;
mod ulimits;
mod unpack;
mod volumes;

pub use checker::run_checker;
pub use exec_dir::{ExecDir, ExecProcess};
pub use image_cache::{Image, ImageCache};
pub use network::{
    Admission, CallOutbox, Calls, ETCD_HOSTS, Endpoint, MethodCalls, NameTable, Network,
    NetworkSpec, S3_HOST, Services, TELEMETRY_HOST, Upstreams, has_balancer_connections, host_name,
    listen_for_telemetry, load_attempts, load_holds, load_statements,
};
pub use network::{Answer, Binding, Bindings, Candidate, EtcSettings};
pub use network::{Destination, FenceLease, Member, Membership, PeerNames, ServiceName, Zone};
pub use project_files::compare_project_files;
pub use rootfs::{exec_in_rootfs, has_written};
pub use runtime::{ContainerRuntime, ContainerTask, find_init};
pub use unpack::read_in_image;
pub use volumes::expose_dirs;
