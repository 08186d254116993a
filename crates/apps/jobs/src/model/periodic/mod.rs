//! Jobs that run on a schedule.

pub(crate) mod calendar;
pub(crate) mod cron;
pub(crate) mod schedule;
