use super::*;

const SECRET: &str = "postgres://u:hunter2@db";
const OWNERLESS: &str = "a fact that nobody owns";

fn team(job: &str) -> Audience {
    Audience { own_jobs: [job.to_owned()].into(), ..Audience::default() }
}

#[test]
fn next_owner_of_a_name_sees_nothing_from_before_the_removal() {
    let owner = Audience { own_since_ms: [("web".to_owned(), 10)].into(), ..team("web") };
    for (at_ms, is_visible) in [(9, false), (10, true)] {
        let change = ChangeEvent {
            settings: Vec::new(),
            is_new: None,
            at_ms,
            kind: ChangeKind::Deployment,
            object: "web".into(),
            summary: String::new(),
            verdict: None,
        };

        assert_eq!(owner.limit_change(change).is_some(), is_visible);
        assert_eq!(owner.at(at_ms).reads_output("web"), is_visible);
    }
}

fn metrics_reader() -> Audience {
    Audience { sees_cluster: true, ..Audience::default() }
}

/// Returns the marker in all that a service's programs and visitors have chosen.
fn marker(service: &str) -> String {
    format!("{SECRET}/{}", service.to_uppercase())
}

/// Returns a fact of every kind about a service. Each has the marker in its quote and after it.
fn facts_of_every_kind(service: &str) -> Vec<Evidence> {
    use EvidenceKind::*;
    let kinds = [
        Outage,
        Release,
        Obstacle,
        Error,
        Behaviour,
        Change,
        Trace,
        Measurement,
        Memory,
        Demand,
        LogRate,
        ErrorRate,
        Waiting,
        Traffic,
        Symptom,
        Page,
        Context,
        Failures,
        Refusals,
        Slowness,
        MemoryKills,
        OtherHarm,
        BlindSpot,
        Note,
    ];
    let fact = |kind| {
        Evidence::quoting(kind, &format!("a {kind:?}"), service, &marker(service), &marker(service))
            .with_label(format!("a fault of {service}"))
            .with_remedy(format!("repair {service}"))
    };
    kinds.map(fact).into()
}

/// Diagnoses a cluster in which `shop-web` and `blog-web` fail in every way at the same time.
fn diagnose(audience: &Audience) -> Diagnosis {
    let names = ["blog-web", "shop-web"];
    let crashing = names.map(|name| (name.to_owned(), marker(name)));
    let jobs = JobSignals {
        nodes: 1,
        has_scheduler: true,
        crashing: crashing.into(),
        ..JobSignals::default()
    };
    let signals = Signals { leader: "a".into(), jobs, ..Signals::default() };
    let mut node = Node { id: "a".into(), signals: Some(signals), ..Node::default() };
    let service = |name: &str| ServiceSummary {
        name: name.into(),
        instances: 1,
        failure_message: marker(name),
        dependencies: names.map(String::from).into(),
        ..ServiceSummary::default()
    };
    let error = |name: &str| QuotedError {
        service: name.into(),
        message: marker(name),
        location: marker(name),
        ..QuotedError::default()
    };

    let mut facts = names.map(facts_of_every_kind).concat();
    facts.push(Evidence { words: OWNERLESS.into(), ..Evidence::default() });
    facts.push(Evidence::default().with_quote(format!("{SECRET}/NOBODY"), ""));

    let verdict = ServiceVerdict {
        origin: "blog-web".into(),
        affected: names.map(String::from).into(),
        candidates: names.map(String::from).into(),
        headline: "Requests to blog-web fail".into(),
        facts: facts.clone(),
        errors: names.map(error).into(),
        related: names.map(String::from).into(),
        ..ServiceVerdict::default()
    };
    let findings =
        MonitorFindings { verdicts: vec![verdict], anomalies: facts, ..MonitorFindings::default() };
    node.signals.as_mut().unwrap().verdicts = findings.outlines();

    audience.diagnose(vec![node], names.map(service).into(), findings)
}

