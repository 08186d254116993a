//! The version of a cluster, and of the programs in it.
//!
//! A cluster's version is the number of its latest migration. It rises once all nodes run a program that
//! has that migration, and never falls.

use std::fmt;

/// A cluster version, or the newest one that a program supports.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Version(pub u32);

impl Version {
    /// This program's version.
    pub const CURRENT: Version = Version(15);
    /// The version from which the variables and arguments of jobs are sealed.
    pub const SEALED_SPECS: Version = Version(14);
    /// The version from which the records of jobs are stored with types in place of marks.
    pub const TYPED_RECORDS: Version = Version(15);
    /// The oldest version whose nodes may share a cluster with this program.
    pub const PREVIOUS: Version = Version(12);
    /// The version of a cluster that has never stored one.
    pub const UNRECORDED: Version = Version(12);
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
