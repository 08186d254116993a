use super::*;
use crate::relabel::Action;

fn parse(text: &str) -> Result<Config, String> {
    Config::parse(text, Path::new("/conf"))
}

/// A configuration with many of the fields that real files use.
const WHOLE: &str = r#"
global:
  scrape_interval: 15s
  evaluation_interval: 30s
  external_labels: {cluster: a, replica: "1"}
  scrape_protocols: [OpenMetricsText1.0.0]
rule_files: ["rules/*.yml", /abs/x.yml]
alerting:
  alertmanagers:
  - static_configs: [{targets: ["am:9093"]}]
    path_prefix: /am
    timeout: 5s
scrape_configs:
- job_name: node
  scrape_interval: 1m30s
  scrape_timeout: 20s
  honor_labels: true
  params: {module: [a, b]}
  basic_auth: {username: u, password_file: secret}
  tls_config: {ca_file: ca.pem, insecure_skip_verify: true}
  body_size_limit: 10MB
  sample_limit: 1000
  fallback_scrape_protocol: OpenMetricsText1.0.0
  static_configs:
  - targets: ["a:1", "b:2"]
    labels: {env: prod}
  file_sd_configs: [{files: ["targets/*.json"]}]
  http_sd_configs: [{url: "http://sd/x", refresh_interval: 10s}]
  dns_sd_configs: [{names: [_p._tcp.x], refresh_interval: 1m}]
  synod_sd_configs: [{services: [web]}]
  relabel_configs:
  - source_labels: [__address__]
    regex: '(.*):\d+'
    target_label: host
  metric_relabel_configs:
  - {action: drop, source_labels: [__name__], regex: 'go_.*'}
  kubernetes_sd_configs: [{role: pod}]
remote_write:
- url: https://far/api/v1/write
  bearer_token: t
  protobuf_message: io.prometheus.write.v2.Request
  queue_config: {max_samples_per_send: 500, max_shards: 3}
storage:
  tsdb: {out_of_order_time_window: 10m, retention: {time: 30d, size: 1GB}}
"#;

#[test]
fn full_config_is_parsed() {
    let config = parse(WHOLE).unwrap();
    let job = &config.jobs[0];
    let s = Duration::from_secs;
    assert_eq!((job.interval, job.timeout), (s(90), s(20)));
    assert_eq!((job.limits.body, job.limits.samples), (10 << 20, 1_000));
    assert_eq!(job.http.tls_config.ca_file, "/conf/ca.pem");
    assert_eq!(job.http.basic_auth.as_ref().unwrap().password_file, "/conf/secret");
    assert_eq!(job.discovery.len(), 5);
    let Discovery::Static(groups) = &job.discovery[0] else { panic!("{:?}", job.discovery) };
    assert_eq!(groups[0].targets, ["a:1", "b:2"]);
    assert_eq!(job.metric_relabel[0].action, Action::Drop);
    assert_eq!(config.rule_files, ["/conf/rules/*.yml", "/abs/x.yml"]);
    assert_eq!(config.evaluation_interval, s(30));
    assert_eq!(config.alertmanagers[0].path_prefix, "/am");
    let remote = &config.remote_write[0];
    assert!(remote.version2 && remote.queue.samples_max == 500 && remote.name == "0");
    assert_eq!(config.out_of_order, Some(s(600)));
    assert_eq!((config.retention, config.retention_bytes), (Some(s(30 * 86_400)), Some(1 << 30)));
    assert_eq!(remote.queue.shards, (1, 3));
    assert_eq!(config.ignored, ["scrape_configs[0] (node).kubernetes_sd_configs"]);
    // The rendered configuration contains no secrets.
    let yaml = config.to_yaml();
    assert!(yaml.contains("job_name: \"node\"") && !yaml.contains("secret"), "{yaml}");
    assert!(parse(&yaml).is_ok(), "{yaml}");
}

