use super::*;
use crate::layout::USERS;

fn machine(is_founder: bool) -> Machine {
    Machine { name: "a".into(), address: [10, 0, 0, 1].into(), is_founder }
}

fn empty() -> Facts {
    Facts {
        missing_packages: vec!["runc"],
        has_apt: true,
        missing_users: USERS.into(),
        ..Facts::default()
    }
}

fn service(facts: &mut Facts, service: Service) -> &mut ServiceFacts {
    facts.services.entry(service).or_default()
}

/// Returns the states that a step leads through. A run can be killed in any of them.
fn states(facts: &Facts, goal: &Machine, is_member: bool, step: &Step) -> Vec<Facts> {
    let mut facts = facts.clone();
    let mut states = Vec::new();
    match step {
        Step::WriteRecord => facts.record = Some(goal.clone()),
        Step::InstallPackages(_) => facts.missing_packages.clear(),
        Step::InstallBinary => facts.binary = Binary::Same,
        Step::AddUser(user) => facts.missing_users.retain(|missing| missing != user),
        Step::WriteUnit(which) => service(&mut facts, *which).has_unit = true,
        Step::CreateClusterFile => {
            assert!(!facts.has_cluster_file && !facts.has_node_data);
            facts.has_cluster_file = true;
        }
        Step::WriteSettings(which) => {
            assert_ne!(facts.service(*which).settings, Settings::Custom);
            service(&mut facts, *which).settings = Settings::Custom;
            facts.may_found |= *which == Service::Node;
        }
        Step::Start(which) => {
            assert!(facts.service(*which).has_unit && facts.missing_users.is_empty());
            assert!(if *which == Service::Node {
                facts.has_cluster_file
            } else {
                facts.is_enrolled
            });
            facts.has_node_data |= *which == Service::Node;
            facts.other_traces.push(which.unit().into());
            states.push(facts.clone());
            service(&mut facts, *which).is_running = true;
        }
        Step::FinishFounding => {
            assert!(facts.has_node_data);
            facts.may_found = false;
        }
        Step::Enroll | Step::Readmit { .. } => {
            assert!(!facts.may_found);
            if is_member && !goal.is_founder {
                facts.has_cluster_file = true;
                states.push(facts.clone());
                service(&mut facts, Service::Node).settings = Settings::Custom;
                states.push(facts.clone());
            }
            facts.is_enrolled = true;
        }
        Step::Stop(which) => service(&mut facts, *which).is_running = false,
        Step::MoveNode(_) => assert!(!facts.service(Service::Node).is_running),
        Step::StopTasks => assert!(!facts.service(Service::Worker).is_running),
        Step::RestoreNode => (facts.has_cluster_file, facts.has_node_data) = (true, true),
        Step::ForgetOldMachines => {
            assert!(facts.service(Service::Node).is_running && !facts.is_enrolled);
            facts.is_restoring = false;
        }
        Step::Promote | Step::Verify => {}
    }
    states.push(facts);
    states
}

/// Returns all states of a run, from the first to the last.
fn run(facts: &Facts, goal: &Machine, is_member: bool) -> Vec<Facts> {
    let mut all = vec![facts.clone()];
    for step in plan(facts, goal, is_member).unwrap() {
        all.extend(states(all.last().unwrap(), goal, is_member, &step));
    }
    all
}

fn finished(goal: &Machine, is_member: bool) -> Facts {
    run(&empty(), goal, is_member).pop().unwrap()
}

#[test]
fn run_that_is_killed_anywhere_is_finished_by_the_next() {
    for (is_founder, is_member) in [(true, true), (false, true), (false, false)] {
        let goal = machine(is_founder);
        let without_traces = |facts| Facts { other_traces: Vec::new(), ..facts };
        let expected = without_traces(finished(&goal, is_member));
        for killed in run(&empty(), &goal, is_member) {
            let resumed = run(&killed, &goal, is_member).pop().unwrap();
            assert_eq!(without_traces(resumed), expected, "after {killed:?}");
        }
        assert_eq!(expected.is_member(), is_member);
        assert!(!plan(&expected, &goal, is_member).unwrap().iter().any(Step::is_change));
    }
}

#[test]
fn return_that_is_killed_anywhere_is_finished_by_the_next() {
    let roles =
        [(true, true, true), (false, true, true), (false, false, false), (false, false, true)];
    let events = [(1, true), (1, false), (2, true), (2, false)];
    for ((is_founder, was_member, is_member), (last, are_accepted)) in
        roles.into_iter().flat_map(|role| events.map(|event| (role, event)))
    {
        let old = machine(is_founder);
        let goal = Machine { address: [10, 0, 0, last].into(), ..old.clone() };
        let fresh = rejoin::Certificates { address: goal.address, are_accepted: true };
        let run = |first: (Facts, rejoin::Certificates)| {
            let steps = rejoin::plan(&first.0, first.1, &goal, is_member).unwrap();
            let mut all = vec![first];
            for step in steps {
                let (facts, held) = all.last().unwrap().clone();
                assert!(!matches!(step, Step::Stop(_)) || last != 1 || !are_accepted);
                assert!(step != Step::Start(Service::Worker) || held == fresh);
                all.extend(
                    states(&facts, &goal, is_member, &step).into_iter().map(|one| (one, held)),
                );
                if step == (Step::Readmit { is_member }) {
                    all.push((all.last().unwrap().0.clone(), fresh));
                }
            }
            all
        };
        let without_traces = |facts| Facts { other_traces: Vec::new(), ..facts };
        let held = rejoin::Certificates { address: old.address, are_accepted };
        for killed in run((finished(&old, was_member), held)) {
            let (facts, held) = run(killed).pop().unwrap();
            assert!(
                !rejoin::plan(&facts, held, &goal, is_member).unwrap().iter().any(Step::is_change)
            );
            assert_eq!(without_traces(facts), without_traces(finished(&goal, is_member)));
        }
    }
}

