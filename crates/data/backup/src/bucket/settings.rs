//! Decides which store is used and as whom, in the order of the AWS SDKs.

use super::profile::{Files, Profile, Variables};
use http::Uri;
use std::path::PathBuf;
use synod_s3_client::outbound::is_loopback;
use synod_s3_client::parse_endpoint;

pub(super) const MISSING_CREDENTIALS: &str = "S3 credentials are missing: set AWS_ACCESS_KEY_ID and \
    AWS_SECRET_ACCESS_KEY (`synod object key` prints them for Synod's own object store), or \
    AWS_PROFILE, and AWS_ENDPOINT_URL unless the store is Amazon's";
const METADATA_ENDPOINT: &str = "http://169.254.169.254";
/// The addresses of the credential agents of ECS and of EKS.
const AGENT_HOSTS: [&str; 3] = ["169.254.170.2", "169.254.170.23", "[fd00:ec2::23]"];
/// The keys of profiles whose credentials Synod cannot get. To ignore one would be to act as
/// somebody else.
const UNSUPPORTED_KEYS: [&str; 5] =
    ["role_arn", "sso_session", "sso_start_url", "login_session", "credential_process"];

/// Where the credentials come from.
#[derive(PartialEq, Eq)]
#[cfg_attr(test, derive(Debug))]
pub(super) enum Identity {
    Keys {
        id: String,
        secret: String,
        token: Option<String>,
    },
    /// A role that STS grants for a web identity token.
    Web {
        token_file: String,
        role: String,
        session: String,
        endpoint: String,
    },
    /// A role from the agent of ECS or EKS.
    Container {
        url: String,
        token_file: Option<String>,
        token: Option<String>,
    },
    /// A role from the instance metadata service.
    Instance {
        endpoint: String,
    },
}

pub(super) struct Settings {
    pub endpoint: String,
    pub region: String,
    pub ca_bundle: Option<PathBuf>,
    pub identity: Identity,
}

/// Reads two settings that are valid only together.
fn pair(get: Variables<'_>, [first, second]: [&str; 2]) -> Result<Option<[String; 2]>, String> {
    match (get(first), get(second)) {
        (Some(a), Some(b)) => Ok(Some([a, b])),
        (None, None) => Ok(None),
        (Some(_), None) => Err(format!("{first} is set, but {second} is not")),
        (None, Some(_)) => Err(format!("{second} is set, but {first} is not")),
    }
}

fn keys(get: Variables<'_>, [id, secret, token]: [&str; 3]) -> Result<Option<Identity>, String> {
    Ok(pair(get, [id, secret])?.map(|[id, secret]| Identity::Keys {
        id,
        secret,
        token: get(token),
    }))
}

/// Returns the URL of a service, if one is set.
fn service_endpoint(
    variable: Variables<'_>,
    profile: &Profile,
    own: &str,
) -> Result<Option<String>, String> {
    let set = [own, "AWS_ENDPOINT_URL"].into_iter().find_map(|name| Some((name, variable(name)?)));
    if set.is_none() && profile.get("services").is_some() {
        return Err(format!(
            "`services` in the AWS profile {:?} is not supported: set {own}",
            profile.name
        ));
    }
    let set = set.or_else(|| Some(("endpoint_url", profile.get("endpoint_url")?)));
    set.map(|(name, url)| parse_endpoint(name, &url)).transpose()
}

fn container(variable: Variables<'_>) -> Result<Option<Identity>, String> {
    let relative = variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
    let url = relative.map(|path| format!("http://{}{path}", AGENT_HOSTS[0]));
    let Some(url) = url.or_else(|| variable("AWS_CONTAINER_CREDENTIALS_FULL_URI")) else {
        return Ok(None);
    };
    let is_safe = url.parse::<Uri>().is_ok_and(|uri| {
        let is_agent = uri.host().is_some_and(|host| AGENT_HOSTS.contains(&host));
        uri.scheme_str() == Some("https") || is_agent || is_loopback(&uri)
    });
    if !is_safe {
        return Err(
            "the URI in AWS_CONTAINER_CREDENTIALS_FULL_URI or _RELATIVE_URI must use https, \
                    or name loopback or the agent of ECS or EKS"
                .into(),
        );
    }
    let token_file = variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE");
    let token = variable("AWS_CONTAINER_AUTHORIZATION_TOKEN");
    Ok(Some(Identity::Container { url, token_file, token }))
}

/// Finds the identity of a process that has no keys in its environment.
fn identity(variable: Variables<'_>, profile: &Profile, region: &str) -> Result<Identity, String> {
    let key = |name: &str| profile.get(name);
    let in_profile = |reason| format!("the AWS profile {:?}: {reason}", profile.name);
    let web = if variable("AWS_WEB_IDENTITY_TOKEN_FILE").is_some() {
        pair(variable, ["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"])?
    } else if key("web_identity_token_file").is_some() {
        pair(&key, ["web_identity_token_file", "role_arn"]).map_err(in_profile)?
    } else {
        None
    };
    if let Some([token_file, role]) = web {
        let session = variable("AWS_ROLE_SESSION_NAME").or_else(|| key("role_session_name"));
        let session = session.unwrap_or_else(|| "synod-backup".into());
        let endpoint = service_endpoint(variable, profile, "AWS_ENDPOINT_URL_STS")?;
        let endpoint = endpoint.unwrap_or_else(|| format!("https://sts.{region}.amazonaws.com"));
        return Ok(Identity::Web { token_file, role, session, endpoint });
    }
    if let Some(name) = UNSUPPORTED_KEYS.into_iter().find(|name| key(name).is_some()) {
        return Err(in_profile(format!(
            "`{name}` is not supported: run `eval \"$(aws configure export-credentials --format \
             env)\"` first, and set AWS_REGION"
        )));
    }
    let own = keys(&key, ["aws_access_key_id", "aws_secret_access_key", "aws_session_token"]);
    if let Some(keys) = own.map_err(in_profile)? {
        return Ok(keys);
    }
    if let Some(agent) = container(variable)? {
        return Ok(agent);
    }
    if variable("AWS_EC2_METADATA_DISABLED").is_some_and(|text| text.eq_ignore_ascii_case("true")) {
        return Err(MISSING_CREDENTIALS.into());
    }
    let name = "AWS_EC2_METADATA_SERVICE_ENDPOINT";
    let endpoint = variable(name).or_else(|| key("ec2_metadata_service_endpoint"));
    let endpoint = parse_endpoint(name, endpoint.as_deref().unwrap_or(METADATA_ENDPOINT))?;
    Ok(Identity::Instance { endpoint })
}