#[test]
fn rendered_config_can_be_parsed_again() {
    assert!(parse(&Config::default().to_yaml()).is_ok(), "{}", Config::default().to_yaml());
    let text = "remote_write: [{url: 'http://u:hush@h.example:9090/x'}]\n";
    let yaml = parse(text).expect(text).to_yaml();
    assert!(yaml.contains("http://h.example:9090/x") && !yaml.contains("hush"), "{yaml}");
}

#[test]
fn empty_file_is_a_valid_config() {
    for text in ["", "# nothing\n", "global: {}\n"] {
        assert!(parse(text).expect(text).jobs.is_empty());
    }
}

#[test]
fn null_fields_are_treated_as_absent() {
    // Prometheus's example configuration has such fields, with only comments below them.
    let config = parse(
        "global:\nalerting:\n  alertmanagers:\n  - static_configs:\n    - targets:\n      # - a:1\n\
         rule_files:\n# - x\nscrape_configs:\n- job_name: a\n  relabel_configs:\n  params:\n  tls_config:\n  \
         basic_auth:\n  static_configs: [{targets: ['a:1'], labels: }]\n",
    )
    .unwrap();
    assert_eq!(config.jobs.len(), 1);
}

#[test]
fn errors_do_not_leak_secrets() {
    for text in [
        "scrape_configs:\n- job_name: a\n  basic_auth: {username: u, password: hush}\n  nonsense: 1\n",
        "scrape_configs:\n- job_name: a\n  bearer_token: hush\n  scheme: [\n",
        "scrape_configs: [{job_name: a, http_sd_configs: [{url: 'htp://u:hush@h/x'}]}]",
        "remote_write: [{url: 'htp://u:hush@h/x'}]",
    ] {
        let message = parse(text).err().unwrap_or_else(|| panic!("{text} is taken"));
        assert!(!message.contains("hush"), "{message}");
    }
    let message = parse("scrape_configs:\n- job_name: a\n  nonsense: 1\n").err().unwrap();
    assert!(
        message.contains("nonsense") && message.contains('3') && message.len() < 120,
        "{message}"
    );
    assert_eq!(redact_url("http://u:p@h:1/x@y"), "http://…@h:1/x@y");
    assert_eq!(redact_url("http://h/x@y"), "http://h/x@y");
    assert_eq!(redact_url("http://[::1]:9/x@y"), "http://[::1]:9/x@y");
    assert_eq!(redact_url("http://u:p/w@h:1/x"), "http://…@h:1/x");
}

#[test]
fn external_labels_expand_environment_variables() {
    let path = std::env::var("PATH").expect("the variable is set");
    let config =
        parse("global: {external_labels: {a: '${PATH}!', b: '$PATH', c: '$$x', d: '$NO_SUCH_1'}}");
    let config = config.unwrap();
    let expected =
        [("a", format!("{path}!")), ("b", path), ("c", "$x".into()), ("d", String::new())];
    assert_eq!(config.external_labels, expected.map(|(n, v)| (n.to_owned(), v)));
}

