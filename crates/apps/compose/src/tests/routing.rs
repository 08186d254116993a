//! Published ports that become routes.

use super::{cluster, only_refusal, read_service};
use crate::Project;
use serde_json::json;
use synod_jobs_records::Port;
use synod_jobs_records::releases::BalancerPorts;

fn behind_balancers(settings: &str) -> Project {
    let mut project = read_service(settings);
    let ports = BalancerPorts { web: [80, 443].into(), ..BalancerPorts::default() };
    project.route_web_ports(&ports, &cluster([]));
    project
}

/// Lists the job's ports, and then its routes.
fn summary(project: &Project) -> String {
    assert!(project.findings.refused.is_empty(), "{:?}", project.findings);
    let service = &project.services[0];
    assert_eq!(service.job.validate(), Ok(()));
    let name = |port: &Port| port.number.map_or(port.name.clone(), |number| number.to_string());
    let ports = Vec::from_iter(service.job.extras.ports.iter().map(name));
    format!("{}; {}", ports.join(" "), service.routes.join(" "))
}

#[test]
fn ports_that_the_balancers_hold_become_routes() {
    for (settings, expected) in [
        ("ports: ['25:25', '80:8080']", "routed-80 25; *"),
        ("ports: ['443:443', '443:443/udp', '80:80']", "routed-80 routed-443; * tls:*"),
        ("ports: ['443:443'], x-synod: { hosts: [a.test] }", "routed-443; tls:a.test"),
        ("ports: ['22:22', '443:443'], x-synod: { hosts: [a.test] }", "22 routed-443; tls:a.test"),
        (
            "ports: ['443:443', '80:80'], x-synod: { hosts: [a.test] }",
            "routed-80 routed-443; a.test tls:a.test",
        ),
        (
            "ports: ['443:443', '80:80'], x-synod: { hosts: [a.test], certificate: auto }",
            "routed-80 routed-443; a.test",
        ),
        ("ports: ['80:80'], x-synod: { hosts: [a.test], port: 81 }", "http routed-80; a.test"),
        ("ports: ['127.0.0.1:80:80', '443:443/udp']", "80 443; "),
        (
            "ports: ['2222:22', '80:3000'], x-synod: { every_machine: 2222 }",
            "routed-80 routed-2222; tcp:2222 *",
        ),
        ("ports: ['53:53', '53:53/udp'], x-synod: { every_machine: [53] }", "routed-53 53; tcp:53"),
    ] {
        assert_eq!(summary(&behind_balancers(settings)), expected, "{settings}");
    }
}

#[test]
fn port_80_stays_without_a_balancer_unless_it_was_deployed_as_a_route() {
    let deployed = behind_balancers("ports: ['80:80']").services.remove(0).job;
    for (job, expected) in [(None, "80; "), (Some(deployed), "routed-80; *")] {
        let mut project = read_service("ports: ['80:80']");
        project.route_web_ports(&BalancerPorts::default(), &cluster(job));
        assert_eq!(summary(&project), expected);
    }
}

#[test]
fn port_80_is_refused_while_no_balancer_reports() {
    let silent = ["a".to_owned()].into();
    let mut fixed = read_service("ports: ['80:80']");
    let mut routed = behind_balancers("ports: ['80:80']");
    fixed.refuse_uncertain_web_ports(&silent, &cluster([]));
    routed.refuse_uncertain_web_ports(&silent, &cluster([]));
    assert!(only_refusal(&fixed).contains("stopped on a"));
    assert_eq!(summary(&routed), "routed-80; *");
}

#[test]
fn route_that_cannot_work_is_refused() {
    for (settings, reason) in [
        ("ports: ['2222:22'], x-synod: { every_machine: [22] }", "22: expected a TCP port"),
        ("ports: ['127.0.0.1:25:25'], x-synod: { every_machine: [25] }", "on all addresses"),
        ("ports: ['80:80'], x-synod: { every_machine: [80] }", "by host name"),
        ("x-synod: { timeout: 90s }", "need `hosts`"),
        ("x-synod: { hosts: [a.test], allow: [] }", "at least one"),
        ("x-synod: { hosts: [a.test], basic_auth: null }", "at least one"),
        ("ports: ['443:443', '8443:443'], x-synod: { allow: 10.0.0.1 }", "would bypass"),
        ("ports: ['8080:80'], x-synod: { hosts: [a.test], allow: 10.0.0.1 }", "would bypass"),
        (
            "ports: ['80:80', '81:80'], x-synod: { every_machine: 81, basic_auth: x }",
            "would bypass",
        ),
        ("ports: ['443:443'], x-synod: { hosts: [a.test/api] }", "ends TLS itself"),
        ("ports: ['443:443'], x-synod: { hosts: [a.test], certificate: auto }", "ends TLS itself"),
    ] {
        assert!(only_refusal(&behind_balancers(settings)).contains(reason), "{settings}");
    }
}

#[test]
fn each_route_gets_the_options_that_fit_it() {
    let project = behind_balancers(
        "ports: ['80:80', '2222:22'], x-synod: { every_machine: 2222, timeout: 2m, allow: '::1', basic_auth: ['a:$$2y'] }",
    );
    assert_eq!(summary(&project), "routed-80 routed-2222; tcp:2222 *");
    let routes = project.deployment(&cluster([])).routes;
    let web = json!({ "is_default": true, "timeout_ms": 120_000, "allow": ["::1"], "basic_auth": ["a:$2y"] });
    let ssh = json!({ "passthrough": true, "timeout_ms": 120_000, "allow": ["::1"] });
    assert_eq!(["*", "tcp:2222"].map(|name| json!(routes[name].options)), [web, ssh]);
}

#[test]
fn route_gets_headers_a_limit_on_bodies_protected_paths_and_staff() {
    let read = |setting: &str| {
        read_service(&format!("x-synod: {{ hosts: [a.test], port: 80, {setting} }}"))
    };

    for (name, text, stored) in [
        ("max_body", "10m", "10485760"),
        ("basic_auth_paths", "/admin", r#"["/admin"]"#),
        ("maintenance_allow", "[192.0.2.7]", r#"["192.0.2.7"]"#),
        ("response_headers", "{ Server: null, X-A: 1 }", r#"{"server":"","x-a":"1"}"#),
    ] {
        let project = read(&format!("{name}: {text}"));
        assert_eq!(project.services[0].route("a.test").options[name].to_string(), stored);
    }

    assert!(only_refusal(&read("response_headers: [Server]")).contains("expected a map"));
    assert!(only_refusal(&read("response_headers: { A: 1, a: 2 }")).contains("twice"));
}

#[test]
fn proxy_protocol_needs_a_port_that_the_balancers_pass_on() {
    for (ports, settings, is_accepted) in [
        ("'443:443'", "proxy_protocol: 443", true),
        ("'25:25'", "proxy_protocol: [25], every_machine: [25]", true),
        ("'25:25'", "proxy_protocol: [25]", false),
        ("'80:80'", "proxy_protocol: [80]", false),
        ("'80:80', '443:443'", "proxy_protocol: [443], hosts: [a.test], certificate: auto", false),
    ] {
        let project = behind_balancers(&format!("ports: [{ports}], x-synod: {{ {settings} }}"));
        assert_eq!(project.findings.refused.is_empty(), is_accepted, "{settings}");
    }
}
