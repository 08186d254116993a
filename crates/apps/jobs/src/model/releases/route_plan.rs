//! Decides what a release does to each route, given what people have changed by hand.
//!
//! **Invariants**
//! - Only a route that the deployed file names loses a restriction, or a change by hand.
//! - Unasked, a rollback opens only the ports that the unfinished release before it has closed.
//! - The decisions are written into the release's content too, so a leader that does not know
//!   [`RouteEdit`] carries them out.

use super::access::{
    ACCESS_OPTIONS, ALLOW, AUTH_PATHS, BASIC_AUTH, RouteNote, STAFF, compare_options, label,
    loosened_limits, protect_paths, without_widening,
};
use super::archive::{Archive, read_prefix};
use super::closed_ports::{keep_ports_closed, opened_ports, withheld_ports};
use super::record::RouteEdit;
use super::routes::{StoredRoute, host_of, option_hash, set_option, unreadable};
use super::{Action, Cluster, Content, Route, RouteOptions, RunState, Target};
use crate::model::history::{History, Kind};
use crate::model::spec::routed::{HTTPS, TLS_ROUTE, port_of_route};
use crate::model::state::records::decode;
use crate::{Job, JobError};
use std::collections::{BTreeMap, BTreeSet};
use synod_kv_coordination::{CONSOLE_ROUTE, ROUTES};

/// Where the routes of a release come from.
pub(super) enum RouteSource {
    /// A file names these. The others are only carried along.
    Declared(BTreeSet<String>),
    Rollback {
        widen_access: bool,
    },
}

struct RoutePlanner<'a> {
    cluster: Cluster<'a>,
    archive: Archive<'a>,
    target: &'a mut Target,
    history: History,
    /// The stored routes to the application's services.
    live: &'a BTreeMap<String, StoredRoute>,
    /// The names of all other stored routes, including unreadable ones.
    foreign: BTreeSet<String>,
    edits: BTreeMap<String, RouteEdit>,
    notes: Vec<RouteNote>,
    may_widen: bool,
    has_withheld: bool,
}

fn option_names(first: &RouteOptions, second: &RouteOptions) -> BTreeSet<String> {
    first.keys().chain(second.keys()).cloned().collect()
}

impl Cluster<'_> {
    /// Adjusts a release's routes, and records in the target what it may change. Returns the effects,
    /// beginning with those that widen access, and whether a rollback has withheld any access.
    pub(super) fn resolve_routes(
        &self,
        application: &str,
        target: &mut Target,
        content: &mut Content<Job>,
        source: &RouteSource,
    ) -> Result<(Vec<RouteNote>, bool), JobError> {
        let mut live = BTreeMap::new();
        let mut foreign = BTreeSet::new();
        for (key, entry) in read_prefix(self.read, ROUTES)? {
            let name = String::from_utf8_lossy(&key[ROUTES.len()..]).into_owned();
            let is_own = |route: &StoredRoute| {
                let holder = self.jobs.record(&route.service);
                holder.is_some_and(|holder| holder.job.belongs_to(application))
                    || content.service(&route.service).is_some()
                    || target.routes.get(&name).is_some_and(|own| own.service == route.service)
            };
            let route = decode::<StoredRoute>(&entry.value);
            if route.is_none() && entry.value != CONSOLE_ROUTE && target.routes.contains_key(&name)
            {
                return Err(unreadable(&name));
            }

            if let Some(route) = route.filter(is_own) {
                live.insert(name, route);
            } else {
                foreign.insert(name);
            }
        }

        target
            .withdrawn_claims
            .retain(|name, _| !live.contains_key(name) && !foreign.contains(name));

        let mut planner = RoutePlanner {
            cluster: *self,
            archive: Archive { read: self.read, application },
            target,
            history: History::read(self.read, application)?,
            live: &live,
            foreign,
            edits: BTreeMap::new(),
            notes: Vec::new(),
            may_widen: !matches!(source, RouteSource::Rollback { widen_access: false }),
            has_withheld: false,
        };
        planner.record_manual_options();
        planner.record_withdrawals()?;
        match source {
            RouteSource::Declared(names) => planner.deploy(&mut content.routes, names)?,
            RouteSource::Rollback { .. } => planner.roll_back(content)?,
        }

        planner.target.route_edits = Some(planner.edits);
        planner.notes.sort_by_key(|note| !note.widens);
        Ok((planner.notes, planner.has_withheld))
    }

    /// Returns what a rollback to a release's content would do to the routes.
    pub fn preview_route_rollback(
        &self,
        application: &str,
        mut content: Content<Job>,
    ) -> Result<Vec<RouteNote>, JobError> {
        let stored = self.jobs.targets.get(application);
        let mut target =
            stored.ok_or_else(|| JobError::NotFound(application.into()))?.record.clone();
        let source = RouteSource::Rollback { widen_access: false };
        let (mut notes, _) =
            self.resolve_routes(application, &mut target, &mut content, &source)?;

        for change in self.route_changes(application, &target, &content)? {
            if change.to.is_none() {
                notes.push(RouteNote {
                    route: change.route,
                    text: "is removed".into(),
                    widens: false,
                });
            }
        }

        Ok(notes)
    }
}