#[test]
fn config_errors_name_the_invalid_field() {
    let job = |extra: &str| format!("scrape_configs:\n- job_name: a\n  {extra}\n");
    for (text, reason) in [
        ("globl: {}".to_owned(), "globl"),
        (job("scrape_intervall: 1s"), "scrape_intervall"),
        (job("scrape_interval: 1x"), "scrape_configs[0] (a): scrape_interval: \"1x\""),
        (job("scrape_interval: 1s\n  scrape_timeout: 2s"), "longer than scrape_interval"),
        ("global: {scrape_interval: soon}".into(), "global.scrape_interval: \"soon\""),
        ("global: {scrape_timeout: soon}".into(), "global.scrape_timeout: \"soon\""),
        ("global: {body_size_limit: 3X}".into(), "global.body_size_limit"),
        (job("native_histogram_min_bucket_factor: -1"), "is out of range"),
        (job("scheme: ftp"), "neither http nor https"),
        (job("static_configs: [{targets: ['http://a:1']}]"), "is not HOST:PORT"),
        (job("static_configs: [{targets: a}]"), "line 3"),
        (job("file_sd_configs: [{files: [a.txt]}]"), "must end with"),
        (job("http_sd_configs: [{url: 'ftp://x/y'}]"), "is not an http:// or https:// URL"),
        (job("dns_sd_configs: [{names: [x], type: A}]"), "port is required"),
        (job("relabel_configs: [{action: x}]"), "relabel_configs[0]: unknown action \"x\""),
        (job("relabel_configs: [{regex: '(', target_label: x}]"), "pattern \"(\""),
        (job("relabel_configs: [{source_labels: [x]}]"), "needs target_label"),
        (job("body_size_limit: 3X"), "is not a valid size"),
        (job("bearer_token: x\n  basic_auth: {username: u}"), "only one of"),
        ("scrape_configs: [{scheme: http}]".into(), "scrape_configs[0]: job_name is missing"),
        ("scrape_configs: [{job_name: a}, {job_name: a}]".into(), "more than one scrape job"),
        ("remote_write: [{url: x}]".into(), "remote_write[0]: url \"x\""),
        ("alerting: {alertmanagers: [{api_version: v1}]}".into(), "only v2"),
        (job("scrape_protocols: [Text]"), "scrape_protocols: \"Text\" is not one of"),
        ("global: {scrape_protocols: []}".into(), "global.scrape_protocols: the list is empty"),
        (
            "otlp: {translation_strategy: x}".into(),
            "otlp.translation_strategy: unknown value \"x\"",
        ),
        ("otlp: {ignore_resource_attributes: [a]}".into(), "needs promote_all_resource_attributes"),
    ] {
        let message = parse(&text).err().unwrap_or_else(|| panic!("{text} is taken"));
        assert!(message.contains(reason), "{text}:\n{message}");
    }
}

#[test]
fn config_errors_include_line_and_column() {
    let text = "global:\n  scrape_interval: 10s\nscrape_configs:\n- job_name: shop\n  METHOD\n\
                - job_name: bank\n  static_configs:\n  - targets: ['a:1', 'b:2']\nremote_write:\n\
                - url: http://x/y\n  queue_config:\n    OTHER\n";
    for (method, other, message) in [
        ("scrape_timeout: 20s", "", "line 5 column 3: scrape_configs[0] (shop): scrape_timeout is"),
        ("scheme: ftp", "", "line 5 column 11: scrape_configs[0] (shop): scheme: \"ftp\""),
        ("relabel_configs: [{regex: x, target_label: y}, {action: cut}]", "", "line 5 column 59: "),
        ("static_configs: [{targets: ['c:1', 'x/y']}]", "", "line 5 column 38: "),
        ("basic_auth: {username: a}\n  bearer_token: b", "", "line 5 column 3: "),
        ("", "max_backoff: soon", "line 12 column 18: remote_write[0]: queue_config.max_backoff: "),
        ("", "nonsense: 1", "line 12 column 5: "),
    ] {
        let text = text.replace("METHOD", method).replace("OTHER", other);
        let error = parse(&text).err().unwrap_or_else(|| panic!("{text} is taken"));
        assert!(error.starts_with(message), "{method}{other}:\n{error}");
    }
    let error = parse("global:\n  scrape_timeout: 2m\n").err().unwrap();
    assert!(error.starts_with("line 2 column 3: global.scrape_timeout is longer"), "{error}");
    let duplicate_jobs = "scrape_configs:\n- job_name: a\n- scheme: http\n  job_name: a\n";
    let error = parse(duplicate_jobs).err().unwrap();
    assert!(
        error.starts_with("line 4 column 3: scrape_configs[1] (a): job_name: is used"),
        "{error}"
    );
}