#[test]
fn any_trace_of_another_installation_is_refused() {
    let traces: [fn(&mut Facts); 7] = [
        |facts| facts.has_node_data = true,
        |facts| facts.has_cluster_file = true,
        |facts| facts.is_enrolled = true,
        |facts| facts.other_traces.push("synod-worker.service".into()),
        |facts| service(facts, Service::Node).settings = Settings::Custom,
        |facts| service(facts, Service::Worker).settings = Settings::Custom,
        |facts| service(facts, Service::Balancer).settings = Settings::Custom,
    ];
    for (leave_trace, is_founder) in
        traces.into_iter().flat_map(|trace| [(trace, true), (trace, false)])
    {
        let mut facts = empty();
        leave_trace(&mut facts);
        let result = plan(&facts, &machine(is_founder), true);
        assert!(
            matches!(&result, Err(Error::ExistingData(found)) if found.len() == 1),
            "{result:?}"
        );
    }
    let abandoned = Facts { record: Some(machine(true)), has_node_data: true, ..empty() };
    assert_eq!(check(&abandoned, &machine(true)), Err(Error::ExistingData(vec![NODE_DIR.into()])));
}

#[test]
fn package_is_used_as_it_is() {
    let mut facts = Facts { binary: Binary::Same, ..Facts::default() };
    for which in Service::ALL {
        *service(&mut facts, which) = ServiceFacts {
            has_unit: true,
            settings: Settings::Packaged,
            ..ServiceFacts::default()
        };
    }
    let steps = plan(&facts, &machine(false), false).unwrap();
    let actions: Vec<_> = steps.iter().map(Step::action).collect();
    assert_eq!(
        actions,
        ["write_record", "enroll", "write_settings", "start", "write_settings", "start", "verify"]
    );
}

#[test]
fn machine_can_be_renamed_only_until_it_has_credentials() {
    let goal = machine(false);
    let renamed = Machine { name: "b".into(), ..machine(false) };
    let refused_by_cluster = Facts { record: Some(goal.clone()), ..empty() };
    assert_eq!(plan(&refused_by_cluster, &renamed, true).unwrap()[0], Step::WriteRecord);
    let moved = Machine { address: [10, 0, 0, 2].into(), ..goal.clone() };
    for other in [renamed, moved, machine(true)] {
        assert!(matches!(check(&finished(&goal, true), &other), Err(Error::AlreadySetUp(_))));
    }
    assert!(matches!(check(&finished(&machine(true), true), &goal), Err(Error::AlreadySetUp(_))));
}

#[test]
fn lost_files_are_never_replaced_by_a_new_cluster() {
    let goal = machine(true);
    let founder = finished(&machine(true), true);
    let without_key = Facts { has_cluster_file: false, ..founder.clone() };
    assert_eq!(plan(&without_key, &goal, true), Err(Error::LostClusterFile));
    assert_eq!(
        plan(&Facts { has_node_data: false, ..founder }, &goal, true),
        Err(Error::LostNodeData)
    );
}

#[test]
fn obstacles_are_named_before_anything_changes() {
    let goal = machine(false);
    let without_apt = Facts { has_apt: false, ..empty() };
    assert_eq!(plan(&without_apt, &goal, true), Err(Error::MissingPackages(vec!["runc"])));
    assert_eq!(
        plan(&Facts { binary: Binary::Other, ..empty() }, &goal, true),
        Err(Error::OtherBinary)
    );
    let mut facts = empty();
    service(&mut facts, Service::Node).busy_ports = vec![2379, 2379];
    assert!(plan(&facts, &goal, false).is_ok(), "a machine without a node does not need its ports");
    service(&mut facts, Service::Balancer).busy_ports = vec![80];
    assert_eq!(plan(&facts, &goal, true), Err(Error::BusyPorts(vec![80, 2379])));
}

#[test]
fn private_networks_are_recognised() {
    for (address, expected) in [
        ("10.1.2.3", false),
        ("100.64.0.1", false),
        ("fd00::1", false),
        ("203.0.113.7", true),
        ("2001:db8::1", true),
    ] {
        assert_eq!(is_public(address.parse().unwrap()), expected, "{address}");
    }
}

#[test]
fn domains_tell_machines_of_the_same_name_apart() {
    let all = ["x.fra.test", "x.ams.test", "x", "y.fra.test", "z.test", "z.test"].map(String::from);
    let names = all.each_ref().map(|name| qualified_name(name, &all).unwrap_or_default());
    assert_eq!(names, ["x-fra", "x-ams", "", "", "", ""]);
}
