//! Stores dashboards in the keyspace, for `synod dashboard` and the console.
//!
//! **Invariants**
//! - A dashboard's JSON and its index entry are written in one transaction. They are ordinary keys, so
//!   the caller's key permissions apply.
//! - A dashboard's revision is that of its index entry, or 0 while it does not exist. Every write
//!   requires the revision that its author has seen, and else fails with [`ErrorKind::Conflict`].

use synod_api_records::dashboard::{
    BUILTIN_DASHBOARDS, Dashboard, DashboardSummary, Edit, builtin_summaries, check_dashboard_name,
};
use synod_client::{Change, Client, Condition};
use synod_facts::{Error, ErrorKind};

/// Maximum stored dashboards.
const DASHBOARDS_MAX: usize = 200;
/// The key prefixes of the dashboards' JSON and of their summaries, which are cheap to list.
const JSON: &str = "synod/dashboard/json/";
const INDEX: &str = "synod/dashboard/index/";
/// Maximum attempts to add a panel while others change the dashboard.
const ATTEMPTS_MAX: usize = 5;

fn not_found(name: &str) -> String {
    format!("dashboard {name:?} not found; `synod monitor dashboard list` shows the names")
}

fn changed(name: &str) -> Error {
    let message = format!("the dashboard {name} was changed concurrently; try again");
    Error::new(ErrorKind::Conflict, message)
}

/// Returns the stored dashboards, followed by the built-in ones.
pub async fn list(client: &Client) -> Result<Vec<DashboardSummary>, Error> {
    let stored = client.list(INDEX).await?;

    // One whose summary cannot be read is listed too, so that it can be removed.
    let stored = stored.iter().map(|(key, value)| {
        synod_facts::if_readable::<DashboardSummary>(value).unwrap_or_else(|| DashboardSummary {
            name: String::from_utf8_lossy(&key[INDEX.len()..]).into_owned(),
            title: "(cannot be read)".into(),
            ..DashboardSummary::default()
        })
    });
    Ok(stored.chain(builtin_summaries()).collect())
}

/// Returns a stored or built-in dashboard.
pub async fn get(client: &Client, name: &str) -> Result<Dashboard, Error> {
    if let Some((_, text)) = BUILTIN_DASHBOARDS.iter().find(|(builtin, _)| *builtin == name) {
        return Dashboard::parse(text.as_bytes()).map_err(|e| e.to_string().into());
    }
    let text = client.get(&format!("{JSON}{name}")).await?;
    Dashboard::parse(&text.ok_or_else(|| not_found(name))?).map_err(|e| e.to_string().into())
}

/// Returns the revision at which a dashboard was last written, or 0 if it is new. Fails if a new
/// one would exceed the limit.
async fn revision(client: &Client, name: &str) -> Result<i64, Error> {
    check_dashboard_name(name).map_err(|e| e.to_string())?;
    let (_, index) = client.read_all(INDEX).await?;
    match index.get(format!("{INDEX}{name}").as_bytes()) {
        Some(entry) => Ok(entry.modified),
        None if index.len() < DASHBOARDS_MAX => Ok(0),
        None => {
            Err(format!("the limit of {DASHBOARDS_MAX} dashboards is reached; remove one first")
                .into())
        }
    }
}

/// Makes changes, unless the dashboard has changed since revision `seen`.
async fn commit(client: &Client, name: &str, seen: i64, changes: Vec<Change>) -> Result<(), Error> {
    let unchanged = vec![Condition::Modified(format!("{INDEX}{name}"), seen)];
    let written = client.write_if(unchanged, changes, None).await?;
    written.map(drop).ok_or_else(|| changed(name))
}

async fn write(client: &Client, name: &str, dashboard: &Dashboard, seen: i64) -> Result<(), Error> {
    let text = dashboard.encode().map_err(|e| e.to_string())?;
    let summary = serde_json::to_vec(&dashboard.summary(name)).map_err(|e| e.to_string())?;

    let changes = vec![
        Change::Put(format!("{JSON}{name}"), text.into(), 0),
        Change::Put(format!("{INDEX}{name}"), summary.into(), 0),
    ];
    commit(client, name, seen, changes).await
}

/// Stores a dashboard. Fails if the name is taken, unless `replace` is set.
pub async fn import(
    client: &Client,
    name: &str,
    dashboard: &Dashboard,
    replace: bool,
) -> Result<(), Error> {
    let seen = revision(client, name).await?;
    if seen != 0 && !replace {
        return Err(
            format!("the dashboard {name} exists; pass --replace, or another --name").into()
        );
    }
    write(client, name, dashboard, seen).await
}

/// Stores a dashboard in place of its revision `seen`.
pub async fn save(
    client: &Client,
    name: &str,
    dashboard: &Dashboard,
    seen: i64,
) -> Result<(), Error> {
    // This checks the name, and the number of dashboards.
    revision(client, name).await?;
    write(client, name, dashboard, seen).await
}

/// Applies an edit to a dashboard's revision `seen`. A dashboard that does not exist is created.
pub async fn edit(client: &Client, name: &str, edit: Edit, seen: i64) -> Result<(), Error> {
    // The pointers of a stale edit would give a misleading error.
    if revision(client, name).await? != seen {
        return Err(changed(name));
    }

    let mut dashboard = if seen == 0 { Dashboard::new(name) } else { get(client, name).await? };
    dashboard.apply(edit).map_err(|e| e.to_string())?;
    write(client, name, &dashboard, seen).await
}

/// Deletes a stored dashboard: its revision `seen`, or else any.
pub async fn remove(client: &Client, name: &str, seen: Option<i64>) -> Result<(), Error> {
    check_dashboard_name(name).map_err(|e| e.to_string())?;
    let keys = [INDEX, JSON].map(|prefix| format!("{prefix}{name}"));
    client.get(&keys[0]).await?.ok_or_else(|| not_found(name))?;

    let changes = keys.map(Change::Delete).into();
    match seen {
        Some(seen) => commit(client, name, seen, changes).await,
        None => client.write_if(Vec::new(), changes, None).await.map(drop).map_err(Error::from),
    }
}

/// Adds a panel for a query to a dashboard, which is created if necessary.
pub async fn add_panel(
    client: &Client,
    name: &str,
    title: &str,
    query: &str,
    unit: &str,
) -> Result<(), Error> {
    synod_promql::parse(query).map_err(|e| format!("invalid query: {e}"))?;

    for _ in 0..ATTEMPTS_MAX {
        let seen = revision(client, name).await?;
        match edit(client, name, Edit::add_graph(title, query, unit), seen).await {
            Err(error) if error.kind == ErrorKind::Conflict => {}
            outcome => return outcome,
        }
    }
    Err(changed(name))
}