#[test]
fn unusable_queue_config_is_rejected() {
    let parse_queue = |queue: &str| {
        let config = parse(&format!("remote_write: [{{url: 'http://a/', queue_config: {queue}}}]"));
        config.map(|config| (config.remote_write[0].queue.clone(), config.ignored))
    };
    for (queue, reason) in [
        ("{max_samples_per_send: 0}", "max_samples_per_send must be at least 1"),
        ("{max_shards: 0}", "max_shards must be at least 1"),
        ("{min_shards: 0}", "min_shards must be at least 1"),
        ("{capacity: 0}", "capacity must be at least 1"),
        ("{min_shards: 7, max_shards: 3}", "min_shards is 7, but max_shards is only 3"),
        ("{min_backoff: 10s}", "max_backoff is shorter than min_backoff"),
    ] {
        let message = parse_queue(queue).expect_err(queue);
        assert!(message.contains(reason), "{message}");
    }
    let (queue, ignored) = parse_queue("{capacity: 9, min_backoff: 1s, max_backoff: 1s}").unwrap();
    assert_eq!((queue.shards, queue.samples_max), ((1, 50), 2_000));
    assert_eq!(ignored, ["remote_write[0].queue_config.capacity"]);
}

#[test]
fn zero_limit_means_global_limit_or_unlimited() {
    let parse_limits = |per_job: &str, global: &str| {
        let text = format!("global: {{{global}}}\nscrape_configs: [{{job_name: a, {per_job}}}]");
        let limits = parse(&text).expect("the input is valid").jobs[0].limits;
        (limits.body, limits.samples)
    };
    assert_eq!(parse_limits("", ""), (64 << 20, 0));
    assert_eq!(parse_limits("body_size_limit: 0", ""), (0, 0));
    assert_eq!(parse_limits("", "body_size_limit: 0"), (0, 0));
    let global = "body_size_limit: 1MB, sample_limit: 5";
    assert_eq!(parse_limits("body_size_limit: 0, sample_limit: 0", global), (1 << 20, 5));
    assert_eq!(parse_limits("body_size_limit: 2MB, sample_limit: 6", global), (2 << 20, 6));
}

#[test]
fn newer_prometheus_fields_are_reported_as_ignored() {
    let text = "global: {query_max_series: 5, failed_request_logging: true}\n\
                storage: {tsdb: {chunk_encoding: {floats: xor2}, stale_series_compaction_threshold: 0.5}}\n\
                alerting: {alertmanagers: [{ec2_sd_configs: [{}], nomad_sd_configs: [{}]}]}\n\
                remote_write: [{url: 'http://a/', convert_nhcb_to_classic: true}]\n\
                scrape_configs:\n- job_name: a\n  msk_sd_configs: [{}]\n  oauth2: {client_id: a, \
                client_certificate_key_file: k, token_url: 'http://t/', grant_type: \
                'urn:ietf:params:oauth:grant-type:jwt-bearer'}\n";
    let config = parse(text).expect("the input is valid");
    assert_eq!(
        config.ignored,
        [
            "global.query_max_series",
            "global.failed_request_logging",
            "storage.tsdb.stale_series_compaction_threshold",
            "storage.tsdb.chunk_encoding",
            "scrape_configs[0] (a).msk_sd_configs",
            "alerting.alertmanagers[0].ec2_sd_configs",
            "alerting.alertmanagers[0].nomad_sd_configs",
            "remote_write[0].convert_nhcb_to_classic",
        ]
    );
    // The job's authorization method is unsupported, so it sends no requests.
    let reason = config.jobs[0].client().err().expect("no client");
    assert!(reason.contains("oauth2.grant_type"), "{reason}");
}

