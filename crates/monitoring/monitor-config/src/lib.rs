//! The schema of `prometheus.yml`, with the field names of Prometheus 3.x. Known but unsupported
//! fields are tracked so that they can be reported. Unknown fields are errors.
//!
//! **Why a crate**: deserialising so many fields generates a lot of code that runs once, so this
//! crate is optimised for size.
//!
//! **Must not know**: what the settings mean.

use serde::de::{Deserialize, DeserializeOwned, Deserializer, IgnoredAny};
use std::collections::BTreeMap;

/// Parses a YAML document, which may be empty. Errors include the line and column.
fn parse_yaml<T: DeserializeOwned + Default>(text: &str) -> Result<T, String> {
    let parsed = synod_monitor_rules::yaml::<Option<T>>(text).map_err(|e| match e.position {
        Some(position) => {
            format!("line {} column {}: {}", position.line, position.column, e.message)
        }
        None => e.message,
    });
    // Treat a file with only comments as an empty mapping.
    Ok(parsed?.unwrap_or_default())
}

/// Parses `prometheus.yml`.
pub fn parse_config(text: &str) -> Result<File, String> {
    parse_yaml(text)
}

/// Parses a file listed in `scrape_config_files`.
pub fn parse_scrape_file(text: &str) -> Result<ScrapeFile, String> {
    parse_yaml(text)
}

/// Parses the section `storage.tsdb.retention` on its own.
pub fn parse_retention(text: &str) -> Result<Retention, String> {
    parse_yaml(text)
}

/// Parses target groups from file or HTTP discovery, in YAML or JSON.
pub fn parse_targets(text: &str) -> Result<Vec<Static>, String> {
    parse_yaml(text)
}

/// Records the presence of a known field that Synod ignores.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Ignored(bool);

impl<'de> Deserialize<'de> for Ignored {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Ignored, D::Error> {
        IgnoredAny::deserialize(deserializer).map(|_| Ignored(true))
    }
}

/// Records the presence of an authentication method that Synod does not implement.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct UnsupportedAuth(pub bool);

impl<'de> Deserialize<'de> for UnsupportedAuth {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<UnsupportedAuth, D::Error> {
        IgnoredAny::deserialize(deserializer).map(|_| UnsupportedAuth(true))
    }
}

/// Deserialises a null value as the default.
fn or_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Option::<T>::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// A string-keyed map in which a null value becomes empty, as in Prometheus.
#[derive(Clone, PartialEq, Debug)]
pub struct Map<T>(BTreeMap<String, T>);

impl<T> Default for Map<T> {
    fn default() -> Map<T> {
        Map(BTreeMap::new())
    }
}

impl<T> std::ops::Deref for Map<T> {
    type Target = BTreeMap<String, T>;

    fn deref(&self) -> &BTreeMap<String, T> {
        &self.0
    }
}

impl<T> std::ops::DerefMut for Map<T> {
    fn deref_mut(&mut self) -> &mut BTreeMap<String, T> {
        &mut self.0
    }
}

impl<T> IntoIterator for Map<T> {
    type Item = (String, T);
    type IntoIter = std::collections::btree_map::IntoIter<String, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<'a, T> IntoIterator for &'a Map<T> {
    type Item = (&'a String, &'a T);
    type IntoIter = std::collections::btree_map::Iter<'a, String, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

impl<'de, T: Deserialize<'de> + Default> Deserialize<'de> for Map<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Map<T>, D::Error> {
        let entries = BTreeMap::<String, Option<T>>::deserialize(deserializer)?;
        let with_default = |(name, value): (String, Option<T>)| (name, value.unwrap_or_default());
        Ok(Map(entries.into_iter().map(with_default).collect()))
    }
}

/// Implements `Debug` with only the type's name, since the fields may contain secrets.
macro_rules! printed_by_name {
    ($name:ident) => {
        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(stringify!($name))
            }
        }
    };
}

/// A section of the configuration file.
pub trait Section {
    /// Returns the names of the fields that are set but ignored.
    fn ignored(&self) -> Vec<&'static str>;
}

