//! The rights that actions need, and `/synod/rights`, which lists the actions that a caller may take.
//!
//! The APIs that an action calls check the caller again, and in more detail. Only the transfer of
//! leadership relies on this file alone.

use super::table::{ACTIONS, Action, Subject};
use crate::viewer::{Viewers, allows};
use serde_json::json;
use std::collections::BTreeMap;
use synod_http::{Caller, Request, Router};
use synod_jobs_records::DEFAULT_APPLICATION;
use synod_jobs_records::permission_keys::{APPLICATIONS, jobs_key};
use synod_jobs_records::releases::secret_file;
use synod_kv_coordination::file::FilePath;
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{
    AuthAction, Principal, ROUTES, RequiredAccess, key_of_file, prefix_range,
};
use synod_kv_state::KeyPermission::{Read, Write};
use synod_kv_state::{AuthStore, KeyRange};

const PATH: &str = "/synod/rights";
const DASHBOARDS: &[u8] = b"synod/dashboard/";

/// What an action changes.
#[derive(Clone, Copy)]
pub(super) enum Right {
    Jobs,
    Secrets,
    Routes,
    Backups,
    Nodes,
    Dashboards,
    Root,
}

impl Right {
    /// Returns whether a caller has this right in an application, or with `None` everywhere.
    fn is_held(self, users: &AuthStore, caller: &Principal, application: Option<&str>) -> bool {
        let has = |access| allows(users, caller, AuthAction::Call(access));
        let writes = |range: KeyRange| allows(users, caller, AuthAction::Keys(&range, Write));
        let is_team = application
            .is_some_and(|name| name != DEFAULT_APPLICATION && writes(single_key(jobs_key(name))));
        let writes_secrets = |name: &str| {
            let directory = secret_file(name, "").trim_end_matches('/').parse::<FilePath>();
            directory.is_ok_and(|path| writes(key_of_file(&path)))
        };
        match self {
            Right::Jobs => is_team || has(RequiredAccess::WRITE_JOBS),
            Right::Secrets => application.is_some_and(writes_secrets) || has(RequiredAccess::Root),
            Right::Routes => is_team || writes(prefix_range(ROUTES.as_bytes())),
            Right::Backups => is_team || has(RequiredAccess::Root),
            Right::Nodes => has(RequiredAccess::WRITE_JOBS),
            Right::Dashboards => {
                allows(users, caller, AuthAction::AnyKey(&prefix_range(DASHBOARDS), Write))
            }
            Right::Root => has(RequiredAccess::Root),
        }
    }

    pub fn requirement(self) -> &'static str {
        match self {
            Right::Jobs | Right::Secrets | Right::Routes | Right::Backups => {
                "it needs a role that may change the application"
            }
            Right::Nodes => "it needs write permission on the prefix synod/job/",
            Right::Dashboards => "it needs write permission on the prefix synod/dashboard/",
            Right::Root => "it needs the role root",
        }
    }
}

/// Returns whether a caller may take an action. A job that does not exist is no team's, so the answer
/// does not reveal the jobs of others.
pub(super) async fn permits(
    viewers: &Viewers,
    caller: &Principal,
    action: &Action,
    names: &str,
) -> bool {
    for name in names.split(',') {
        let name = name.split(':').next().unwrap_or_default().to_owned();
        let application = match action.subject {
            Subject::Job => viewers.application_of(name).await,
            Subject::Application => Some(name),
            Subject::Cluster => None,
        };
        let state = viewers.handle().published();
        if !action.right.is_held(state.users(), caller, application.as_deref()) {
            return false;
        }
    }
    true
}

fn permitted(
    users: &AuthStore,
    caller: &Principal,
    application: Option<&str>,
) -> Vec<&'static str> {
    let held = ACTIONS.iter().filter(|action| action.right.is_held(users, caller, application));
    held.map(|action| action.name).collect()
}

async fn report(viewers: Viewers, caller: Principal) -> serde_json::Value {
    let names = viewers.applications().await;
    let state = viewers.handle().published();
    let users = state.users();
    let mut applications = BTreeMap::new();
    let everywhere = permitted(users, &caller, None);
    let sees_all = allows(users, &caller, AuthAction::Call(RequiredAccess::READ_JOBS));
    for name in names {
        let key = single_key(jobs_key(&name));
        if sees_all || allows(users, &caller, AuthAction::Keys(&key, Read)) {
            let mut own = permitted(users, &caller, Some(&name));
            own.retain(|action| !everywhere.contains(action));
            applications.insert(name, own);
        }
    }
    let user = caller.user().map(|name| &**name);
    // A team may silence its application before that has a job.
    let grants = prefix_range(APPLICATIONS.as_bytes());
    let may_silence = Right::Jobs.is_held(users, &caller, None)
        || allows(users, &caller, AuthAction::AnyKey(&grants, Write));
    json!({
        "user": user, "everywhere": everywhere, "applications": applications,
        "may_silence": may_silence,
    })
}

pub(super) fn route(router: &mut Router, viewers: &Viewers) {
    let viewers = viewers.clone();
    let handler = move |_: Request, caller: Caller| {
        let rights = report(viewers.clone(), caller.identity);
        async move { crate::json(&rights.await) }
    };
    router.route(PATH, |_| RequiredAccess::User, handler);
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_kv_state::{RangeGrant, User};

    #[test]
    fn team_has_every_action_of_its_application_and_a_viewer_has_none() {
        let mut users = AuthStore { enabled: true, ..AuthStore::default() };
        for (name, write) in [("owner", true), ("viewer", false)] {
            let secrets = key_of_file(&"shop/secrets".parse::<FilePath>().ok().unwrap());
            let grant = |range| RangeGrant { range, read: true, write };
            let grants = [single_key(jobs_key("shop")), secrets].map(grant);
            users.roles.insert(name.into(), grants.into());
            let user = User { roles: [name.into()].into(), ..User::default() };
            users.users.insert(name.into(), user);
        }
        let owner = Principal::User("owner".into());
        let viewer = Principal::User("viewer".into());
        let own = ACTIONS.iter().filter(|action| action.subject != Subject::Cluster);
        let own = Vec::from_iter(own.map(|action| action.name));
        assert_eq!(permitted(&users, &owner, Some("shop")), own);
        for (caller, application) in
            [(&owner, Some("blog")), (&owner, None), (&viewer, Some("shop"))]
        {
            assert!(permitted(&users, caller, application).is_empty(), "{application:?}");
        }
    }
}
