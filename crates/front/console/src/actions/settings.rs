//! Changes variables, secrets, maintenance, and which errors are ignored.

use super::ACTION_TIMEOUT;
use super::call::{Call, Outcome, Receipt, Refusal};
use serde_json::json;
use synod_changes::routes::{set_maintenance, wait_for_balancers};
use synod_changes::secrets::{self, VALUE_BYTES_MAX};
use synod_client::{Files, SessionOptions};
use synod_jobs_records::releases::{Intent, secret_file};
use synod_notify::api::{IGNORE_PATH, IgnoreRequest};

/// The default of `synod route maintenance --retry-after`.
const RETRY_AFTER_S: u64 = 300;

fn value_of(call: &Call) -> Result<String, Refusal> {
    let value = call.value.clone().filter(|value| value.len() as u64 <= VALUE_BYTES_MAX);
    let limit = VALUE_BYTES_MAX >> 10;
    value.ok_or_else(|| Refusal::invalid(format!("the body needs a `value` of up to {limit} KiB")))
}

/// Sets or removes the variable `key` of a job.
pub(super) async fn set_variable(call: Call, is_set: bool) -> Outcome {
    let key = call.required("key")?;
    let value = is_set.then(|| value_of(&call)).transpose()?;
    let record = call.record(&call.name).await?;
    if !record.job.is_service || record.stopped {
        return Err(format!("{} is not a running service", call.name).into());
    }
    let intent = Intent::SetVariables { job: call.name.clone(), variables: [(key, value)].into() };
    call.submit(&record.job.released_as(), intent).await
}

async fn write_secret(call: &Call, files: &Files, key: &str, users: &[String]) -> Outcome {
    let value = value_of(call)?;
    if value.is_empty() {
        return Err(Refusal::invalid("the value is empty, so nothing was changed"));
    }
    let (_, is_sealed) = files.set_secret(&secret_file(&call.name, key), value).await?;
    let mut notices = vec![match users {
        [] => format!(
            "No service uses {key} yet. Declare it as an external secret in the Compose file, and deploy."
        ),
        _ => format!("Restart {} to apply the new value.", users.join(", ")),
    }];
    if !is_sealed {
        notices.push("Secrets are stored in clear text, because sealing is not enabled.".into());
    }
    Ok(Receipt { notices, ..Receipt::default() })
}

async fn remove_secret(call: &Call, files: &Files, key: &str, users: &[String]) -> Outcome {
    let existing = secrets::names(files, &call.name).await?;
    secrets::check_removal(&call.name, key, &existing, users)?;
    secrets::remove(files, &call.name, key).await?;
    Ok(Receipt::default())
}

/// Sets or deletes the secret `key` of an application.
pub(super) async fn set_secret(call: Call, is_set: bool) -> Outcome {
    let key = call.required("key")?;
    secrets::check_name(&key).map_err(Refusal::invalid)?;
    synod_jobs_placement::validate_name("application", &call.name).map_err(Refusal::invalid)?;
    let users = secrets::users(&call.view(&call.name).await?, &call.name, &key);
    let session = call.jobs.client().open_session(SessionOptions::named("console")).await?;
    let outcome = match is_set {
        true => write_secret(&call, session.files(), &key, &users).await,
        false => remove_secret(&call, session.files(), &key, &users).await,
    };
    let _ = session.close().await;
    outcome
}

/// Starts or ends the maintenance of the routes of services.
pub(super) async fn maintenance(call: Call, is_on: bool) -> Outcome {
    let client = call.jobs.client();
    let mut receipt = Receipt::default();
    let mut changed = Vec::<String>::new();
    for service in call.name.split(',') {
        match set_maintenance(&client, service, is_on.then_some(RETRY_AFTER_S)).await {
            Ok(maintenance) => {
                changed.extend(maintenance.routes);
                receipt.notices.extend(maintenance.notices);
            }
            Err(reason) if changed.is_empty() => return Err(reason.into()),
            Err(reason) => {
                let Refusal(status, reason) = Refusal::from(reason);
                return Err(Refusal(
                    status,
                    format!("Only {} changed. {reason}", changed.join(", ")),
                ));
            }
        }
    }

    let doubt = wait_for_balancers(&client, &changed, ACTION_TIMEOUT / 2).await?;
    receipt.notices.extend(doubt);
    Ok(receipt)
}

/// Ignores the error `id` of a job, or stops ignoring it.
pub(super) async fn ignore_error(call: Call, is_ignored: bool) -> Outcome {
    let request =
        IgnoreRequest { service: call.name.clone(), id: call.required("id")?, is_ignored };
    let client = call.jobs.client();
    let body = json!(request).to_string();
    let reply = client.post_once(IGNORE_PATH, &body, ACTION_TIMEOUT).await?;
    match reply.status {
        200 => Ok(Receipt::default()),
        403 => Err(Refusal::denied("there is no such error in a service that you may change")),
        _ => Err(String::from_utf8_lossy(&reply.body).trim().to_owned().into()),
    }
}
