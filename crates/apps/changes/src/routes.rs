//! Reads and writes routes: directly if the user may, and otherwise through the job API.

use bytes::Bytes;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use synod_api_records::console;
use synod_api_records::routes::{
    CHANGE_ATTEMPTS_MAX, CertificateRequest, ROUTES, RouteChanges, RouteOptions, RouteTarget,
    StoredRoutes, check_changes, host_of,
};
use synod_client::{Change, Client, Condition, Entry};
use synod_facts::{Error, ErrorKind};
use synod_jobs_client::JobClient;
use synod_jobs_records::api::{Empty, LagRequest, Subjects, methods};
use synod_jobs_records::{JobError, job_methods};

const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(200);

job_methods! {
    SetRoutes = "set-routes", RouteChanges => Empty;
    /// Answers with notices.
    SetCertificate = "set-certificate", CertificateRequest => Vec<String>;
}

/// The routes whose maintenance has started or ended.
pub struct Maintenance {
    pub routes: Vec<String>,
    /// What the change does not cover.
    pub notices: Vec<String>,
}

/// Starts the maintenance of a route, a host or a service, or without `retry_after_s` ends it.
pub async fn set_maintenance(
    client: &Client,
    subject: &str,
    retry_after_s: Option<u64>,
) -> Result<Maintenance, Error> {
    let mut changes = RouteChanges::default();
    let mut notices = Vec::new();
    for (key, value) in list(client).await? {
        let route = String::from_utf8_lossy(&key[ROUTES.len()..]).into_owned();
        let is_named = route == subject || host_of(&route).eq_ignore_ascii_case(subject);
        let mut target = match synod_facts::decode::<RouteTarget>(&key, &value) {
            Ok(target) if is_named || target.service == subject.replace('/', "-") => target,
            Err(_) if value == console::ROUTE_VALUE => continue,
            Err(unreadable) if is_named => return Err(unreadable.into()),
            _ => continue,
        };
        if target.options.passthrough && retry_after_s.is_some() {
            notices.push(format!("{route} refuses new connections; those that are open continue"));
        }
        changes.seen.insert(route.clone(), target.options.clone());
        target.options.maintenance_s = retry_after_s;
        changes.targets.insert(route, Some(target));
    }
    if changes.targets.is_empty() {
        return Err(format!("{subject} has no route; see `synod route list`").into());
    }
    store(client, &changes).await?;
    Ok(Maintenance { routes: changes.targets.into_keys().collect(), notices })
}

/// Waits until the public balancers use the stored routes. Returns a notice if the user may not ask.
pub async fn wait_for_balancers(
    client: &Client,
    routes: &[String],
    timeout: Duration,
) -> Result<Option<String>, String> {
    let jobs = JobClient::new(client.clone());
    let request = LagRequest { routes: routes.to_vec() };
    let started = Instant::now();

    loop {
        let problem = match jobs.call::<methods::LaggingBalancers>(&request).await {
            Ok(names) if names.is_empty() => return Ok(None),
            Err(JobError::Denied(_)) => {
                return Ok(Some(
                    "the balancers' reports cannot be read, so they may not obey yet".into(),
                ));
            }
            Ok(names) => {
                format!("these balancers have not confirmed it: {}", names.join(", "))
            }
            Err(error) => format!("the balancers' reports cannot be read: {error}"),
        };
        if started.elapsed() >= timeout {
            return Err(format!("the change is stored, but {problem}"));
        }

        tokio::time::sleep(CONFIRMATION_INTERVAL).await;
    }
}

/// Returns the routes that change, and the services that get them.
pub fn subjects_of(changes: &RouteChanges) -> Subjects {
    let jobs = changes.targets.values().flatten().map(|target| target.service.clone());
    Subjects { routes: changes.targets.keys().cloned().collect(), ..Subjects::jobs(jobs.collect()) }
}

/// Stores the changes. For a team, the job API does that.
pub async fn store(client: &Client, changes: &RouteChanges) -> Result<(), Error> {
    if is_confined(client).await {
        return store_through_api(client, changes).await;
    }

    // The job API does not see a write of the keys.
    JobClient::new(client.clone()).confirm(&subjects_of(changes)).await?;

    for _ in 0..CHANGE_ATTEMPTS_MAX {
        if try_store(client, changes).await? {
            return Ok(());
        }
    }
    Err("a route was changed concurrently; try again".into())
}

/// Checks the changes against the stored routes, unless they only start or end maintenance.
fn check_fit(stored: &BTreeMap<Bytes, Entry>, changes: &RouteChanges) -> Result<(), Error> {
    for (key, _) in stored.iter().filter(|(_, one)| one.value == console::ROUTE_VALUE) {
        let host = String::from_utf8_lossy(&key[ROUTES.len()..]);
        let mut claims =
            changes.targets.iter().filter(|(route, to)| to.is_some() || **route == host);
        let checked = claims.try_for_each(|(route, _)| console::check_route(&host, route));
        checked.map_err(|reason| reason + "; see `synod console host --help`")?;
    }

    let routes =
        StoredRoutes::new(&mut stored.iter().map(|(key, entry)| (&key[..], &entry.value[..])));
    routes.check_claims(&changes.targets)?;

    let routes = routes.readable;
    let lasting = |to: &RouteTarget| {
        (to.service.clone(), RouteOptions { maintenance_s: None, ..to.options.clone() })
    };
    let mut targets = changes.targets.clone();
    targets.retain(|route, to| to.as_ref().map(lasting) != routes.get(route).map(lasting));
    Ok(check_changes(routes, &targets)?)
}

