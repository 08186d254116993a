//! Limits each client's requests with the generic cell rate algorithm. It does no I/O.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

/// Maximum clients that a route tells apart. Any further ones share one allowance.
const CLIENTS_MAX: usize = 65_536;
const OTHERS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
/// The time between two searches for clients that can be forgotten.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the address that stands for a client. A host can choose any address in its IPv6 /64.
pub(super) fn client_id(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V6(address) => Ipv6Addr::from_bits((address.to_bits() >> 64) << 64).into(),
        address => address,
    }
}

pub(crate) struct RateLimiter {
    period: Duration,
    /// The part of the period that one request uses.
    cost: Duration,
    /// When each client has its whole allowance again.
    clients: HashMap<IpAddr, Instant>,
    swept: Option<Instant>,
}

impl RateLimiter {
    pub fn new(count: u32, period: Duration) -> RateLimiter {
        RateLimiter { period, cost: period / count, clients: HashMap::new(), swept: None }
    }

    /// Counts a request, or returns how long the client has to wait.
    pub fn admit(&mut self, client: IpAddr, now: Instant) -> Result<(), Duration> {
        if self.swept.is_none_or(|last| now >= last + SWEEP_INTERVAL) {
            self.swept = Some(now);
            self.clients.retain(|_, rested| *rested > now);
        }
        let client = client_id(client);
        let has_room = self.clients.len() < CLIENTS_MAX || self.clients.contains_key(&client);
        let rested = self.clients.entry(if has_room { client } else { OTHERS }).or_insert(now);
        let next = now.max(*rested) + self.cost;
        let limit = now + self.period;
        if next > limit {
            return Err(next - limit);
        }
        *rested = next;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn client_gets_a_burst_and_then_a_steady_rate() {
        let mut limiter = RateLimiter::new(2, MINUTE);
        let start = Instant::now();
        for (client, second, wait) in [
            ("fd00::1", 0, None),
            ("fd00::2", 0, None),
            ("fd00::3", 10, Some(20)),
            ("fd01::1", 10, None),
            ("fd00::1", 30, None),
            ("fd00::1", 30, Some(30)),
        ] {
            let admitted =
                limiter.admit(client.parse().unwrap(), start + Duration::from_secs(second));
            assert_eq!(admitted.err(), wait.map(Duration::from_secs), "{client} at {second}");
        }
    }

    #[test]
    fn many_clients_take_bounded_memory() {
        let mut limiter = RateLimiter::new(1, MINUTE);
        let now = Instant::now();
        let clients = (1..CLIENTS_MAX as u32 + 9).map(Ipv4Addr::from_bits);
        let admitted = clients.filter(|one| limiter.admit((*one).into(), now).is_ok()).count();
        assert_eq!([admitted, limiter.clients.len()], [CLIENTS_MAX + 1; 2]);
        assert_eq!((limiter.admit(OTHERS, now + MINUTE), limiter.clients.len()), (Ok(()), 1));
    }
}
