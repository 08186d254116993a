//! Matches events to watches and dispatches them.

pub(crate) mod dispatcher;
pub(crate) mod index;
pub(crate) mod recent;