/// Defines a section. The fields after the semicolon are accepted but ignored.
macro_rules! section {
    (
        $(#[$doc:meta])* $name:ident {
            $($field:ident: $kind:ty,)*
            ; $($none:ident),* $(,)?
        }
    ) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Default, serde::Deserialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct $name {
            $(#[serde(deserialize_with = "or_default")] pub $field: $kind,)*
            $(pub $none: Ignored,)*
        }

        printed_by_name!($name);

        impl Section for $name {
            fn ignored(&self) -> Vec<&'static str> {
                let fields: &[(&'static str, Ignored)] = &[$((stringify!($none), self.$none)),*];
                fields.iter().filter(|(_, ignored)| ignored.0).map(|(name, _)| *name).collect()
            }
        }
    };
}

/// Defines a section that also has the HTTP client fields.
macro_rules! http_section {
    (
        $(#[$doc:meta])* $name:ident {
            $($field:ident: $kind:ty,)*
            ; $($none:ident),* $(,)?
        }
    ) => {
        section! {
            $(#[$doc])* $name {
                $($field: $kind,)*
                basic_auth: Option<BasicAuth>,
                authorization: Option<Authorization>,
                bearer_token: String,
                bearer_token_file: String,
                tls_config: Tls,
                follow_redirects: Option<bool>,
                http_headers: Map<HeaderValues>,
                oauth2: Option<OAuth2>,
                proxy_url: String,
                no_proxy: String,
                proxy_from_environment: bool,
                proxy_connect_header: Map<Vec<String>>,
                ; enable_http2, $($none),*
            }
        }

        impl $name {
            fn proxy(&self) -> Proxy {
                Proxy {
                    proxy_url: self.proxy_url.clone(),
                    no_proxy: self.no_proxy.clone(),
                    proxy_from_environment: self.proxy_from_environment,
                    proxy_connect_header: self.proxy_connect_header.clone(),
                }
            }

            /// Returns the section's HTTP client settings.
            pub fn http(&self) -> Http {
                Http {
                    basic_auth: self.basic_auth.clone(),
                    authorization: self.authorization.clone(),
                    bearer_token: self.bearer_token.clone(),
                    bearer_token_file: self.bearer_token_file.clone(),
                    tls_config: self.tls_config.clone(),
                    follow_redirects: self.follow_redirects.unwrap_or(true),
                    http_headers: self.http_headers.clone(),
                    oauth2: self.oauth2.clone(),
                    proxy: self.proxy(),
                    unsupported_auth: None,
                }
            }
        }
    };
}

/// HTTP client settings, shared by several sections.
#[derive(Clone, PartialEq, Default)]
pub struct Http {
    pub basic_auth: Option<BasicAuth>,
    pub authorization: Option<Authorization>,
    pub bearer_token: String,
    pub bearer_token_file: String,
    pub tls_config: Tls,
    pub follow_redirects: bool,
    pub http_headers: Map<HeaderValues>,
    pub oauth2: Option<OAuth2>,
    pub proxy: Proxy,
    /// A requested but unimplemented authentication method. If set, no requests are sent.
    pub unsupported_auth: Option<&'static str>,
}

printed_by_name!(Http);
printed_by_name!(Proxy);

/// Proxy settings.
#[derive(Clone, PartialEq, Default)]
pub struct Proxy {
    pub proxy_url: String,
    pub no_proxy: String,
    pub proxy_from_environment: bool,
    pub proxy_connect_header: Map<Vec<String>>,
}

section! {
    OAuth2 {
        client_id: String,
        client_secret: String,
        client_secret_file: String,
        scopes: Vec<String>,
        token_url: String,
        endpoint_params: Map<String>,
        tls_config: Tls,
        proxy_url: String,
        no_proxy: String,
        proxy_from_environment: bool,
        proxy_connect_header: Map<Vec<String>>,
        grant_type: String,
        ; client_certificate_key, client_certificate_key_file, client_certificate_key_id,
        signature_algorithm, iss, audience, claims
    }
}

impl OAuth2 {
    /// Returns the proxy settings for token requests.
    pub fn proxy(&self) -> Proxy {
        Proxy {
            proxy_url: self.proxy_url.clone(),
            no_proxy: self.no_proxy.clone(),
            proxy_from_environment: self.proxy_from_environment,
            proxy_connect_header: self.proxy_connect_header.clone(),
        }
    }
}

section! {
    BasicAuth {
        username: String,
        username_file: String,
        password: String,
        password_file: String,
        ;
    }
}

section! {
    Authorization {
        r#type: String,
        credentials: String,
        credentials_file: String,
        credentials_ref: UnsupportedAuth,
        ;
    }
}

section! {
    Tls {
        ca: String,
        ca_file: String,
        cert: String,
        cert_file: String,
        key: String,
        key_file: String,
        server_name: String,
        insecure_skip_verify: bool,
        min_version: String,
        ; max_version
    }
}

impl Tls {
    /// Returns the current contents of the CA, certificate and key files.
    pub fn file_contents(&self) -> Vec<Vec<u8>> {
        let files = [&self.ca_file, &self.cert_file, &self.key_file];
        files.into_iter().map(|file| std::fs::read(file).unwrap_or_default()).collect()
    }

    /// Returns whether the CA, certificate or key comes from a file.
    pub fn reads_files(&self) -> bool {
        [&self.ca_file, &self.cert_file, &self.key_file].iter().any(|file| !file.is_empty())
    }
}

section! {
    HeaderValues {
        values: Vec<String>,
        secrets: Vec<String>,
        files: Vec<String>,
        ;
    }
}

section! {
    /// The top level of `prometheus.yml`.
    File {
        global: Global,
        scrape_configs: Vec<Scrape>,
        scrape_config_files: Vec<String>,
        rule_files: Vec<String>,
        alerting: Alerting,
        remote_write: Vec<RemoteWrite>,
        storage: Storage,
        otlp: Otlp,
        ; remote_read, tracing, runtime
    }
}

section! {
    Otlp {
        promote_resource_attributes: Vec<String>,
        promote_all_resource_attributes: bool,
        ignore_resource_attributes: Vec<String>,
        keep_identifying_resource_attributes: bool,
        promote_scope_metadata: bool,
        translation_strategy: String,
        label_name_underscore_sanitization: Option<bool>,
        label_name_preserve_multiple_underscores: Option<bool>,
        ; convert_histograms_to_nhcb
    }
}

section! {
    /// The top level of a file listed in `scrape_config_files`.
    ScrapeFile { scrape_configs: Vec<Scrape>, ; }
}

section! {
    Global {
        scrape_interval: Option<String>,
        scrape_timeout: Option<String>,
        evaluation_interval: Option<String>,
        rule_query_offset: Option<String>,
        external_labels: Map<String>,
        body_size_limit: Option<String>,
        sample_limit: Option<usize>,
        label_limit: Option<usize>,
        label_name_length_limit: Option<usize>,
        label_value_length_limit: Option<usize>,
        target_limit: Option<usize>,
        scrape_protocols: Option<Vec<String>>,
        scrape_native_histograms: Option<bool>,
        always_scrape_classic_histograms: Option<bool>,
        metric_name_validation_scheme: String,
        metric_name_escaping_scheme: String,
        ; query_log_file, query_max_series, query_max_samples_read, query_max_duration,
        scrape_failure_log_file, keep_dropped_targets, convert_classic_histograms_to_nhcb,
        extra_scrape_metrics, failed_request_logging
    }
}

section! {
    Storage { tsdb: Tsdb, exemplars: Exemplars, ; }
}

section! {
    Tsdb {
        out_of_order_time_window: Option<String>,
        retention: Retention,
        ; stale_series_compaction_threshold, chunk_encoding
    }
}

section! {
    Retention { time: Option<String>, size: Option<String>, ; percentage }
}

section! {
    Exemplars { ; max_exemplars }
}

http_section! {
    Scrape {
        job_name: String,
        scrape_interval: Option<String>,
        scrape_timeout: Option<String>,
        metrics_path: Option<String>,
        scheme: Option<String>,
        params: Map<Vec<String>>,
        honor_labels: bool,
        honor_timestamps: Option<bool>,
        track_timestamps_staleness: bool,
        fallback_scrape_protocol: Option<String>,
        relabel_configs: Vec<Relabel>,
        metric_relabel_configs: Vec<Relabel>,
        body_size_limit: Option<String>,
        sample_limit: Option<usize>,
        label_limit: Option<usize>,
        label_name_length_limit: Option<usize>,
        label_value_length_limit: Option<usize>,
        target_limit: Option<usize>,
        static_configs: Vec<Static>,
        file_sd_configs: Vec<FileSd>,
        http_sd_configs: Vec<HttpSd>,
        dns_sd_configs: Vec<DnsSd>,
        synod_sd_configs: Vec<SynodSd>,
        scrape_protocols: Option<Vec<String>>,
        scrape_native_histograms: Option<bool>,
        enable_compression: Option<bool>,
        always_scrape_classic_histograms: Option<bool>,
        native_histogram_bucket_limit: Option<usize>,
        native_histogram_min_bucket_factor: Option<f64>,
        metric_name_validation_scheme: String,
        metric_name_escaping_scheme: String,
        ; scrape_failure_log_file, keep_dropped_targets,
        convert_classic_histograms_to_nhcb, scrape_classic_histograms, extra_scrape_metrics,
        aws_sd_configs, azure_sd_configs, consul_sd_configs, digitalocean_sd_configs,
        docker_sd_configs, dockerswarm_sd_configs, ec2_sd_configs, eureka_sd_configs,
        gce_sd_configs, hetzner_sd_configs, ionos_sd_configs, kubernetes_sd_configs,
        kuma_sd_configs, lightsail_sd_configs, linode_sd_configs, marathon_sd_configs,
        nerve_sd_configs, nomad_sd_configs, openstack_sd_configs, ovhcloud_sd_configs,
        puppetdb_sd_configs, scaleway_sd_configs, serverset_sd_configs, stackit_sd_configs,
        triton_sd_configs, uyuni_sd_configs, vultr_sd_configs, ecs_sd_configs, msk_sd_configs,
        rds_sd_configs, oci_sd_configs, outscale_sd_configs, failed_request_logging
    }
}

section! {
    Static { targets: Vec<String>, labels: Map<String>, ; }
}

section! {
    FileSd { files: Vec<String>, refresh_interval: Option<String>, ; }
}

http_section! {
    HttpSd { url: String, refresh_interval: Option<String>, ; }
}

section! {
    DnsSd {
        names: Vec<String>,
        r#type: Option<String>,
        port: Option<u16>,
        refresh_interval: Option<String>,
        ;
    }
}

section! {
    /// Synod-specific discovery of service instances in the cluster's registry.
    SynodSd { services: Vec<String>, refresh_interval: Option<String>, ; }
}

section! {
    Relabel {
        source_labels: Vec<String>,
        separator: Option<String>,
        regex: Option<String>,
        modulus: u64,
        target_label: String,
        replacement: Option<String>,
        action: Option<String>,
        ;
    }
}

section! {
    Alerting {
        alert_relabel_configs: Vec<Relabel>,
        alertmanagers: Vec<Alertmanager>,
        ;
    }
}

http_section! {
    Alertmanager {
        static_configs: Vec<Static>,
        file_sd_configs: Vec<FileSd>,
        http_sd_configs: Vec<HttpSd>,
        dns_sd_configs: Vec<DnsSd>,
        synod_sd_configs: Vec<SynodSd>,
        scheme: Option<String>,
        path_prefix: String,
        timeout: Option<String>,
        api_version: Option<String>,
        relabel_configs: Vec<Relabel>,
        sigv4: UnsupportedAuth,
        ; alert_relabel_configs,
        aws_sd_configs, azure_sd_configs, consul_sd_configs, digitalocean_sd_configs,
        docker_sd_configs, dockerswarm_sd_configs, ec2_sd_configs, eureka_sd_configs,
        gce_sd_configs, hetzner_sd_configs, ionos_sd_configs, kubernetes_sd_configs,
        kuma_sd_configs, lightsail_sd_configs, linode_sd_configs, marathon_sd_configs,
        nerve_sd_configs, nomad_sd_configs, openstack_sd_configs, ovhcloud_sd_configs,
        puppetdb_sd_configs, scaleway_sd_configs, serverset_sd_configs, stackit_sd_configs,
        triton_sd_configs, uyuni_sd_configs, vultr_sd_configs, ecs_sd_configs, msk_sd_configs,
        rds_sd_configs, oci_sd_configs, outscale_sd_configs
    }
}

http_section! {
    RemoteWrite {
        url: String,
        name: String,
        remote_timeout: Option<String>,
        headers: Map<String>,
        write_relabel_configs: Vec<Relabel>,
        protobuf_message: Option<String>,
        queue_config: Queue,
        send_native_histograms: bool,
        send_exemplars: bool,
        sigv4: UnsupportedAuth,
        azuread: UnsupportedAuth,
        google_iam: UnsupportedAuth,
        ; metadata_config, round_robin_dns, failed_request_logging, convert_nhcb_to_classic
    }
}

section! {
    Queue {
        max_samples_per_send: Option<usize>,
        batch_send_deadline: Option<String>,
        min_backoff: Option<String>,
        max_backoff: Option<String>,
        retry_on_http_429: bool,
        sample_age_limit: Option<String>,
        min_shards: Option<usize>,
        max_shards: Option<usize>,
        capacity: Option<usize>,
        ;
    }
}