/// Returns false if any route was written between the check and the commit.
async fn try_store(client: &Client, changes: &RouteChanges) -> Result<bool, Error> {
    let stored = match client.read_all(ROUTES).await {
        Err(error) if is_denied(&error) => None,
        read => Some(read?),
    };
    let mut conditions = Vec::new();
    let mut writes = Vec::new();
    for (route, target) in &changes.targets {
        let key = format!("{ROUTES}{route}");
        if let Some(entry) = stored.as_ref().map(|(_, all)| all.get(key.as_bytes())) {
            changes.check_unchanged(route, entry.map(|one| &one.value[..]))?;
            conditions.push(Condition::Modified(key.clone(), entry.map_or(0, |one| one.modified)));
        }
        writes.push(match target {
            Some(target) => {
                Change::Put(key, serde_json::to_vec(target).map_err(|e| e.to_string())?.into(), 0)
            }
            None => Change::Delete(key),
        });
    }
    let written = match &stored {
        Some((revision, all)) => {
            check_fit(all, changes)?;
            client.write_if_unwritten((ROUTES, *revision), conditions, writes).await
        }
        None => client.write_if(conditions, writes, None).await,
    };
    match written {
        Ok(revision) => Ok(revision.is_some()),
        Err(error) if is_denied(&error) => store_through_api(client, changes).await.map(|()| true),
        Err(error) => Err(error.into()),
    }
}

async fn store_through_api(client: &Client, changes: &RouteChanges) -> Result<(), Error> {
    JobClient::new(client.clone()).call_once::<SetRoutes>(changes).await?;
    Ok(())
}

/// See [`JobClient::is_confined`].
pub async fn is_confined(client: &Client) -> bool {
    JobClient::new(client.clone()).is_confined().await
}

/// Returns whether the user's roles deny a request.
pub fn is_denied(error: &synod_client::Error) -> bool {
    error.kind() == ErrorKind::Denied
}

/// Returns the key and the value of each route that the user may see.
pub async fn list(client: &Client) -> Result<Vec<(Bytes, Bytes)>, Error> {
    try_list(client).await?
}

/// Like [`list`], with a denial as the inner error.
async fn try_list(client: &Client) -> Result<Result<Vec<(Bytes, Bytes)>, Error>, Error> {
    let denial = if is_confined(client).await {
        Error::from(JobError::Denied("none of the user's roles may read the routes".into()))
    } else {
        match client.list(ROUTES).await {
            Err(error) if is_denied(&error) => error.into(),
            all => return Ok(Ok(all?)),
        }
    };

    let visible_routes = JobClient::new(client.clone()).call::<methods::Routes>(&Empty {}).await;
    let visible_routes = match visible_routes {
        Ok(response) => response.routes,
        Err(JobError::Denied(_)) => return Ok(Err(denial)),
        Err(other) => return Err(other.into()),
    };
    let pair = |(route, target): (&String, &Value)| {
        (Bytes::from(format!("{ROUTES}{route}")), Bytes::from(target.to_string()))
    };
    Ok(Ok(visible_routes.iter().map(pair).collect()))
}

/// Returns the valid routes that the user may list. A user who may only write single routes has none.
pub async fn visible_routes(client: &Client) -> Result<BTreeMap<String, RouteTarget>, Error> {
    let listed = try_list(client).await?.unwrap_or_default();
    Ok(StoredRoutes::new(&mut listed.iter().map(|(key, value)| (&key[..], &value[..]))).readable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_is_checked_against_a_route_that_has_arrived_meanwhile() {
        let open = RouteTarget { service: "web".into(), ..RouteTarget::default() };
        let mut closed = open.clone();
        let mut paused = open.clone();
        closed.options.allow.push("10.0.0.0/8".into());
        paused.options.maintenance_s = Some(60);
        let targets = [("a.test".to_owned(), Some(paused))].into();
        let changes = RouteChanges { targets, ..Default::default() };
        let mut stored = BTreeMap::new();
        let mut fits_after = |route: &str, target: &RouteTarget| {
            let value = serde_json::json!(target).to_string().into();
            let entry = Entry { value, created: 1, modified: 1, session: 0 };
            stored.insert(Bytes::from(format!("{ROUTES}{route}")), entry);
            check_fit(&stored, &changes).is_ok()
        };
        assert!(fits_after("b.test", &closed));
        assert!(!fits_after("a.test/admin", &closed));
        assert!(fits_after("a.test", &open), "maintenance works despite an old conflict");
    }
}
