//! Validation of the HTTP client settings that several sections share.

use super::field_error::FieldError;
use super::validate::{IgnoredFields, Validated, resolve_path};
use std::path::Path;
use synod_monitor_config::{Http, OAuth2, Proxy, Section, Tls, UnsupportedAuth};

/// The authentication methods, of which at most one can be set.
const AUTH_FIELDS: [&str; 4] = ["basic_auth", "authorization", "oauth2", "bearer_token"];

/// Resolves file paths against `base` and checks that at most one authentication method is set.
pub(super) fn http(
    mut http: Http,
    base: &Path,
    ignored: &mut IgnoredFields<'_>,
) -> Validated<Http> {
    ignored.add(http.tls_config.ignored());
    let methods = [
        http.basic_auth.is_some(),
        http.authorization.is_some(),
        http.oauth2.is_some(),
        !http.bearer_token.is_empty() || !http.bearer_token_file.is_empty(),
    ];
    if methods.iter().filter(|method| **method).count() > 1 {
        let reason = "only one of basic_auth, authorization, oauth2 and bearer_token can be used";
        let first = AUTH_FIELDS.iter().zip(methods).find(|(_, is_set)| *is_set);
        return Err(FieldError::verbatim(first.map_or("", |(field, _)| *field), reason));
    }
    inline_or_file(&http.bearer_token, &mut http.bearer_token_file, "bearer_token", base)?;
    if let Some(basic) = &mut http.basic_auth {
        inline_or_file(&basic.username, &mut basic.username_file, "basic_auth.username", base)?;
        inline_or_file(&basic.password, &mut basic.password_file, "basic_auth.password", base)?;
    }
    if let Some(a) = &mut http.authorization {
        if a.r#type.eq_ignore_ascii_case("basic") {
            return Err(FieldError::new(
                "authorization.type",
                "the basic type is not allowed here: use basic_auth instead",
            ));
        }
        inline_or_file(&a.credentials, &mut a.credentials_file, "authorization.credentials", base)?;
        if a.credentials_ref.0 {
            http.unsupported_auth = Some("authorization.credentials_ref");
        }
    }
    if let Some(oauth) = &mut http.oauth2 {
        if matches!(&*oauth.grant_type, "" | "client_credentials") {
            check_oauth2(oauth, base, ignored).map_err(|error| error.within("oauth2"))?;
        } else {
            http.unsupported_auth = Some("an oauth2.grant_type other than client_credentials");
        }
    }
    check_tls(&mut http.tls_config, base)?;
    check_proxy(&http.proxy)?;
    let files = http.http_headers.values_mut().flat_map(|h| &mut h.files);
    files.for_each(|file| *file = resolve_path(base, file));
    Ok(http)
}

/// Records which of the unimplemented authentication methods in `methods` is requested, and rejects
/// combinations with other methods.
pub(super) fn with_unsupported_auth(
    mut http: Http,
    methods: &[(&'static str, UnsupportedAuth)],
) -> Validated<Http> {
    let has_other_auth =
        http.basic_auth.is_some() || http.authorization.is_some() || http.oauth2.is_some();
    let mut required_methods =
        methods.iter().filter(|(_, demanded)| demanded.0).map(|(name, _)| *name);
    if let Some(method) = required_methods.next() {
        if has_other_auth || required_methods.next().is_some() {
            let message = format!("{method} cannot be combined with another authentication method");
            return Err(FieldError::verbatim(method, &message));
        }
        http.unsupported_auth = Some(method);
    }
    Ok(http)
}

/// Checks that a setting is not given both inline and as a file, and resolves the file against
/// `base`.
fn inline_or_file(value: &str, file: &mut String, name: &str, base: &Path) -> Validated<()> {
    if file.is_empty() {
        return Ok(());
    }
    if !value.is_empty() {
        return Err(FieldError::verbatim(
            name,
            &format!("only one of {name} and {name}_file can be used"),
        ));
    }
    *file = resolve_path(base, file);
    Ok(())
}

fn check_tls(tls: &mut Tls, base: &Path) -> Validated<()> {
    inline_or_file(&tls.ca, &mut tls.ca_file, "tls_config.ca", base)?;
    inline_or_file(&tls.cert, &mut tls.cert_file, "tls_config.cert", base)?;
    inline_or_file(&tls.key, &mut tls.key_file, "tls_config.key", base)?;
    let cert = tls.cert.is_empty() && tls.cert_file.is_empty();
    let key = &tls.key;
    if cert != (key.is_empty() && tls.key_file.is_empty()) {
        return Err(FieldError::new(
            "tls_config",
            "a client certificate and its private key must be set together",
        ));
    }
    if !matches!(&*tls.min_version, "" | "TLS10" | "TLS11" | "TLS12" | "TLS13") {
        let version = &tls.min_version;
        return Err(FieldError::invalid(
            "tls_config.min_version",
            version,
            "is not one of TLS10 to TLS13",
        ));
    }
    Ok(())
}

fn check_oauth2(oauth: &mut OAuth2, base: &Path, ignored: &mut IgnoredFields<'_>) -> Validated<()> {
    ignored.add(oauth.ignored());
    ignored.add(oauth.tls_config.ignored());
    if oauth.client_id.is_empty() {
        return Err(FieldError::verbatim("client_id", "client_id is missing"));
    }
    if oauth.client_secret.is_empty() && oauth.client_secret_file.is_empty() {
        return Err(FieldError::verbatim(
            "client_secret",
            "client_secret or client_secret_file is missing",
        ));
    }
    if oauth.token_url.is_empty() {
        return Err(FieldError::verbatim("token_url", "token_url is missing"));
    }
    inline_or_file(&oauth.client_secret, &mut oauth.client_secret_file, "client_secret", base)?;
    check_tls(&mut oauth.tls_config, base)?;
    check_proxy(&oauth.proxy())
}

fn check_proxy(proxy: &Proxy) -> Validated<()> {
    let url = !proxy.proxy_url.is_empty();
    let no = !proxy.no_proxy.is_empty();
    if proxy.proxy_from_environment && (url || no) {
        return Err(FieldError::verbatim(
            "proxy_from_environment",
            "proxy_from_environment cannot be combined with proxy_url or no_proxy",
        ));
    }
    if no && !url {
        return Err(FieldError::verbatim("no_proxy", "no_proxy needs proxy_url"));
    }
    if !proxy.proxy_connect_header.is_empty() && !url && !proxy.proxy_from_environment {
        return Err(FieldError::verbatim(
            "proxy_connect_header",
            "proxy_connect_header needs proxy_url",
        ));
    }
    if proxy.proxy_url.starts_with("://") {
        return Err(FieldError::verbatim("proxy_url", "proxy_url has no scheme"));
    }
    Ok(())
}