impl Settings {
    pub fn resolve(variable: Variables<'_>, read: Files<'_>) -> Result<Settings, String> {
        let variable = &|name: &str| {
            variable(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
        };
        let keys =
            keys(variable, ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"])?;
        // A profile that was written for other keys must not send their backups elsewhere.
        let profile =
            if keys.is_some() { Profile::default() } else { Profile::load(variable, read)? };
        let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
        let region = region.or_else(|| profile.get("region")).unwrap_or_else(|| "us-east-1".into());
        let endpoint = service_endpoint(variable, &profile, "AWS_ENDPOINT_URL_S3")?;
        Ok(Settings {
            endpoint: endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com")),
            ca_bundle: variable("AWS_CA_BUNDLE")
                .or_else(|| profile.get("ca_bundle"))
                .map(PathBuf::from),
            identity: keys.map_or_else(|| identity(variable, &profile, &region), Ok)?,
            region,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::ErrorKind;

    const CONFIG: &str = "\
[default]
region = eu-west-1
[profile store] # a comment
endpoint_url = https://store.example/
s3 =
  region = nested
; region = commented
aws_access_key_id = overridden
[profile sso]
sso_session = work
[profile chained]
role_arn = arn:admin
source_profile = store
[profile web]
role_arn = arn:web
web_identity_token_file = /token
";
    const CREDENTIALS: &str = "[store]\r\n  AWS_ACCESS_KEY_ID=id\r\n  aws_secret_access_key = a=b\r\n\
                               [chained]\naws_access_key_id=x\naws_secret_access_key: y";

    fn resolve(variables: &[(&str, &str)]) -> Result<Settings, String> {
        let variable = |name: &str| {
            let mut all = variables.iter().chain(&[("HOME", "/home/ann")]);
            all.find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned())
        };
        Settings::resolve(&variable, &|path| match path {
            "/home/ann/.aws/config" => Ok(CONFIG.into()),
            "/home/ann/.aws/credentials" => Ok(CREDENTIALS.into()),
            _ => Err(ErrorKind::PermissionDenied.into()),
        })
    }

    #[test]
    fn profile_supplies_keys_and_store() {
        let settings = resolve(&[("AWS_PROFILE", "store")]).unwrap();
        let keys = Identity::Keys { id: "id".into(), secret: "a=b".into(), token: None };
        assert_eq!(settings.identity, keys);
        assert_eq!([settings.endpoint, settings.region], ["https://store.example", "us-east-1"]);
        assert_eq!(resolve(&[]).unwrap().endpoint, "https://s3.eu-west-1.amazonaws.com");
    }

    #[test]
    fn keys_in_the_environment_shut_profiles_out() {
        let keys =
            [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b"), ("AWS_PROFILE", "store")];
        assert_eq!(resolve(&keys).unwrap().endpoint, "https://s3.us-east-1.amazonaws.com");
    }

    #[test]
    fn roles_are_found_in_order() {
        let identity = |variables: &[(&str, &str)]| resolve(variables).unwrap().identity;
        let agent = ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/v2/x");
        let web = Identity::Web {
            token_file: "/token".into(),
            role: "arn:web".into(),
            session: "synod-backup".into(),
            endpoint: "https://sts.us-east-1.amazonaws.com".into(),
        };
        assert_eq!(identity(&[agent, ("AWS_PROFILE", "web")]), web);
        let url = "http://169.254.170.2/v2/x".into();
        assert_eq!(identity(&[agent]), Identity::Container { url, token_file: None, token: None });
        let instance = Identity::Instance { endpoint: METADATA_ENDPOINT.into() };
        assert_eq!(identity(&[("HOME", "/closed")]), instance);
    }

    #[test]
    fn no_other_identity_replaces_one_that_is_unusable() {
        for (variable, wanted) in [
            (("AWS_PROFILE", "sso"), "`sso_session` is not supported"),
            (("AWS_PROFILE", "chained"), "`role_arn` is not supported"),
            (("AWS_PROFILE", "typo"), "no profile \"typo\" in /home/ann/.aws/config or"),
            (("AWS_CONFIG_FILE", "/closed"), "/closed: permission denied"),
            (("AWS_ACCESS_KEY_ID", "a"), "AWS_SECRET_ACCESS_KEY is not"),
            (("AWS_WEB_IDENTITY_TOKEN_FILE", "/token"), "AWS_ROLE_ARN is not"),
            (("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://far.example/"), "must use https"),
            (("AWS_EC2_METADATA_DISABLED", "TRUE"), "credentials are missing"),
        ] {
            let error = resolve(&[variable]).err().unwrap_or_default();
            assert!(error.contains(wanted), "{variable:?}: {error}");
        }
    }
}
