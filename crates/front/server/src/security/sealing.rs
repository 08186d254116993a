//! A node's master keys for sealing secrets, and the endpoint `/synod/secrets`.
//!
//! `GET` returns one word, which is [`SEALED`] if the secrets are sealed and this node can open
//! them. `POST` rotates them; with `?lost-key`, even if this node cannot open them.

use crate::CliResult;
use crate::settings::Settings;
use http::{Method, Response, StatusCode};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use synod_api_records::sealing::{CONFIRM_HEADER, LOST_KEY, SEALED, SECRETS_PATH};
use synod_diagnose::SealingProblem;
use synod_http::{Body, Caller, Request, Router, is_read_only, respond};
use synod_kv_coordination::{ErrorCode, RequiredAccess};
use synod_kv_services::Keyspace;
use synod_kv_services::access::{CallerContext, run_as_caller};
use synod_kv_services::sealing::{MasterKeys, SealState, Sealer, rotate};

/// Minimum length of a line in a key file, in characters.
const KEY_CHARS_MIN: usize = 32;

pub(crate) fn read_private(path: &Path) -> CliResult<String> {
    let path_text = path.display();
    let failed = |e: std::io::Error| format!("cannot read {path_text}: {e}");
    if std::fs::metadata(path).map_err(failed)?.permissions().mode() & 0o007 != 0 {
        return Err(format!("{path_text} is world-readable: run `chmod 600 {path_text}`"));
    }
    let bytes = synod_cli_base::input::read_document(path).map_err(failed)?;
    // A key may consist of any bytes, and must always read the same.
    Ok(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').to_owned())
}

/// Returns the Base64 text of each private key in a PEM file, without line breaks, which copying
/// may change.
fn private_keys(pem: &str) -> Vec<String> {
    let body = |block: &str| {
        let (body, _) = block.split_once("PRIVATE KEY-----")?.1.split_once("-----END")?;
        Some(body.split_whitespace().collect::<String>())
    };
    pem.split("-----BEGIN ").filter_map(body).collect()
}

fn key_lines(text: &str) -> CliResult<Vec<&str>> {
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let is_key = |line: &&str| line.len() >= KEY_CHARS_MIN && !line.contains(char::is_whitespace);
    if lines.is_empty() || !lines.iter().all(is_key) {
        return Err(format!(
            "sealing-key-file: each line must be a key of at least {KEY_CHARS_MIN} random characters \
             without spaces; `openssl rand -hex 32` prints one"
        ));
    }
    Ok(lines)
}

/// Reads the master keys: one per CA in the cluster file, and one per line of the key file.
pub fn master_keys(settings: &Settings) -> CliResult<MasterKeys> {
    let mut keys = MasterKeys::default();
    if !settings.cluster_file.as_os_str().is_empty() {
        for key in private_keys(&read_private(&settings.cluster_file)?) {
            keys.add(key.as_bytes());
        }
    }
    if !settings.sealing_key_file.as_os_str().is_empty() {
        for key in key_lines(&read_private(&settings.sealing_key_file)?)? {
            keys.add(key.as_bytes());
        }
    }
    Ok(keys)
}

/// Returns a callback that reports this node's sealing problem to `synod doctor`. Unsealed secrets
/// matter only with users, since otherwise every client may read them anyway.
pub(crate) fn watch(keyspace: Keyspace) -> Arc<dyn Fn() -> Option<SealingProblem> + Send + Sync> {
    Arc::new(move || match keyspace.sealer().state() {
        SealState::WrongKey => Some(SealingProblem::WrongKey),
        SealState::NoKey if keyspace.users().enabled => Some(SealingProblem::NoKey),
        SealState::Unsealed if keyspace.users().enabled => Some(SealingProblem::Unsealed),
        _ => None,
    })
}

async fn check_keys(sealer: Sealer) {
    if let Err(e) = sealer.share_keyring().await {
        tracing::error!(error = %e, "cannot add this node's sealing keys to the cluster's keyring");
    }
    if sealer.state() == SealState::WrongKey {
        tracing::error!(
            "this node does not have the key to unseal the secrets, so \
             objects, secret files and login tokens fail here: start it with \
             the cluster-file or sealing-key-file that they were sealed with"
        );
    }
}

/// Registers the page, and checks this node's keys as soon as it reaches a quorum.
pub(crate) fn start(router: &mut Router, keyspace: &Keyspace) {
    if keyspace.sealer().state() != SealState::NoKey {
        synod_task::spawn(check_keys(keyspace.sealer().clone()));
    }
    let keyspace = keyspace.clone();
    let permission = |request: &Request| {
        if is_read_only(request.method()) { RequiredAccess::User } else { RequiredAccess::Root }
    };
    router.route(SECRETS_PATH, permission, move |request: Request, caller: Caller| {
        let keyspace = keyspace.clone();
        let is_read = is_read_only(request.method());
        let is_rotation =
            request.method() == Method::POST && request.headers().contains_key(CONFIRM_HEADER);
        let key_is_lost = request.uri().query() == Some(LOST_KEY);
        let context = CallerContext::new(caller.identity, Some(caller.address.ip()));
        run_as_caller(context, async move {
            if is_read {
                to_response(
                    keyspace.barrier().await.map(|()| state_name(keyspace.sealer().state())),
                )
            } else if is_rotation {
                let secrets = synod_s3::new_secrets();
                to_response(rotate(&keyspace, &secrets, key_is_lost).await.map(|()| SEALED))
            } else {
                let reason = format!("send a GET, or a POST with the header {CONFIRM_HEADER}");
                text_response(StatusCode::BAD_REQUEST, &reason)
            }
        })
    });
}

fn state_name(state: SealState) -> &'static str {
    match state {
        SealState::NoKey => "no-key",
        SealState::Unsealed => "unsealed",
        SealState::Sealed => SEALED,
        SealState::WrongKey => "wrong-key",
    }
}

fn to_response(result: synod_kv_services::Result<&str>) -> Response<Body> {
    match result {
        Ok(message) => text_response(StatusCode::OK, message),
        Err(e) => {
            let status = match e.kind() {
                ErrorCode::FailedPrecondition => StatusCode::CONFLICT,
                ErrorCode::PermissionDenied => StatusCode::FORBIDDEN,
                _ => StatusCode::SERVICE_UNAVAILABLE,
            };
            text_response(status, &e.to_string())
        }
    }
}

fn text_response(status: StatusCode, line: &str) -> Response<Body> {
    respond(status, "text/plain; charset=utf-8", format!("{line}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_tls::ClusterCa;

    #[test]
    fn each_ca_yields_one_key_regardless_of_line_endings() {
        let [old, new] = [(); 2].map(|()| ClusterCa::generate().unwrap());
        let keys = private_keys(&format!("{old}{new}"));
        assert_eq!(keys.len(), 2);
        assert_ne!(keys[0], keys[1]);
        assert_eq!(private_keys(&new.replace('\n', "\r\n")), keys[1..]);
    }

    #[test]
    fn key_file_accepts_only_long_keys() {
        let key = "k".repeat(KEY_CHARS_MIN);
        assert_eq!(key_lines(&format!("{key}\r\n\n{key}")).map(|keys| keys.len()), Ok(2));
        for text in [String::new(), format!("{key}\nshort"), format!("# {key}")] {
            assert!(key_lines(&text).is_err(), "{text}");
        }
    }
}