/// Returns all that an audience gets of the diagnosis, and of the incidents in the history.
fn shown_to(audience: &Audience) -> String {
    let recorded = diagnose(&Audience::unrestricted()).incidents.into_iter();
    let past = recorded.filter_map(|incident| audience.limit_past_incident(incident));
    format!("{:?} {:?}", diagnose(audience), Vec::from_iter(past))
}

#[test]
fn marker_in_every_kind_of_quote_reaches_only_its_own_team() {
    for (own, other) in [("shop-web", "blog-web"), ("blog-web", "shop-web")] {
        for sees_cluster in [false, true] {
            let shown = shown_to(&Audience { sees_cluster, ..team(own) });

            assert!(shown.contains(&marker(own)), "{shown}");
            assert!(!shown.contains(&marker(other)) && !shown.contains("NOBODY"), "{shown}");
            assert_eq!(shown.contains(OWNERLESS), sees_cluster, "{shown}");
        }
    }
}

#[test]
fn team_sees_a_fact_that_names_a_foreign_service_only_if_it_calls_that() {
    let waits = Evidence::new(EvidenceKind::Trace, "web", "web waits").pointing_to("db");
    let shares = Evidence::new(EvidenceKind::Context, "web", "both wait").naming("db");
    let calls = [("web".to_owned(), "db".to_owned())];

    for fact in [waits, shares] {
        assert!(team("web").limit_fact(fact.clone(), &[]).is_none());
        assert!(team("web").limit_fact(fact.clone(), &calls).is_some());
        assert!(team("db").limit_fact(fact, &calls).is_none());
    }
}

#[test]
fn sentences_that_arrive_beside_facts_are_shown_to_nobody() {
    let verdict = ServiceVerdict {
        origin: "web".into(),
        affected: vec!["web".into()],
        headline: "Requests to web fail".into(),
        given: Sentences { undo: SECRET.into(), ..Sentences::default() },
        ..ServiceVerdict::default()
    };
    let mut nodes = crate::diagnosis::tests::cluster();
    nodes[1].signals.as_mut().unwrap().verdicts = vec![verdict.clone()];
    let findings = MonitorFindings { verdicts: vec![verdict], ..MonitorFindings::default() };

    for audience in [team("web"), metrics_reader()] {
        let found = audience.diagnose(nodes.clone(), Vec::new(), findings.clone());

        assert!(found.incidents[0].summary.starts_with("Requests to web fail"), "{found:?}");
        assert!(!format!("{found:?}").contains(SECRET), "{found:?}");
    }
}

#[test]
fn sentences_of_an_older_release_are_shown_only_to_readers_of_all_jobs() {
    let line = || format!("words that no release has had, about {SECRET}");
    let verdict = ServiceVerdict {
        origin: "web".into(),
        affected: vec!["web".into()],
        given: Sentences {
            summary: "Requests to web fail. The problem may begin at web or at blog".into(),
            impact: line(),
            evidence: vec![line()],
            runners_up: vec![line()],
            ..Sentences::default()
        },
        ..ServiceVerdict::default()
    };
    let findings = MonitorFindings {
        verdicts: vec![verdict.clone()],
        untyped_anomalies: vec![line()],
        untyped_notices: vec![("web".into(), line())],
        ..MonitorFindings::default()
    };
    let mut nodes = crate::diagnosis::tests::cluster();
    nodes[1].signals.as_mut().unwrap().verdicts = vec![verdict];

    let all = Audience::unrestricted().diagnose(nodes.clone(), Vec::new(), findings.clone());
    assert_eq!(all.incidents[0].context.top_facts[0], line());
    assert_eq!(all.anomalies, [line(), line()]);

    for audience in [team("web"), metrics_reader()] {
        let found = audience.diagnose(nodes.clone(), Vec::new(), findings.clone());
        let past = audience.limit_past_incident(all.incidents[0].clone()).unwrap();
        let shown = format!("{found:?} {past:?}");

        assert_eq!(found.incidents[0].node, "web");
        assert!(!shown.contains(SECRET), "{shown}");
        assert_eq!(shown.contains("blog"), audience.sees_cluster, "{shown}");
    }
}

