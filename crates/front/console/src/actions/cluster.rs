//! The actions that concern no application.

use super::ACTION_TIMEOUT;
use super::call::{Call, Outcome, Receipt, Refusal};
use serde_json::json;
use synod_jobs_records::Drain;

pub(super) async fn drain(call: Call, is_on: bool) -> Outcome {
    let leave_volumes = call.query.get("volumes").is_some_and(|choice| choice == "leave");
    let drain = Drain { leave_volumes, ..Drain::default() };
    call.jobs.drain(&call.name, is_on.then_some(drain)).await?;
    Ok(Receipt::default())
}

/// Forwards a leadership transfer to the leader, since the browser reaches only this node.
pub(super) async fn transfer_leadership(Call { node, name, .. }: Call) -> Outcome {
    let handle = node.viewers.handle();
    let members = handle.published().members().clone();
    let to = members.values().find(|member| member.name == name);
    let to = to.ok_or_else(|| format!("member {name:?} not found"))?;
    let leader = handle.leader().and_then(|id| members.get(&id));
    let url = leader.and_then(|leader| leader.client_urls.first());
    let url = url.ok_or_else(|| Refusal::conflict("there is no leader"))?;
    let url = format!("{}/v3/maintenance/transfer-leadership", url.trim_end_matches('/'));
    let body = json!({"targetID": to.id.0.to_string()}).to_string();
    let request = http::Request::post(url).body(body.into()).map_err(|e| e.to_string())?;
    let response = (node.members)(request, ACTION_TIMEOUT).await;
    let response = response.map_err(|e| format!("the leader is not responding: {e}"))?;
    if response.status().is_success() {
        return Ok(Receipt::default());
    }
    let reply: serde_json::Value = serde_json::from_slice(response.body()).unwrap_or_default();
    let reason = reply["message"].as_str().unwrap_or("no reason given");
    Err(Refusal::conflict(format!("the leader refused the request: {reason}")))
}
