//! The messages, client stubs and server traits of etcd's v3 API and Synod's own, generated from
//! `proto/`. After a change there, run `cargo xtask proto`.
//!
//! **Why a crate**: the servers and the clients share it, and its slow compilation is paid once.
//!
//! **Must not know**: anything of Synod.

#![allow(clippy::all)]

/// Pairs and events.
pub mod mvccpb {
    include!("generated/mvccpb.rs");
}
/// Users, roles and permissions.
pub mod authpb {
    include!("generated/authpb.rs");
}
/// The main interface.
pub mod etcdserverpb {
    include!("generated/etcdserverpb.rs");
}
/// Locks.
pub mod v3lockpb {
    include!("generated/v3lockpb.rs");
}
/// Elections.
pub mod v3electionpb {
    include!("generated/v3electionpb.rs");
}

/// Synod's own: sessions, locks and small files.
pub mod synod {
    /// Its first version.
    pub mod v1 {
        include!("generated/synod.v1.rs");
    }
}
/// Health checks.
pub mod healthpb {
    include!("generated/grpc.health.v1.rs");
}

/// These have a password or a token in them: only their names are printed.
macro_rules! printed_by_name {
    ($($message:path),* $(,)?) => {
        $(impl std::fmt::Debug for $message {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(stringify!($message))
            }
        })*
    };
}

printed_by_name!(
    authpb::User,
    etcdserverpb::AuthenticateRequest,
    etcdserverpb::AuthenticateResponse,
    etcdserverpb::AuthUserAddRequest,
    etcdserverpb::AuthUserChangePasswordRequest,
);

/// The encoded `FileDescriptorSet` of all of the above (for JSON and reflection).
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");

#[cfg(test)]
mod tests {
    use super::etcdserverpb as pb;

    #[test]
    fn passwords_and_tokens_are_not_printed() {
        let secret = || "hush".to_owned();
        let login = pb::AuthenticateRequest { password: secret(), ..Default::default() };
        let add = pb::AuthUserAddRequest { password: secret(), ..Default::default() };
        let change = pb::AuthUserChangePasswordRequest { password: secret(), ..Default::default() };
        let answer = pb::AuthenticateResponse { token: secret(), ..Default::default() };
        let user = super::authpb::User { password: "hush".into(), ..Default::default() };
        let debug_output = format!("{login:?} {add:?} {change:?} {answer:?} {user:?}");
        assert!(
            debug_output.contains("AuthenticateRequest") && !debug_output.contains("hush"),
            "{debug_output}"
        );
    }
}