impl<'a> RoutePlanner<'a> {
    fn note(&mut self, route: &str, text: impl Into<String>) {
        self.notes.push(RouteNote { route: route.into(), text: text.into(), widens: false });
    }

    fn warn(&mut self, route: &str, text: String) {
        self.notes.push(RouteNote { route: route.into(), text, widens: true });
    }

    fn withhold(&mut self, route: &str, text: &str) {
        self.has_withheld = true;
        self.note(route, text);
    }

    /// Sets the claim to a route aside, so that the release leaves the host's certificate alone.
    fn suspend_claim(&mut self, name: &str) {
        let claim = self.target.routes.remove(name);
        let claim = claim.filter(|claim| claim.certificate && !self.foreign.contains(name));
        self.target.withdrawn_claims.extend(claim.map(|claim| (name.to_owned(), claim)));
    }

    fn is_manual(&self, route: &str, option: &str) -> bool {
        self.target.manual_options.get(route).is_some_and(|options| options.contains_key(option))
    }

    /// Says who has changed an option by hand, if the history knows.
    fn signature(&self, route: &str, option: &str) -> String {
        let last = self.history.last_setting(Kind::Route, route, option);
        let manual = last.filter(|last| last.is_manual);
        manual.map_or(String::new(), |last| format!(" (made {})", last.signature()))
    }

    fn record_manual_options(&mut self) {
        let mut known = std::mem::take(&mut self.target.manual_options);
        for (name, live) in self.live {
            let mut manual = known.remove(name).unwrap_or_default();
            manual.retain(|option, hash| *hash == option_hash(&live.options, option));

            let written = self.target.routes.get(name).map(|own| own.options.clone());
            let written = written.unwrap_or_default();
            for option in option_names(&written, &live.options) {
                if written.get(&option) != live.options.get(&option) {
                    manual.insert(option.clone(), option_hash(&live.options, &option));
                }
            }

            if !manual.is_empty() {
                self.target.manual_options.insert(name.clone(), manual);
            }
        }
    }

    /// Records the routes that were removed by hand, for as long as a kept release has them.
    fn record_withdrawals(&mut self) -> Result<(), JobError> {
        let known = std::mem::take(&mut self.target.withdrawn_routes);
        let mut missing = BTreeSet::from_iter(known.iter().chain(self.target.routes.keys()));
        missing.retain(|name| !self.live.contains_key(*name));

        let mut withdrawn = BTreeSet::new();
        for (age, outcome) in self.target.outcomes().enumerate() {
            if missing.is_empty() {
                break;
            }

            let routes = self.archive.release(outcome.number)?.content.routes;
            withdrawn.extend(routes.into_keys().filter(|name| missing.remove(name)));
            if age == 0 {
                // The newest release may have freed a port itself, and then failed.
                missing.retain(|name| port_of_route(name).is_none() || known.contains(*name));
            }
        }

        self.target.withdrawn_routes = withdrawn;
        Ok(())
    }

    /// Lets the release give a route this service and these options, and describes the change.
    fn edit(&mut self, name: &str, service: &str, options: &RouteOptions) {
        let live = self.live.get(name);
        let old = live.map(|live| live.options.clone()).unwrap_or_default();
        if let Some(live) = live {
            if live.service != service {
                self.note(name, format!("leads to {service} instead of {}", live.service));
            } else if old == *options {
                return;
            }
            self.notes.extend(compare_options(name, &old, options));
        }

        let mut edit = RouteEdit { creates: live.is_none(), options: BTreeMap::new() };
        for option in option_names(&old, options) {
            if old.get(&option) != options.get(&option) {
                edit.options.insert(option.clone(), option_hash(&old, &option));
            }
        }
        self.edits.insert(name.to_owned(), edit);
    }

