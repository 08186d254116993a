//! Fits a container's `ulimits` to a machine that may not raise its own, such as one that is itself a
//! container. The runtime would refuse to start it there.

use rustix::process::{Resource, getrlimit};
use rustix::thread::{CapabilitySet, capabilities};
use synod_oci::{ContainerOptions, Ulimit};

/// The limits that files raise as a precaution.
const RESOURCES: [(&str, Resource); 3] =
    [("memlock", Resource::Memlock), ("nofile", Resource::Nofile), ("nproc", Resource::Nproc)];

fn capped(limit: Ulimit, maximum: i64) -> Ulimit {
    let cap = |value: i64| if value < 0 { maximum } else { value.min(maximum) };
    Ulimit { soft: cap(limit.soft), hard: cap(limit.hard) }
}

/// Returns the options with the limits that this process can grant.
pub(crate) fn attainable(container: &str, options: &ContainerOptions) -> ContainerOptions {
    let mut options = options.clone();
    if capabilities(None).is_ok_and(|own| !own.effective.contains(CapabilitySet::SYS_RESOURCE)) {
        for (ulimit, resource) in RESOURCES {
            if let Some(limit) = options.ulimits.get_mut(ulimit)
                && let Some(Ok(maximum)) = getrlimit(resource).maximum.map(i64::try_from)
                && capped(*limit, maximum) != *limit
            {
                let error = format!("{container}: this machine limits {ulimit} to {maximum}");
                tracing::warn!(error, "lowering a container's ulimit");
                *limit = capped(*limit, maximum);
            }
        }
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_only_ever_lowered() {
        assert_eq!(capped(Ulimit { soft: 10, hard: 900 }, 100), Ulimit { soft: 10, hard: 100 });
        assert_eq!(capped(Ulimit { soft: 0, hard: -1 }, 100), Ulimit { soft: 0, hard: 100 });
    }
}
