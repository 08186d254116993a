//! The actions that store, edit and delete dashboards. The parameter `seen` is the revision that the
//! user has looked at, or 0 for a new dashboard.

use super::call::{Call, Outcome, Receipt, Refusal};
use http::StatusCode;
use synod_api_records::dashboard::{Dashboard, Edit};
use synod_changes::dashboard_store;
use synod_facts::{Error, ErrorKind};

fn seen(call: &Call) -> Result<i64, Refusal> {
    call.optional("seen")?.ok_or_else(|| Refusal::invalid("the query parameter `seen` is missing"))
}

fn value(call: &Call) -> Result<&str, Refusal> {
    call.value.as_deref().ok_or_else(|| Refusal::invalid("the body has no `value`"))
}

/// Gives a stale revision a status of its own, since only then is it certain that nothing was written.
fn refusal(error: Error) -> Refusal {
    match error.kind {
        ErrorKind::Conflict => Refusal(StatusCode::PRECONDITION_FAILED, error.to_string()),
        _ => error.into(),
    }
}

/// Stores a whole dashboard. The notices name the panels that cannot be drawn.
pub(super) async fn save(call: Call) -> Outcome {
    let dashboard = Dashboard::parse(value(&call)?.as_bytes());
    let dashboard = dashboard.map_err(|e| Refusal::invalid(e.to_string()))?;

    let client = call.jobs.client();
    dashboard_store::save(&client, &call.name, &dashboard, seen(&call)?).await.map_err(refusal)?;

    let notices = dashboard.unsupported_panels().iter().map(ToString::to_string).collect();
    Ok(Receipt { notices, ..Receipt::default() })
}

pub(super) async fn edit(call: Call) -> Outcome {
    let edit = serde_json::from_str::<Edit>(value(&call)?);
    let edit = edit.map_err(|e| Refusal::invalid(format!("invalid edit: {e}")))?;

    let client = call.jobs.client();
    dashboard_store::edit(&client, &call.name, edit, seen(&call)?).await.map_err(refusal)?;
    Ok(Receipt::default())
}

pub(super) async fn remove(call: Call) -> Outcome {
    let client = call.jobs.client();
    dashboard_store::remove(&client, &call.name, Some(seen(&call)?)).await.map_err(refusal)?;
    Ok(Receipt::default())
}

pub(super) async fn save_panel(call: Call) -> Outcome {
    let [title, query, unit] =
        ["title", "query", "unit"].map(|name| call.query.get(name).cloned().unwrap_or_default());
    dashboard_store::add_panel(&call.jobs.client(), &call.name, &title, &query, &unit).await?;
    Ok(Receipt::default())
}