    fn deploy(
        &mut self,
        routes: &mut BTreeMap<String, Route>,
        declared: &BTreeSet<String>,
    ) -> Result<(), JobError> {
        for (name, mut route) in std::mem::take(routes) {
            if declared.contains(&name) {
                self.declare(&name, &route);
            } else if !self.carry(&name, &mut route)? {
                continue;
            }
            routes.insert(name, route);
        }

        Ok(())
    }

    /// Plans a route that the file names. Other options than the file's stay if they were set by hand.
    fn declare(&mut self, name: &str, route: &Route) {
        let service = &route.service;
        let Some(live) = self.live.get(name) else {
            if self.target.withdrawn_routes.contains(name) {
                self.warn(name, format!("was removed by hand, and leads to {service} again"));
            } else if self.cluster.jobs.record(service).is_some() {
                self.warn(name, format!("is new, and leads to {service}"));
            }
            return self.edit(name, service, &route.options);
        };

        let mut options = live.options.clone();
        options.retain(|option, _| self.is_manual(name, option));
        for (option, value) in &route.options {
            if live.options.get(option) == Some(value) {
                // The file has caught up, and owns the option from now on.
                if let Some(manual) = self.target.manual_options.get_mut(name) {
                    manual.remove(option);
                }
            } else if self.is_manual(name, option) {
                let made = self.signature(name, option);
                self.note(
                    name,
                    format!("the file replaces a change by hand to `{}`{made}", label(option)),
                );
            }
            options.insert(option.clone(), value.clone());
        }
        if !options.contains_key(BASIC_AUTH) {
            options.remove(AUTH_PATHS);
        }

        self.edit(name, service, &options);
    }

    /// Plans a route that the request does not name. Returns whether the release has it.
    fn carry(&mut self, name: &str, route: &mut Route) -> Result<bool, JobError> {
        // The release takes over what the one that it supersedes has yet to do.
        let is_running = self.target.release.as_ref().is_some_and(|run| run.state.is_active());
        match &self.target.route_edits {
            Some(pending) if is_running && pending.contains_key(name) => {
                self.edits.insert(name.to_owned(), pending[name].clone());
                return Ok(true);
            }
            None if is_running && self.target.routes.get(name) != Some(&*route) => {
                self.declare(name, route);
                return Ok(true);
            }
            _ => {}
        }

        if let Some(live) = self.live.get(name) {
            for option in Vec::from_iter(route.options.keys().cloned()) {
                set_option(&mut route.options, &option, live.options.get(&option).cloned());
            }
            return Ok(true);
        }

        // A failed release has freed the port, and the service has returned to the version that needs it.
        let is_taken = self.target.withdrawn_routes.contains(name) || self.foreign.contains(name);
        if port_of_route(name).is_some() && !is_running && !is_taken {
            return self.reopen(name, route, &BTreeMap::new());
        }

        self.suspend_claim(name);
        Ok(false)
    }

    fn roll_back(&mut self, content: &mut Content<Job>) -> Result<(), JobError> {
        for (name, route) in &self.target.routes {
            if self.target.adopted_routes.contains(name)
                && content.service(&route.service).is_some()
            {
                content.routes.entry(name.clone()).or_insert_with(|| route.clone());
            }
        }

        let serving = self.serving_specs();
        let narrowed = self.decide_ports(content, &serving)?;
        if !self.may_widen {
            self.withhold_routes(content, &serving, narrowed);
        }

        // The routes that exist come first, because those that return must match them.
        let mut staying = self.live.clone();
        staying.retain(|name, _| !self.target.routes.contains_key(name));
        for (name, route) in &mut content.routes {
            if let Some(live) = self.live.get(name) {
                staying.insert(name.clone(), self.revert(name, route, live)?);
            }
        }

        for (name, mut route) in std::mem::take(&mut content.routes) {
            if self.target.withdrawn_routes.contains(&name) {
                self.note(&name, "does not return, because it was removed by hand");
                self.suspend_claim(&name);
            } else if self.live.contains_key(&name) || self.reopen(&name, &mut route, &staying)? {
                content.routes.insert(name, route);
            }
        }

        Ok(())
    }