#[test]
fn output_needs_the_permission_to_read_the_job() {
    let all = diagnose(&Audience::unrestricted());
    let limited = diagnose(&metrics_reader());
    assert!(format!("{all:?}").contains(SECRET));
    assert!(!format!("{limited:?}").contains(SECRET), "{limited:?}");
    assert_eq!((&limited.summary, limited.incidents.len()), (&all.summary, 3));
    let past = all.incidents.into_iter().map(|one| metrics_reader().limit_past_incident(one));
    assert!(!format!("{:?}", past.collect::<Vec<_>>()).contains(SECRET));
}

#[test]
fn team_sees_its_own_faults_and_no_other_name() {
    for (own, other) in [("shop-web", "blog"), ("blog-web", "shop")] {
        let found = diagnose(&team(own));
        let causes: Vec<Cause> = found.incidents.iter().map(|one| one.cause).collect();
        assert_eq!(causes, [Cause::ServiceDown, Cause::ClientsSuffer]);
        assert_eq!(found.verdicts[0].sentences().undo, format!("repair {own}"));
        assert_eq!(found.incidents[1].context.errors[0].message, marker(own));
        let past = diagnose(&Audience::unrestricted()).incidents.into_iter();
        let past: Vec<_> = past.filter_map(|one| team(own).limit_past_incident(one)).collect();
        assert!(!past.is_empty() && found.warnings.len() == 1);
        assert!(!format!("{found:?} {past:?}").contains(other), "{found:?} {past:?}");
    }
    assert!(diagnose(&team("wiki-web")).summary.starts_with("All is well with your"));
}

#[test]
fn team_gets_only_its_own_part_of_an_inquiry() {
    let names = ["blog-web", "shop-web"].map(String::from);
    let file = |name: &str| {
        Evidence::quoting(
            EvidenceKind::Change,
            "a file",
            name,
            &format!("/{name}.php"),
            "was emptied",
        )
    };
    let inquiry = ServiceVerdict {
        origin: "blog-web".into(),
        affected: names.to_vec(),
        facts: names.iter().map(|name| file(name)).collect(),
        errors: vec![QuotedError { service: "blog-web".into(), ..QuotedError::default() }],
        ..ServiceVerdict::default()
    };
    let findings = MonitorFindings { inquiries: vec![inquiry], ..MonitorFindings::default() };
    let failures = names.map(|service| sites::FailingRoute { service, ..Default::default() });
    let mut nodes = crate::diagnosis::tests::cluster();
    nodes[0].signals.as_mut().unwrap().sites =
        Some(sites::SiteSignals { failures: failures.into(), ..Default::default() });
    let all = analyze_with(nodes.clone(), &[], &findings).incidents;
    for (own, other) in [("shop-web", "blog"), ("blog-web", "shop")] {
        let found = team(own).diagnose(nodes.clone(), Vec::new(), findings.clone());
        assert_eq!(found.incidents[0].evidence, [file(own).to_string()]);
        let past = all.iter().filter_map(|one| team(own).limit_past_incident(one.clone()));
        let shown = format!("{found:?} {:?}", Vec::from_iter(past));
        assert!(!shown.contains(other), "{shown}");
    }
}

#[test]
fn team_learns_that_the_analysis_is_incomplete_but_not_why() {
    let problem = Some("cannot read blog-web".to_owned());
    let findings = MonitorFindings { problem, ..MonitorFindings::default() };
    let nodes = crate::diagnosis::tests::cluster();
    let found = team("shop-web").diagnose(nodes, Vec::new(), findings);
    assert_eq!(found.summary, "No fault is known, but not all services can be analyzed.");
    assert!(!format!("{found:?}").contains("blog"), "{found:?}");
}

