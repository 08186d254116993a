//! Keeps a rollback from publishing a fixed port that has been closed since. No route protects one.
//!
//! Throughout, `serving` has the specs whose ports count as open, with each job's newest first.

use super::RouteNote;
use crate::{Job, JobError, JobRecord, Port, RELAY_PORT};
use core::net::IpAddr;

impl JobRecord {
    /// Returns its spec, and the one that an unfinished update is replacing.
    pub fn serving_specs(&self) -> Vec<&Job> {
        let previous = self.rollout.previous.as_ref().filter(|_| self.rollout.in_progress);
        [&self.job].into_iter().chain(previous.map(|version| &version.job)).collect()
    }
}

fn address(job: &Job, port: &Port) -> Option<IpAddr> {
    job.isolation.as_ref()?.addresses.get(&port.name).copied()
}

/// Returns the container's TCP and UDP ports behind a published one.
fn targets(job: &Job, port: &Port) -> Option<[Option<u16>; 2]> {
    let isolation = job.isolation.as_ref()?;
    Some([&isolation.published, &isolation.published_udp].map(|map| map.get(&port.name).copied()))
}

fn ports(job: &Job) -> impl Iterator<Item = &Port> {
    job.extras.ports.iter().filter(|port| port.name != RELAY_PORT)
}

fn closed<'a>(serving: &[&Job], spec: &'a Job) -> Vec<&'a Port> {
    let is_closed = |port: &&Port| {
        let wanted = address(spec, port);
        let is_open = serving.iter().any(|job| {
            let mut same = ports(job).filter(|open| open.number == port.number);
            same.any(|open| address(job, open).is_none_or(|bound| Some(bound) == wanted))
        });
        port.number.is_some() && !is_open && !wanted.is_some_and(|wanted| wanted.is_loopback())
    };
    ports(spec).filter(is_closed).collect()
}

fn describe(serving: &[&Job], spec: &Job, widens: bool) -> Vec<RouteNote> {
    let verb = if widens { "publishes" } else { "does not publish" };
    let numbers = closed(serving, spec).into_iter().filter_map(|port| port.number);
    let texts = numbers.map(|number| format!("{} {verb} port {number} again", spec.name));
    texts.map(|text| RouteNote { route: String::new(), text, widens }).collect()
}

/// Describes the closed ports that `spec` publishes.
pub fn opened_ports(serving: &[&Job], spec: &Job) -> Vec<RouteNote> {
    describe(serving, spec, true)
}

/// Says that those ports stay closed.
pub fn withheld_ports(serving: &[&Job], spec: &Job) -> Vec<RouteNote> {
    describe(serving, spec, false)
}

/// Returns `spec` without its closed ports, or `None` if it has none. A running port to the same port
/// of the container takes the place of each. Fails if the service could not work that way.
pub fn keep_ports_closed(serving: &[&Job], spec: &Job) -> Result<Option<Job>, JobError> {
    let closed = closed(serving, spec);
    let Some(&first_closed) = closed.first() else { return Ok(None) };
    let running = serving.iter().copied().find(|job| job.name == spec.name);

    let mut narrow = spec.clone();
    for port in closed {
        close(&mut narrow, port, running);
    }

    // The balancers use the first port.
    let first_name = |job: &Job| ports(job).next().map(|port| port.name.clone());
    let is_cut_off = spec.isolation.is_some()
        && ports(spec).next() == Some(first_closed)
        && running.is_some_and(|running| first_name(running) != first_name(&narrow));
    if is_cut_off || narrow.validate().is_err() && spec.validate().is_ok() {
        return Err(JobError::Invalid(format!(
            "nothing was changed, because the earlier release of {} needs port {}, which has been closed since; a rollback with --widen-access publishes it again",
            spec.name,
            first_closed.number.unwrap_or_default()
        )));
    }

    Ok(Some(narrow))
}

fn close(spec: &mut Job, port: &Port, running: Option<&Job>) {
    let wanted = targets(spec, port);
    let own = &mut spec.extras.ports;
    let Some(index) = own.iter().position(|other| other == port) else { return };

    // A plain program finds its port by name.
    let Some(isolation) = &mut spec.isolation else {
        let current = running.and_then(|job| ports(job).find(|other| other.name == port.name));
        own[index].number = current.and_then(|current| current.number);
        return;
    };

    own.remove(index);
    let tcp = isolation.published.remove(&port.name);
    let udp = isolation.published_udp.remove(&port.name);
    isolation.addresses.remove(&port.name);

    let Some(running) = running else { return };
    let successor = ports(running)
        .find(|new| targets(running, new) == wanted && own.iter().all(|kept| kept.name != new.name))
        .cloned();

    if let Some(successor) = successor {
        let name = || successor.name.clone();
        isolation.published.extend(tcp.map(|target| (name(), target)));
        isolation.published_udp.extend(udp.map(|target| (name(), target)));
        isolation.addresses.extend(address(running, &successor).map(|bound| (name(), bound)));
        own.insert(index, successor);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Isolation;

    fn publishing(pairs: &[(u16, u16)]) -> Job {
        let mut job = Job::default();
        let mut isolation = Isolation::default();
        for &(number, target) in pairs {
            job.extras.ports.push(Port { name: format!("p{number}"), number: Some(number) });
            isolation.published.insert(format!("p{number}"), target);
        }
        Job { isolation: Some(isolation), ..job }
    }

    #[test]
    fn earlier_version_gets_the_running_ports_if_it_can_serve_them() {
        let earlier = publishing(&[(8080, 80), (5005, 5005)]);
        let mut local = earlier.clone();
        local.isolation.as_mut().unwrap().addresses.insert("p5005".into(), [127, 0, 0, 1].into());

        for running in [publishing(&[]), publishing(&[(8080, 80)]), publishing(&[(81, 80)]), local]
        {
            assert_eq!(keep_ports_closed(&[&running], &earlier).unwrap().as_ref(), Some(&running));
        }
        assert_eq!(keep_ports_closed(&[&earlier], &earlier).unwrap(), None);
        assert!(keep_ports_closed(&[&publishing(&[(81, 3000)])], &earlier).is_err());
    }
}
