//! Separate services that are the members of one cluster.

use super::read;
use synod_jobs_records::{JobSnapshot, NodeOffer, Stored, VolumeRecord};

fn stored<T>(record: T) -> Stored<T> {
    Stored { record, created: 1, modified: 1, session: 0 }
}

/// Returns the plan's advice for three databases with one setting, beside a client with another. Their
/// volumes are on the nodes `homes`.
fn advice(setting: &str, client: &str, homes: &[&str]) -> Vec<String> {
    let member = |number| {
        format!(
            "  db{number}: {{ image: db, volumes: ['d{number}:/data'], environment: [{setting}] }}\n"
        )
    };
    let project = read(&format!(
        "name: shop\nvolumes: {{ d1: , d2: , d3: }}\nservices:\n{}  web: {{ image: web, deploy: {{ replicas: 2 }}, environment: [{client}] }}",
        String::from_iter((1..=3).map(member))
    ));
    assert_eq!(project.siblings()[0].services, ["db1", "db2", "db3"]);
    assert_eq!(project.siblings()[0].unchecked.len(), 3);

    let mut view = JobSnapshot::default();
    for node in ["a", "b", "c"] {
        let offer = NodeOffer { machine: node.into(), ..NodeOffer::default() };
        view.offers.insert(node.into(), stored(offer));
    }
    for (number, node) in (1..).zip(homes) {
        let volume = VolumeRecord { node: (*node).into(), ..VolumeRecord::default() };
        view.volumes.insert((format!("shop_d{number}"), 0), stored(volume));
    }

    let points = project.single_points(&view).into_iter();
    points.map(|point| format!("{}: {}", point.services.join(" "), point.fix)).collect()
}

#[test]
fn members_of_a_cluster_get_no_advice_to_fail_over() {
    assert!(advice("SEEDS=db1", "", &[]).is_empty());
    assert!(advice("'DRIVES=http://db{1...3}/data'", "", &["a", "b", "c"]).is_empty());
    assert!(advice("", "'URL=mongodb://db1:27017,db2:27017,db3:27017'", &[]).is_empty());
}

#[test]
fn databases_that_do_not_know_each_other_keep_their_advice() {
    let advice = advice("", "USERS=db1, ORDERS=db2, LOGS=db3", &[]);
    assert_eq!(advice.iter().filter(|line| line.contains("failover")).count(), 3, "{advice:?}");
}

#[test]
fn members_whose_volumes_share_a_machine_are_named() {
    let advice = advice("SEEDS=db1", "", &["a", "b", "a"]);
    assert_eq!(advice, ["db1 db3: move the volumes of one of them off the machine a"]);
}
