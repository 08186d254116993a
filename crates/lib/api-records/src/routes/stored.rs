//! Reads stored routes.
//!
//! **Invariant**: an unreadable route may be any team's, and may have any restriction. It therefore keeps
//! its host until it is removed.

use super::{ROUTES, RouteTarget, host_of};
use crate::console::ROUTE_VALUE;
use std::collections::BTreeMap;
use synod_facts::{Record, Schema, Table, Unreadable, if_readable};

const TABLE: Table<RouteTarget> = Table::new(ROUTES);

pub const ROUTE_SCHEMA: Schema = Schema { prefix: ROUTES, can_read };

fn can_read(value: &[u8]) -> bool {
    value == ROUTE_VALUE || if_readable::<RouteTarget>(value).is_some()
}

/// Decodes a route's target. The console's route has none, and [its own rules](crate::console::check_route).
pub fn read_route(route: &str, value: Option<&[u8]>) -> Record<RouteTarget> {
    TABLE.read(route, value.filter(|value| *value != ROUTE_VALUE))
}

/// Routes by name, without the console's.
pub struct StoredRoutes {
    pub readable: BTreeMap<String, RouteTarget>,
    unreadable: Vec<(String, Unreadable)>,
}

impl StoredRoutes {
    pub fn new(pairs: &mut dyn Iterator<Item = (&[u8], &[u8])>) -> StoredRoutes {
        let listing = TABLE.list(&mut pairs.filter(|(_, value)| *value != ROUTE_VALUE));
        StoredRoutes {
            readable: listing.present.into_iter().collect(),
            unreadable: listing.unreadable,
        }
    }

    /// Fails if one of a host's routes cannot be read.
    pub fn check_host(&self, host: &str) -> Result<(), Unreadable> {
        match self.unreadable.iter().find(|(route, _)| host_of(route) == host) {
            Some((_, record)) => Err(record.clone()),
            None => Ok(()),
        }
    }

    /// Fails if a change gives a service a route on a host that has an unreadable one.
    pub fn check_claims(
        &self,
        changes: &BTreeMap<String, Option<RouteTarget>>,
    ) -> Result<(), Unreadable> {
        for (route, target) in changes {
            let Some(target) = target else { continue };
            if self.readable.get(route).is_none_or(|old| old.service != target.service) {
                self.check_host(host_of(route))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_route_keeps_its_host_and_no_other() {
        let pairs: [(&[u8], &[u8]); 3] = [
            (b"synod/route/a.test/admin", b"{"),
            (b"synod/route/a.test/open", br#"{"service":"web"}"#),
            (b"synod/route/console.test", ROUTE_VALUE),
        ];
        let routes = StoredRoutes::new(&mut pairs.into_iter());
        let allows = |route: &str, service: Option<&str>| {
            let target =
                service.map(|name| RouteTarget { service: name.into(), ..Default::default() });
            routes.check_claims(&BTreeMap::from([(route.to_owned(), target)])).is_ok()
        };

        for route in ["a.test", "a.test/admin", "a.test/admin/users", "a.test/open", "tls:a.test"] {
            assert!(!allows(route, Some("other")), "{route}");
        }
        assert!(allows("a.test/open", Some("web")));
        assert!(allows("a.test/admin", None));
        assert!(allows("b.test", Some("other")));
        assert_eq!(routes.check_host("console.test"), Ok(()));
    }
}
