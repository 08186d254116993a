//! Who asks for something, what he needs for it before its keys are known, and of what kind a refusal is.

use crate::UserId;
use std::sync::Arc;
use synod_mvcc::Right;

/// On whose behalf something is done. No name can stand for the node itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Who {
    /// Nobody is known.
    #[default]
    Nobody,
    /// A user.
    User(UserId),
    /// A member of the cluster.
    Member,
}

impl Who {
    /// The user's name, if it is one.
    pub fn user(&self) -> Option<&Arc<str>> {
        match self {
            Who::User(id) => Some(id.name()),
            Who::Nobody | Who::Member => None,
        }
    }
}

/// What somebody needs to ask for something, before its keys are known.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Need {
    /// Anybody may.
    Nothing,
    /// A user; the keys are checked where they are known.
    User,
    /// The role `root`.
    Root,
    /// This right on a key that holds no data, but stands for an API.
    Api(&'static str, Right),
}

impl Need {
    /// To see how a node is.
    pub const SEE_NODE: Need = Need::Api("synod/api/metrics", Right::Read);
    /// To query series.
    pub const READ_SERIES: Need = Need::Api("synod/api/series", Right::Read);
    /// To push series.
    pub const WRITE_SERIES: Need = Need::Api("synod/api/series", Right::Write);
    /// To see jobs, and what they print.
    pub const SEE_JOBS: Need = Need::Api(crate::JOBS, Right::Read);
}

/// What a caller can do about an error: the codes that APIs have for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// Ask for something else: this can never be done.
    InvalidArgument,
    /// Ask for something in range.
    OutOfRange,
    /// What it names is not there.
    NotFound,
    /// What it would make is there.
    AlreadyExists,
    /// Whoever asks may not.
    PermissionDenied,
    /// Whoever asks has to log in again.
    Unauthenticated,
    /// Something has to change first.
    FailedPrecondition,
    /// Somebody else has it.
    Aborted,
    /// A limit is reached.
    ResourceExhausted,
    /// Ask again, or another member.
    Unavailable,
    /// Its time was up.
    DeadlineExceeded,
    /// Data are damaged.
    DataLoss,
    /// etcd's clients know it by its words alone.
    Unknown,
    /// A bug.
    Internal,
}
