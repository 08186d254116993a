//! The endpoint and credentials, from the standard AWS environment variables.

use http::Uri;
use std::path::PathBuf;
use synod_http_client::outbound::Trust;
use synod_s3_records::KeyPair;

/// The variables that are read. Processes that act on a user's behalf need them too.
pub const ENV_VARIABLES: [&str; 8] = [
    "AWS_ENDPOINT_URL_S3",
    "AWS_ENDPOINT_URL",
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_CA_BUNDLE",
];

/// An S3 endpoint with credentials.
#[derive(Clone)]
pub struct S3Account {
    /// `http://HOST:PORT`
    pub endpoint: String,
    /// The region that requests are signed for.
    pub region: String,
    pub credentials: KeyPair,
    /// The session token for temporary credentials.
    pub token: Option<String>,
    /// The CA bundle (PEM), or `None` for the system's trust store.
    pub ca_bundle: Option<PathBuf>,
    /// The file with the cluster's own CA, which is trusted too.
    pub cluster_ca: Option<PathBuf>,
}

/// Checks the URL of a service, and drops its trailing slash. `name` is the setting that holds it.
pub fn parse_endpoint(name: &str, text: &str) -> Result<String, String> {
    let endpoint = text.trim_end_matches('/');
    let is_valid = endpoint.parse::<Uri>().is_ok_and(|uri| {
        let is_http = matches!(uri.scheme_str(), Some("http" | "https"));
        is_http && uri.authority().is_some() && ["", "/"].contains(&uri.path())
    });
    match is_valid {
        true => Ok(endpoint.to_owned()),
        false => Err(format!("{name} is {text:?}: expected http://HOST:PORT or https://HOST")),
    }
}

impl S3Account {
    pub(crate) fn trust(&self) -> Trust<'_> {
        Trust { bundle: self.ca_bundle.as_deref(), cluster: self.cluster_ca.as_deref() }
    }

    /// Builds an account from the variables. The error names the missing or invalid one.
    pub fn from_env(variable: impl Fn(&str) -> Option<String>) -> Result<S3Account, String> {
        let get = |names: &[&str]| {
            let mut values = names.iter().filter_map(|name| variable(name));
            values.find(|value| !value.trim().is_empty()).map(|value| value.trim().to_owned())
        };
        let key = get(&["AWS_ACCESS_KEY_ID"]);
        let secret = get(&["AWS_SECRET_ACCESS_KEY"]);
        let (Some(access_key), Some(secret_key)) = (key, secret) else {
            return Err(
                "S3 credentials are missing: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY \
                        (`synod object key` prints them for Synod's own object store)"
                    .into(),
            );
        };
        let region = get(&["AWS_REGION", "AWS_DEFAULT_REGION"]);
        let region = region.unwrap_or_else(|| "us-east-1".into());
        let endpoint = get(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]);
        let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        Ok(S3Account {
            endpoint: parse_endpoint("AWS_ENDPOINT_URL", &endpoint)?,
            region,
            credentials: KeyPair { access_key, secret_key },
            token: get(&["AWS_SESSION_TOKEN"]),
            ca_bundle: get(&["AWS_CA_BUNDLE"]).map(PathBuf::from),
            cluster_ca: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn account_from(variables: &[(&str, &str)]) -> Result<S3Account, String> {
        S3Account::from_env(|name| {
            variables.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn reads_standard_aws_environment_variables() {
        let pair = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b ")];
        let with_vars =
            |more: &[(&'static str, &'static str)]| account_from(&[&pair[..], more].concat());
        let aws_account = with_vars(&[("AWS_REGION", "eu-west-1"), ("AWS_ENDPOINT_URL", "")]);
        let aws_account = aws_account.unwrap();
        assert_eq!(aws_account.endpoint, "https://s3.eu-west-1.amazonaws.com");
        assert_eq!((&*aws_account.credentials.secret_key, &aws_account.token), ("b", &None));
        let custom_account = with_vars(&[("AWS_ENDPOINT_URL", "http://127.0.0.1:9000/")]).unwrap();
        assert_eq!(
            (&*custom_account.endpoint, &*custom_account.region),
            ("http://127.0.0.1:9000", "us-east-1")
        );
        assert!(account_from(&pair[..1]).is_err_and(|reason| reason.contains("synod object key")));
        for bad in ["127.0.0.1:9000", "ftp://x", "http://x/y", "http://"] {
            assert!(
                with_vars(&[("AWS_ENDPOINT_URL", bad)]).is_err_and(|reason| reason.contains(bad)),
                "{bad}"
            );
        }
    }
}
