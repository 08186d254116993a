//! ZooKeeper's four-letter commands, as probes and monitoring tools read them.

use crate::common::zookeeper::{Client, create, four_letter};
use crate::common::{Cluster, free_ports};
use std::collections::BTreeMap;
use std::time::Duration;
use synod_testkit::wait_for;

const NOT_SERVING: &str = "This ZooKeeper instance is not currently serving requests\n";
const TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until the response to a command contains `part`, and returns it.
fn wait_for_response(address: &str, command: &str, part: &str) -> String {
    wait_for(&format!("{part:?} in the response of {address} to {command:?}"), TIMEOUT, || {
        let response = four_letter(address, command).map_err(|e| e.to_string())?;
        if response.contains(part) { Ok(response) } else { Err(response) }
    })
}

/// Parses a response in which each line is a key and a value, as Solr and Telegraf require.
fn pairs(response: &str, separator: char) -> BTreeMap<&str, &str> {
    response.lines().map(|line| line.split_once(separator).expect(response)).collect()
}

fn assert_not_serving(address: &str) {
    wait_for_response(address, "srvr", NOT_SERVING);
    let probe = |command: &str| four_letter(address, command).unwrap();
    for command in ["srvr", "stat", "mntr", "conf"] {
        assert_eq!(probe(command), NOT_SERVING, "{command}");
    }
    assert_eq!([probe("isro"), probe("ruok")], ["null", "imok"]);
}

fn assert_reports_traffic(endpoint: &str) {
    let mut client = Client::with_timeout(endpoint, 0, &[0; 16], 40_000);
    assert_eq!(client.call(create(1, "/first", 0)).0, 0);
    // Telegraf ends the command with a newline.
    let before = wait_for_response(endpoint, "mntr\n", "zk_version");
    assert_eq!(client.call(create(2, "/second", 0)).0, 0);
    let after = wait_for_response(endpoint, "mntr\n", "zk_version");
    for key in ["zk_znode_count", "zk_packets_received", "zk_packets_sent"] {
        let value = |response: &str| pairs(response, '\t')[key].parse::<u64>().expect(key);
        assert!(value(&after) > value(&before), "{key}:\n{before}\n{after}");
    }
    let address = client.stream.local_addr().unwrap();
    wait_for_response(endpoint, "stat", &format!("\n /{address}[1](queued=0,recved=3,sent=3)\n"));
}

#[test]
fn probes_fail_without_a_quorum() {
    let mut cluster = Cluster::prepare(3, &[]);
    let ports = free_ports(3);
    let addresses: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    for (node, addresses) in cluster.nodes.iter_mut().zip(&addresses) {
        node.vars.push(("SYNOD_LISTEN_ZOOKEEPER_URLS", format!("http://{addresses}").into()));
    }
    cluster.start_all();
    for (addresses, port) in addresses.iter().zip(&ports) {
        let conf = wait_for_response(addresses, "conf", "serverId=");
        assert_eq!(pairs(&conf, '=')["clientPort"], port.to_string());
        wait_for_response(addresses, "isro", "rw");
    }
    assert_reports_traffic(&addresses[0]);

    let leader = cluster.leader();
    let first = (leader + 1) % 3;
    let second = (leader + 2) % 3;
    wait_for_response(&addresses[first], "srvr", "\nMode: follower\n");
    // Solr compares this number with the followers that it finds.
    wait_for_response(&addresses[leader], "mntr", "zk_synced_followers\t2\n");
    cluster.kill(first);
    wait_for_response(&addresses[leader], "mntr", "zk_synced_followers\t1\n");

    // The leader's last follower hangs, and its connections stay open.
    cluster.signal(second, "-STOP");
    assert_not_serving(&addresses[leader]);
    cluster.signal(second, "-CONT");
    wait_for_response(&addresses[second], "srvr", "\nMode: ");

    // A follower is left alone.
    let leader = cluster.leader();
    let survivor = 3 - first - leader;
    cluster.kill(leader);
    assert_not_serving(&addresses[survivor]);
    cluster.spawn(first);
    wait_for_response(&addresses[survivor], "srvr", "\nMode: ");
}