    /// Returns an existing route to an earlier release's, as far as it may. Returns the result.
    fn revert(
        &mut self,
        name: &str,
        route: &mut Route,
        live: &StoredRoute,
    ) -> Result<StoredRoute, JobError> {
        let mut result = live.clone();
        if let Some(own) = self.target.routes.get(name).filter(|own| own.service != live.service) {
            *route = own.clone();
            self.note(name, format!("still leads to {}, which was set by hand", live.service));
            return Ok(result);
        }

        for option in option_names(&live.options, &route.options) {
            let current = live.options.get(&option);
            let earlier = route.options.get(&option);
            if !self.is_manual(name, &option) {
                set_option(
                    &mut result.options,
                    &option,
                    without_widening(&option, current, earlier),
                );
            } else if current != earlier {
                let made = self.signature(name, &option);
                self.note(name, format!("the change by hand to `{}` stays{made}", label(&option)));
            }
        }
        if self.is_manual(name, AUTH_PATHS) && live.options.contains_key(BASIC_AUTH) {
            protect_paths(&mut result.options, &[&live.options]);
        } else {
            protect_paths(&mut result.options, &[&route.options, &live.options]);
        }
        if !self.may_widen {
            for limit in loosened_limits(&live.options, &result.options) {
                set_option(&mut result.options, limit, live.options.get(limit).cloned());
                set_option(&mut route.options, limit, live.options.get(limit).cloned());
                self.withhold(name, &format!("keeps its `{limit}`, which is stricter"));
            }
        }
        if live.service != route.service {
            result.service.clone_from(&route.service);
            self.inherit_restrictions(name, &route.service, &mut result.options)?;
        }

        self.adopt(name, route, &result.options);
        Ok(result)
    }

    /// Plans the return of a route that a release has removed. Returns whether it may return.
    fn reopen(
        &mut self,
        name: &str,
        route: &mut Route,
        staying: &BTreeMap<String, StoredRoute>,
    ) -> Result<bool, JobError> {
        let mut options = route.options.clone();
        self.inherit_restrictions(name, &route.service, &mut options)?;
        if name.starts_with(TLS_ROUTE) && options.contains_key(BASIC_AUTH) {
            self.note(name, "does not return, because it would bypass the service's passwords");
            return Ok(false);
        }

        // All paths of a host to one service must have the same restrictions.
        for (other, sibling) in staying {
            if host_of(other) == host_of(name) && sibling.service == route.service {
                for option in ACCESS_OPTIONS.into_iter().chain([AUTH_PATHS]) {
                    set_option(&mut options, option, sibling.options.get(option).cloned());
                }
            }
        }

        self.warn(name, format!("leads to {} again", route.service));
        self.adopt(name, route, &options);
        Ok(true)
    }

    /// Adds the restrictions of a service's routes, so that another route does not lead around them.
    fn inherit_restrictions(
        &mut self,
        name: &str,
        service: &str,
        options: &mut RouteOptions,
    ) -> Result<(), JobError> {
        let live = self.live.iter().filter(|(_, route)| route.service == service);
        let mut others = Vec::from_iter(live.map(|(name, to)| (name.clone(), to.options.clone())));
        for outcome in self.target.outcomes() {
            if others.is_empty() {
                let mut routes = self.archive.release(outcome.number)?.content.routes;
                routes.retain(|_, route| route.service == service);
                others.extend(routes.into_iter().map(|(name, route)| (name, route.options)));
            }
        }

        let applicable: &[&str] = match port_of_route(name) {
            Some(_) => &[ALLOW, STAFF],
            None if name.starts_with(TLS_ROUTE) => &[ALLOW, BASIC_AUTH, STAFF],
            None => &ACCESS_OPTIONS,
        };
        let own = options.clone();
        for &option in applicable {
            for (other, theirs) in &others {
                let mut value = without_widening(option, theirs.get(option), options.get(option));
                if let Some(live) = self.live.get(name) {
                    value = without_widening(option, live.options.get(option), value.as_ref());
                }
                set_option(options, option, value);

                if theirs.contains_key(option) && self.is_manual(other, option) {
                    let manual = self.target.manual_options.entry(name.to_owned()).or_default();
                    manual.insert(option.to_owned(), option_hash(options, option));
                }
            }
        }

        let mut sources = vec![&own];
        sources.extend(others.iter().map(|(_, theirs)| theirs));
        sources.extend(self.live.get(name).map(|live| &live.options));
        protect_paths(options, &sources);
        Ok(())
    }