#[test]
fn min_bucket_factor_maps_to_schema() {
    let finest = |factor: &str| {
        let text = format!(
            "scrape_configs:\n- job_name: a\n  native_histogram_bucket_limit: 160\n  \
             native_histogram_min_bucket_factor: {factor}\n"
        );
        let config = parse(&text).unwrap();
        assert_eq!(config.jobs[0].limits.buckets, 160);
        assert!(config.ignored.is_empty(), "{:?}", config.ignored);
        config.jobs[0].limits.max_schema
    };
    // The factors from Prometheus's documentation, each just below the growth factor of its schema.
    for (factor, schema) in [
        ("65536", -4),
        ("256", -3),
        ("16", -2),
        ("4", -1),
        ("2", 0),
        ("1.4", 1),
        ("1.1", 2),
        ("1.09", 3),
        ("1.04", 4),
        ("1.02", 5),
        ("1.01", 6),
        ("1.005", 7),
        ("1.002", 8),
        ("1e300", -4),
    ] {
        assert_eq!(finest(factor), Some(schema), "{factor}");
    }
    assert_eq!((finest("0"), finest("1")), (None, None));
}

#[test]
fn sizes_have_units() {
    assert_eq!(parse_size("0"), Some(0));
    assert_eq!(parse_size("1GB512MB"), Some(3 << 29));
    assert_eq!(parse_size("10B"), Some(10));
    assert_eq!(parse_size("1KB"), Some(1_024));
    assert_eq!(parse_size("1.5MiB"), Some(3 << 19));
    for bad in ["", "x", "10", "10M", "10 MB", "-1MB", "1GB5"] {
        assert_eq!(parse_size(bad), None, "{bad}");
    }
    assert_eq!(parse_size("1XB"), None);
}

#[test]
fn target_groups_parse_from_yaml_or_json() {
    let json = r#"[{"targets": ["a:1"], "labels": {"x": "y"}}]"#;
    let yaml = "- targets: [\"a:1\"]\n  labels:\n    x: y\n";
    let expected =
        TargetGroup { targets: vec!["a:1".into()], labels: vec![("x".into(), "y".into())] };
    for text in [json, yaml] {
        assert_eq!(parse_target_groups(text).unwrap(), std::slice::from_ref(&expected));
    }
    assert!(parse_target_groups("[{\"target\": []}]").is_err());
    let sparse_groups =
        parse_target_groups("- targets: [a]\n  labels: {env: }\n- labels:\n  targets:\n").unwrap();
    assert_eq!(sparse_groups[0].labels, [("env".to_owned(), String::new())]);
    assert_eq!(sparse_groups[1], TargetGroup::default());
}

proptest::proptest! {
    #[test]
    fn no_text_makes_it_panic(text in "[ -~\n]{0,200}") {
        let _ = parse(&text);
        let _ = parse_target_groups(&text);
    }

    #[test]
    fn no_line_of_a_real_file_changed_makes_it_panic(offset in 0usize..1_700, with in "[ -~\n]{0,3}") {
        let mut text = WHOLE.to_owned();
        let position = offset.min(text.len() - 1);
        text.replace_range(position..=position, &with);
        let _ = parse(&text);
    }
}

/// Covers the blackbox exporter's documented setup, and leftovers from editors and templates.
#[test]
fn real_world_config_quirks_are_accepted() {
    let text = "scrape_configs:\n- job_name: blackbox\n  metrics_path: /probe\n  params: {module: }\n  \
                static_configs:\n  - targets: ['https://a.example/path']\n    labels: {env: }\n  \
                relabel_configs:\n  - {source_labels: [__address__], target_label: __param_target}\n  \
                - {target_label: __address__, replacement: 'b:9115'}\nalerting:\n  alertmanagers:\n  - \
                static_configs: [{targets: ['https://am.example/path']}]\n    relabel_configs: \
                [{target_label: __address__, replacement: 'c:9093'}]\n---\n";
    let config = parse(text).expect("the input is valid");
    let job = &config.jobs[0];
    assert_eq!(job.params, [("module".to_owned(), Vec::new())]);
    let group = TargetGroup {
        targets: vec!["https://a.example/path".into()],
        labels: vec![("env".into(), String::new())],
    };
    assert_eq!(job.discovery, [Discovery::Static(vec![group])]);
    let Discovery::Static(managers) = &config.alertmanagers[0].discovery[0] else {
        panic!("{:?}", config.alertmanagers);
    };
    assert_eq!(managers[0].targets, ["https://am.example/path"]);
}
