//! Who may see and change which documents.

use synod_api_records::monitoring::{DocumentId, Kind};
use synod_diagnose_collector::viewer::allows;
use synod_facts::{Error, ErrorKind};
use synod_jobs_records::DEFAULT_APPLICATION;
use synod_jobs_records::permission_keys::jobs_key;
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{AuthAction, Principal, RequiredAccess};
use synod_kv_state::{AuthStore, KeyPermission};

pub(crate) struct Rights<'a> {
    pub users: &'a AuthStore,
    pub caller: &'a Principal,
}

fn require(is_allowed: bool, reason: &str) -> Result<(), Error> {
    let refusal = || Error::new(ErrorKind::Denied, format!("permission denied: {reason}"));
    is_allowed.then_some(()).ok_or_else(refusal)
}

impl Rights<'_> {
    fn has(&self, access: RequiredAccess) -> bool {
        allows(self.users, self.caller, AuthAction::Call(access))
    }

    fn is_team(&self, application: &str, permission: KeyPermission) -> bool {
        let key = single_key(jobs_key(application));
        allows(self.users, self.caller, AuthAction::Keys(&key, permission))
    }

    /// Checks the right to list an application's documents, or with `None` the cluster's.
    pub fn check_list(&self, application: Option<&str>) -> Result<(), Error> {
        let is_own = |name| name != DEFAULT_APPLICATION && self.is_team(name, KeyPermission::Read);
        require(
            self.has(RequiredAccess::READ_SERIES) || application.is_some_and(is_own),
            "you may see only the rules and dashboards of your own applications",
        )
    }

    pub fn check_read(&self, id: &DocumentId) -> Result<(), Error> {
        self.check_list(id.application.as_deref())?;
        require(
            id.kind != Kind::Scrape || self.has(RequiredAccess::Root),
            "a scrape configuration may have passwords, so it needs the role root",
        )
    }

    pub fn check_change(&self, application: Option<&str>) -> Result<(), Error> {
        match application {
            Some(name) => require(
                name != DEFAULT_APPLICATION
                    && (self.has(RequiredAccess::WRITE_JOBS)
                        || self.is_team(name, KeyPermission::Write)),
                "you may change only the rules of an application that you may deploy, other than default",
            ),
            None => require(
                self.has(RequiredAccess::Root),
                "the rules, scrape targets and retention of the whole cluster need the role root; \
                 name your application to change its rules",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_state::{RangeGrant, User};

    #[test]
    fn team_reaches_only_its_own_documents() {
        let mut users = AuthStore { enabled: true, ..AuthStore::default() };
        let grants = [("owner", jobs_key("shop"), true), ("viewer", jobs_key("shop"), false)];
        for (name, key, write) in
            grants.into_iter().chain([("grafana", "synod/api/series".into(), true)])
        {
            users.roles.insert(
                name.into(),
                [RangeGrant { range: single_key(key), read: true, write }].into(),
            );
            users
                .users
                .insert(name.into(), User { roles: [name.into()].into(), ..User::default() });
        }

        for (name, application, path, expected) in [
            ("owner", Some("shop"), "rules/a", [true, true]),
            ("owner", Some("blog"), "rules/a", [false, false]),
            ("owner", None, "rules/a", [false, false]),
            ("viewer", Some("shop"), "rules/a", [true, false]),
            ("grafana", Some("shop"), "rules/a", [true, false]),
            ("grafana", None, "rules/a", [true, false]),
            ("grafana", None, "scrape/a", [false, false]),
        ] {
            let rights = Rights { users: &users, caller: &Principal::User(name.into()) };
            let id = DocumentId::parse(application, path).unwrap();

            let allowed =
                [rights.check_read(&id).is_ok(), rights.check_change(application).is_ok()];
            assert_eq!(allowed, expected, "{name}: {id}");
        }
    }
}