    /// Gives a rollback's route these options in place of the earlier release's.
    fn adopt(&mut self, name: &str, route: &mut Route, options: &RouteOptions) {
        let live = self.live.get(name);
        let written = self.target.routes.get(name);
        let mut earlier = route.options.clone();
        let mut recorded = options.clone();
        for (option, value) in options {
            let is_kept = live.is_some_and(|live| live.options.get(option) == Some(value));
            if is_kept && self.is_manual(name, option) {
                earlier.insert(option.clone(), value.clone());
                if written.is_none_or(|own| !own.options.contains_key(option)) {
                    recorded.remove(option);
                }
            }
        }

        let refused = compare_options(name, options, &earlier).into_iter();
        let refused = Vec::from_iter(refused.filter(|note| note.widens).map(|note| note.text));
        if !refused.is_empty() {
            let refused = refused.join("; ");
            self.note(name, format!("stays restricted. A rollback skips these changes, which need a deployment: {refused}"));
        }

        route.options = recorded;
        self.edit(name, &route.service, options);
    }

    /// Returns the specs whose ports count as open. A release closes none until it has succeeded.
    fn serving_specs(&self) -> Vec<&'a Job> {
        let unfinished =
            self.target.release.as_ref().filter(|run| run.state != RunState::Succeeded);

        let mut specs = Vec::new();
        for record in self.cluster.jobs.jobs_of(self.archive.application) {
            let name = &record.job.name;
            let step = unfinished.and_then(|run| run.step(name));
            if self.target.has_dropped(name) && step.is_none_or(|step| step.action != Action::Stop)
            {
                continue;
            }

            specs.extend(record.serving_specs());
            let origin = record.rollout.origin.as_ref();
            if unfinished.zip(origin).is_some_and(|(run, origin)| origin.batch == run.id) {
                specs.extend(record.specs().nth(1));
            }
        }
        specs
    }

    /// Names the closed ports that return, or takes them out. Returns the services that have lost one.
    fn decide_ports(
        &mut self,
        content: &mut Content<Job>,
        serving: &[&Job],
    ) -> Result<BTreeSet<String>, JobError> {
        let mut narrowed = BTreeSet::new();
        for service in content.services.iter_mut().filter(|service| service.spec.is_lasting()) {
            if self.may_widen {
                self.notes.extend(opened_ports(serving, &service.spec));
            } else if let Some(spec) = keep_ports_closed(serving, &service.spec)? {
                self.notes.extend(withheld_ports(serving, &service.spec));
                self.has_withheld = true;
                service.spec = spec;
                narrowed.insert(service.job.clone());
            }
        }
        Ok(narrowed)
    }

    /// Returns whether a missing route would lead only where its visitors can get already.
    fn is_open(&self, name: &str, route: &Route, serving: &[&Job]) -> bool {
        let Some(number) = port_of_route(name) else {
            return self.live.get(host_of(name)).is_some_and(|whole| {
                whole.service == route.service
                    && loosened_limits(&whole.options, &route.options).is_empty()
            });
        };

        // The spec of an earlier rollback may have the port of a route that it has withheld.
        let is_unfinished = self
            .target
            .release
            .as_ref()
            .is_some_and(|run| run.state != RunState::Succeeded && run.returns_to.is_none());
        let is_public = |spec: &Job| spec.isolation.iter().all(|own| own.addresses.is_empty());
        serving.iter().any(|spec| {
            is_unfinished && spec.has_routed_port(number)
                || spec.has_fixed_port(number) && is_public(spec)
        })
    }

    /// Takes out the routes that a later release has removed. `narrowed` has the services without a port.
    fn withhold_routes(
        &mut self,
        content: &mut Content<Job>,
        serving: &[&Job],
        mut narrowed: BTreeSet<String>,
    ) {
        for (name, route) in std::mem::take(&mut content.routes) {
            let is_decided =
                self.live.contains_key(&name) || self.target.withdrawn_routes.contains(&name);
            if is_decided || self.is_open(&name, &route, serving) {
                content.routes.insert(name, route);
            } else {
                self.withhold(&name, "does not return, because a later release has removed it");
                narrowed.insert(route.service);
            }
        }

        // A site that has moved must not lose both its old address and its new one.
        for (name, route) in self.target.routes.clone() {
            let port = port_of_route(&name).or(name.starts_with(TLS_ROUTE).then_some(HTTPS));
            let can_serve = content.service(&route.service).is_some_and(|service| {
                port.is_none_or(|number| service.spec.has_routed_port(number))
            });
            let would_go = self.live.contains_key(&name) && !content.routes.contains_key(&name);

            if would_go && can_serve && narrowed.contains(&route.service) {
                self.note(&name, "stays, in place of what does not return");
                content.routes.insert(name, route);
            }
        }
    }
}
