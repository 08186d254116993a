//! Persistence of series, the disk space guard and the reporting of rejected samples.

pub(crate) mod disk_guard;
pub(crate) mod persistence;
pub(crate) mod rejections;