#[test]
fn rollback_shows_its_reason_only_to_readers_of_the_job() {
    let change = ChangeEvent {
        settings: Vec::new(),
        is_new: None,
        at_ms: 1,
        kind: ChangeKind::Rollback,
        object: "shop-web".into(),
        summary: format!("Deployment shop-web was rolled back from version 2 to 1: {SECRET}"),
        verdict: Some(format!("Requests to shop-web fail: blog-web logs {SECRET}")),
    };
    let shown = |audience: Audience| format!("{:?}", audience.limit_change(change.clone()));
    assert_eq!(Audience::unrestricted().limit_change(change.clone()).as_ref(), Some(&change));
    assert!(!shown(metrics_reader()).contains(SECRET));
    assert!(shown(team("shop-web")).contains(SECRET));
    assert!(!shown(team("shop-web")).contains("blog"));
    assert_eq!(shown(team("blog-web")), "None");
}

#[test]
fn worse_release_is_not_well_for_its_own_team() {
    let diagnose = |audience: Audience, is_news: bool| {
        let worse =
            crate::WorseReleaseSignal { job: "shop-web".into(), is_news, ..Default::default() };
        let mut nodes = crate::diagnosis::tests::cluster();
        nodes[0].signals.as_mut().unwrap().jobs.worse_releases.push(worse);
        audience.diagnose(nodes, Vec::new(), MonitorFindings::default())
    };

    for audience in [team("shop-web"), Audience::unrestricted()] {
        assert!(diagnose(audience, true).summary.contains("shop-web is worse since"));
    }
    assert_eq!(diagnose(team("blog-web"), true).summary, "All is well with your services.");
    assert!(diagnose(team("shop-web"), false).summary.contains("All is well"));
}

#[test]
fn lost_page_is_not_well_for_its_own_team() {
    let summary = |job: &str| {
        let findings = MonitorFindings {
            lost_pages: ["shop-web".to_owned()].into(),
            ..MonitorFindings::default()
        };
        team(job).diagnose(crate::diagnosis::tests::cluster(), Vec::new(), findings).summary
    };
    assert_eq!(
        summary("shop-web"),
        "No fault is known, but a page of shop-web has lost its content."
    );
    assert_eq!(summary("blog-web"), "All is well with your services.");
}

#[test]
fn nothing_is_well_while_a_part_is_missing() {
    use crate::diagnosis::tests::cluster;
    let none = MonitorFindings::default;
    let web = || BTreeSet::from(["web".to_owned()]);
    let mut silent_leader = cluster();
    silent_leader[0].signals = None;
    let verdicts =
        vec![ServiceVerdict { affected: web().into_iter().collect(), ..ServiceVerdict::default() }];
    let service =
        ServiceSummary { name: "web".into(), instances: 1, healthy: 1, ..Default::default() };
    for (nodes, findings, is_well) in [
        (cluster(), none(), true),
        (silent_leader, none(), false),
        (cluster(), MonitorFindings { is_pending: true, ..none() }, false),
        (cluster(), MonitorFindings { lacks_monitor: true, ..none() }, false),
        (cluster(), MonitorFindings { unrecovered: web(), ..none() }, false),
        (cluster(), MonitorFindings { verdicts, ..none() }, false),
    ] {
        for audience in [team("web"), Audience::unrestricted()] {
            let found = audience.diagnose(nodes.clone(), vec![service.clone()], findings.clone());
            assert_eq!(found.summary.starts_with("All is well"), is_well, "{found:?}");
        }
    }
}

#[test]
fn sentences_of_a_rule_reach_no_team_from_the_history_whatever_the_cause() {
    let recorded = diagnose(&Audience::unrestricted()).incidents.remove(0);
    for cause in Cause::ALL.iter().copied() {
        let incident = Incident {
            cause,
            node: "shop-web".into(),
            impact: OWNERLESS.into(),
            evidence: vec![OWNERLESS.into()],
            remedy: OWNERLESS.into(),
            context: IncidentContext { top_facts: vec![OWNERLESS.into()], ..Default::default() },
            ..recorded.clone()
        };

        let shown = team("shop-web").limit_past_incident(incident).unwrap();
        assert!(!format!("{shown:?}").contains(OWNERLESS), "{shown:?}");
    }
}
