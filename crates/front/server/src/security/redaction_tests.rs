//! Tests that `Debug` output never reveals passwords, tokens or keys.

use crate::settings::Settings;
use base64::prelude::{BASE64_STANDARD, Engine};
use std::fmt::Debug;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;
use synod_client::Access;
use synod_kv_services::login::Jwt;
use synod_kv_state::{AuthChange, AuthStore, Command, User};
use synod_monitor::config::Config;
use synod_tls::{CertPair, ClusterCa, JwtSigner, MEMBER_COMMON_NAME, Tls, TlsOptions};

const SECRET: &str = "hush-hush";
/// `ann` and the secret in Base64, as in a Basic authentication header.
const BASIC: &str = "YW5uOmh1c2gtaHVzaA==";

fn assert_redacted(value: &dyn Debug) {
    let text = format!("{value:?}");
    assert!(!text.contains("hush") && !text.contains(BASIC), "{text}");
    // Also check for the secret as a byte array.
    let bytes = format!("{:?}", SECRET.as_bytes());
    assert!(!text.contains(bytes.trim_matches(['[', ']'])), "{text}");
}

#[test]
fn passwords_and_tokens_are_not_printed() {
    let secret = || SECRET.to_owned();
    let user = User { hash: secret(), ..User::default() };
    assert_redacted(&user);
    let users = [("ann".to_owned(), user)].into();
    assert_redacted(&AuthStore { secret: SECRET.into(), users, ..AuthStore::default() });
    for change in [
        AuthChange::Enable(SECRET.into()),
        AuthChange::AddUser("ann".into(), secret()),
        AuthChange::SetPassword("ann".into(), secret()),
    ] {
        let command = Box::new(Command::Users(change));
        assert_redacted(&Command::Checked { revision: 1, command });
    }
    assert_redacted(&Access::default().with_user("ann", SECRET));
    assert_redacted(&Access::default().with_tokens(|| Some(SECRET.to_owned())));
    assert_redacted(&synod_s3::KvPair { key: "k".into(), value: SECRET.into(), revision: 1 });
    let webhooks = format!("http://ann:{SECRET}@h/");
    assert_redacted(&Settings {
        monitor_webhooks: webhooks.as_str().into(),
        ..Settings::default()
    });

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("secret");
    std::fs::write(&file, SECRET).unwrap();
    let signer = JwtSigner::open("HS256", None, Some(&file)).unwrap();
    assert_redacted(&Jwt::new(signer, Duration::from_secs(1)));
}

#[test]
fn what_prometheus_keeps_to_itself_is_not_printed() {
    let auth_configs = [
        "basic_auth: {username: ann, password: hush-hush}",
        "authorization: {credentials: hush-hush}",
        "bearer_token: hush-hush",
        "oauth2: {client_id: a, client_secret: hush-hush, token_url: 'http://h/'}",
        "http_headers: {x: {secrets: [hush-hush]}}",
        "proxy_url: 'http://ann:hush-hush@h:1'",
    ];
    for how in auth_configs {
        let text = format!(
            "scrape_configs: [{{job_name: a, {how}}}]\n\
             remote_write: [{{url: 'http://ann:hush-hush@h/', {how}}}]\n\
             alerting: {{alertmanagers: [{{{how}}}]}}\n"
        );
        let config = Config::parse(&text, Path::new("/")).unwrap_or_else(|e| panic!("{how}: {e}"));
        assert_redacted(&(config.jobs, config.alertmanagers, config.remote_write));
    }
}

#[tokio::test]
async fn private_keys_are_not_printed() {
    let dir = tempfile::tempdir().unwrap();
    let [file, cert_file, key_file] = ["c.pem", "n.pem", "n.key"].map(|name| dir.path().join(name));
    let text = ClusterCa::generate().unwrap();
    std::fs::write(&file, &text).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600))
        .expect("the file mode is set");
    let authority = ClusterCa::open(&file).expect("the CA file is valid");
    let CertPair { cert, key } =
        authority.issue(MEMBER_COMMON_NAME, Vec::new(), Duration::from_secs(60)).unwrap();
    std::fs::write(&cert_file, cert).unwrap();
    std::fs::write(&key_file, &key).unwrap();
    let options = TlsOptions {
        cert: cert_file.clone(),
        key: key_file.clone(),
        ca: file.clone(),
        ..Default::default()
    };
    let tls = Tls::open(options).expect("the CA file is valid");
    let access = Access::default().with_tls(&file, Some((&cert_file, &key_file))).unwrap();
    let caller = ClusterCa::client_tls(&file, "ann").unwrap();
    let debug_text = format!("{authority:?}{tls:?}{access:?}{caller:?}");
    for pem in [text, key] {
        let (_, secret) = pem.split_once("PRIVATE KEY-----\n").unwrap();
        let line = secret.lines().next().unwrap();
        // Check for both the Base64 text and the raw bytes.
        let bytes = BASE64_STANDARD.decode(line).unwrap();
        let numbers = format!("{:?}", &bytes[bytes.len() - 8..]);
        assert!(!debug_text.contains(line), "{debug_text}");
        assert!(!debug_text.contains(numbers.trim_matches(['[', ']'])), "{debug_text}");
    }
}
