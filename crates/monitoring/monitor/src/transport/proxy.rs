//! Reads the proxy settings of a section of the configuration.

use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use std::sync::Arc;
use synod_http_client::{Matcher, ProxyRules};
use synod_monitor_config::Proxy;

/// Supported schemes of `proxy_url`.
const SCHEMES: [&str; 4] = ["http://", "https://", "socks5://", "socks5h://"];

/// Builds the proxy selection from the settings. Returns `None` if no proxy is configured.
pub(crate) fn proxy_rules(settings: &Proxy) -> Result<Option<Arc<ProxyRules>>, String> {
    let matcher = if !settings.proxy_url.is_empty() {
        let url = &*settings.proxy_url;
        if !SCHEMES.iter().any(|scheme| url.starts_with(scheme)) {
            let schemes = SCHEMES.join(", ");
            return Err(format!("proxy_url: the scheme must be one of {schemes}"));
        }
        let matcher = Matcher::builder().all(url).no(&*settings.no_proxy).build();
        let placeholder = Uri::from_static("http://synod.invalid/");
        if settings.no_proxy.is_empty() && matcher.intercept(&placeholder).is_none() {
            return Err("proxy_url has no host".into());
        }
        matcher
    } else if settings.proxy_from_environment {
        Matcher::from_env()
    } else {
        return Ok(None);
    };
    let mut headers = HeaderMap::new();
    for (name, values) in &settings.proxy_connect_header {
        let key = HeaderName::try_from(&**name)
            .map_err(|e| format!("proxy_connect_header {name:?}: {e}"))?;
        for value in values {
            let mut value = HeaderValue::try_from(&**value)
                .map_err(|e| format!("proxy_connect_header {name:?}: {e}"))?;
            value.set_sensitive(true);
            headers.append(&key, value);
        }
    }
    Ok(Some(Arc::new(ProxyRules { matcher, headers })))
}
