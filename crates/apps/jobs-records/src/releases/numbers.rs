//! Reads the number by which a user names an earlier state of one service.
//!
//! **Invariant**: a number that a script has taken from the job API's field `version` selects that
//! version, or is refused. It never selects another spec.

use crate::JobRecord;
use serde::{Deserialize, Serialize};
use std::str::FromStr;

/// An earlier state of a service.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Goal {
    /// The service's spec in this release of its application.
    Release(u64),
    Version(u64),
}

/// A number as a user has typed it: `4`, `r4` or `v4`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Number {
    Plain(u64),
    Exact(Goal),
}

impl FromStr for Number {
    type Err = String;

    fn from_str(text: &str) -> Result<Number, String> {
        let number = match text.split_at_checked(1) {
            Some(("r", digits)) => digits.parse().map(Goal::Release).map(Number::Exact),
            Some(("v", digits)) => digits.parse().map(Goal::Version).map(Number::Exact),
            _ => text.parse().map(Number::Plain),
        };
        number.map_err(|_| "expected the number of a release, from `synod releases`".into())
    }
}

impl Number {
    /// Returns the number for a whole application, which has nothing but releases.
    pub fn release(self) -> u64 {
        let (Number::Plain(number) | Number::Exact(Goal::Release(number) | Goal::Version(number))) =
            self;
        number
    }

    /// Returns what the number means for a service. Fails if it could mean two specs.
    pub fn goal_for(self, record: &JobRecord) -> Result<Goal, String> {
        let number = match self {
            Number::Exact(goal) => return Ok(goal),
            Number::Plain(number) => number,
        };

        let release = record.release_of(number);
        if number > record.rollout.newest_version() || release == Some(number) {
            return Ok(Goal::Release(number));
        }

        let has_releases = record.versions().iter().any(|kept| record.release_of(kept.0).is_some());
        if !has_releases {
            return Ok(Goal::Version(number));
        }

        let name = &record.job.name;
        let other = release.map_or(format!("v{number}"), |release| format!("r{release}"));
        Err(format!(
            "nothing was changed, because {number} is ambiguous for {name}. For release {number}, write r{number}. \
             For the `version` {number} of a script, write {other}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Job;

    /// Returns a service whose versions, from 1 on, come from these releases.
    fn service(releases: &[u64]) -> JobRecord {
        let mut record = JobRecord::default();
        for (index, release) in releases.iter().enumerate() {
            let job = Job { command: vec![index.to_string()], ..Job::service("web") };
            record = match index {
                0 => JobRecord::from_submission(&job, None, 1),
                _ => record.with_update(&job, false, 1),
            };
            record.rollout.complete(&job);
            record.rollout.origin.as_mut().unwrap().release = *release;
        }
        record
    }

    fn read(releases: &[u64], text: &str) -> Result<Goal, String> {
        text.parse::<Number>()?.goal_for(&service(releases))
    }

    #[test]
    fn number_is_a_release_unless_it_could_be_another_version() {
        assert_eq!(read(&[1, 2, 3], "2"), Ok(Goal::Release(2)));
        assert_eq!(read(&[1, 5, 7], "5"), Ok(Goal::Release(5)));
        assert_eq!(read(&[1, 5, 7], "r2"), Ok(Goal::Release(2)));

        let refusal = read(&[1, 5, 7], "2").unwrap_err();
        assert!(refusal.contains("write r2.") && refusal.ends_with("write r5"), "{refusal}");
    }

    #[test]
    fn versions_without_a_release_stay_within_reach() {
        assert_eq!(read(&[0, 0, 0], "2"), Ok(Goal::Version(2)));
        assert!(read(&[0, 0, 2], "2").unwrap_err().ends_with("write v2"));
        assert_eq!(read(&[0, 0, 2], "v2"), Ok(Goal::Version(2)));
        assert!(read(&[1], "web").is_err());
    }
}
