//! The credential of a person or of CI: a user's certificate that the cluster lists and can revoke,
//! together with all that a client needs to reach the cluster.

use crate::identity::{CallError, call, public_key};
use crate::machine::post;
use crate::messages::{
    CLUSTER_PATH, ClusterInfo, CredentialRequest, IssuedCredential, REVOKE_CREDENTIAL_PATH,
};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::time::Duration;
use synod_cli_base::CliResult;
use synod_client::Access;
use tokio::task::JoinSet;

const PREFIX: &str = "synodc1.";
/// How long a command waits for the list of members before it uses the stored one.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// A credential. It has no `Debug`, because it holds a secret.
#[derive(Serialize, Deserialize, Clone)]
pub struct Credential {
    pub id: String,
    pub user: String,
    /// The expiry time in Unix ms.
    pub expires_ms: u64,
    /// The members' last known addresses.
    pub endpoints: Vec<String>,
    /// The certificates of the cluster's CAs, as PEM.
    pub ca: String,
    /// The user's certificate and its private key, as PEM.
    pub identity: String,
}

/// The cluster's view of a credential.
pub enum Standing {
    /// The members' addresses, beginning with one that answers.
    Valid(Vec<String>),
    Revoked,
    /// No member answers, for this reason.
    Unknown(String),
}

/// Returns a request for a credential, and the private key, which the cluster never sees.
pub fn request(
    name: String,
    user: Option<String>,
    ttl: Duration,
) -> CliResult<(CredentialRequest, String)> {
    let key = synod_tls::generate_key()?;
    Ok((CredentialRequest { name, user, ttl_s: ttl.as_secs(), public_key: public_key(&key)? }, key))
}

impl Credential {
    /// Combines the cluster's response with the key from [`request`].
    pub fn new(
        IssuedCredential { info, certificate, cluster }: IssuedCredential,
        key: &str,
    ) -> Self {
        Credential {
            id: info.id,
            user: info.user,
            expires_ms: info.expires_ms,
            endpoints: cluster.endpoints,
            ca: cluster.ca,
            identity: certificate + key,
        }
    }

    /// Encodes the credential as one word.
    pub fn to_text(&self) -> String {
        format!("{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(json!(self).to_string()))
    }

    /// Returns `None` if the text is not a complete credential.
    pub fn parse(text: &str) -> Option<Credential> {
        let json = BASE64_URL_SAFE_NO_PAD.decode(text.trim().strip_prefix(PREFIX)?).ok()?;
        serde_json::from_slice(&json).ok()
    }

    /// Asks all members at once, and returns the first answer.
    pub async fn check(&self, access: &Access) -> Standing {
        let mut calls = JoinSet::new();
        for endpoint in self.endpoints.clone() {
            let access = access.clone();
            calls.spawn(synod_task::boxed(async move {
                let answer = call::<ClusterInfo>(&access, &endpoint, CLUSTER_PATH, None).await;
                (endpoint, answer)
            }));
        }
        let mut reason = format!("no answer from {}", self.endpoints.join(", "));
        let deadline = tokio::time::Instant::now() + CHECK_TIMEOUT;
        while let Ok(Some(Ok((asked, answer)))) =
            tokio::time::timeout_at(deadline, calls.join_next()).await
        {
            match answer {
                // A node that is catching up may know no member yet.
                Ok(ClusterInfo { endpoints, .. }) if endpoints.is_empty() => {}
                Ok(ClusterInfo { mut endpoints, .. }) => {
                    endpoints.sort_by_key(|endpoint| *endpoint != asked);
                    return Standing::Valid(endpoints);
                }
                Err(CallError::Revoked) => return Standing::Revoked,
                Err(e) => reason = e.into_text(),
            }
        }
        Standing::Unknown(reason)
    }
}

/// Revokes a credential, as its user or as root.
pub async fn revoke(access: &Access, endpoints: &[String], id: &str) -> CliResult {
    post::<Value>(access, endpoints, REVOKE_CREDENTIAL_PATH, &json!(id).to_string()).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credential_round_trips_and_truncated_text_is_rejected() {
        let credential = Credential {
            id: "1".into(),
            user: "ann".into(),
            expires_ms: 7,
            endpoints: vec!["[::1]:2379".into()],
            ca: "a\nb".into(),
            identity: "c".into(),
        };
        let text = credential.to_text();
        assert_eq!(Credential::parse(&format!("{text}\n")).unwrap().to_text(), text);
        assert!((0..text.len()).all(|end| Credential::parse(&text[..end]).is_none()));
    }
}
