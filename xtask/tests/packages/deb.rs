//! Tests the Debian package on three systemd machines, following `docs/guides/by-hand.md`.

use crate::machine::{CLUSTER_FILE, Machine};
use crate::net::Net;
use crate::{package, root};
use synod_testkit::{require_program, require_root};

/// Waits until the node runs.
const ACTIVE: &str = "timeout 60 sh -c 'until systemctl is-active synod; do sleep 0.1; done'";

/// Returns the first machine's configuration from the manual.
fn settings() -> String {
    let page = std::fs::read_to_string(root().join("docs/guides/by-hand.md")).unwrap();
    let block = page.split("```toml\n").nth(1).unwrap();
    block.split("```").next().expect("another item exists").to_owned()
}

#[test]
fn deb_cluster_is_installed_upgraded_and_restored() {
    require_root("start containers");
    require_program("mmdebstrap", "apt-get install mmdebstrap");
    require_program("systemd-nspawn", "apt-get install systemd-container");
    let dir = tempfile::tempdir().unwrap();
    std::fs::copy(package("synod-amd64.deb"), dir.path().join("synod.deb")).unwrap();
    let net = Net::new(3);
    let machines: Vec<_> = (0..3).map(|i| Machine::boot(&net, i, dir.path())).collect();
    for (i, machine) in machines.iter().enumerate() {
        let output = machine.run("dpkg -i /mnt/synod.deb");
        assert!(output.contains("synod is not started"), "{output}");
        assert!(!machine.try_run("systemctl is-active synod").0);
        // Only the header line: nothing is listening.
        assert_eq!(machine.run("cat /proc/net/tcp | wc -l"), "1");

        let first = settings();
        assert!(first.contains("name = \"n1\"") && first.contains("/10.0.0.1:2379"), "{first}");
        let settings_lines = first.lines().map(|line| match line.starts_with("initial-cluster") {
            true => format!("{line}\n"),
            false => {
                line.replace("n1", &format!("n{}", i + 1)).replace("10.0.0.1", &Net::address(i))
                    + "\n"
            }
        });
        std::fs::write(dir.path().join("synod.toml"), settings_lines.collect::<String>()).unwrap();
        machine.run("cat /mnt/synod.toml > /etc/synod/synod.toml");
        if i == 0 {
            machine.run("synod cluster-file /mnt/cluster.pem");
        }
        machine.run(&format!("install -o synod -m 400 /mnt/cluster.pem {CLUSTER_FILE}"));
        machine.run("systemctl enable --now --no-block synod");
    }
    for machine in &machines {
        machine.run(ACTIVE);
        machine.run("synod status --ready");
    }
    machines[0].run("synod put greeting hello");
    assert_eq!(machines[2].run("synod get greeting"), "hello");

    // An upgrade leaves the node running until it is restarted.
    for (i, machine) in machines.iter().enumerate() {
        let before = machine.run("systemctl show --property MainPID synod");
        let output = machine.run("dpkg -i /mnt/synod.deb");
        assert!(output.contains("synod still runs version"), "{output}");
        assert_eq!(machine.run("systemctl show --property MainPID synod"), before);
        machine.run("systemctl restart synod && synod status --ready");
        machines[(i + 1) % 3].run(&format!("synod put greeting {i}"));
        assert_eq!(machine.run("synod get greeting"), i.to_string());
    }
    machines[0].run("systemctl reload synod");

    // A node that lost its disk recovers from the others.
    machines[2].run("systemctl stop synod && rm -r /var/lib/synod && systemctl start synod");
    machines[2].run("timeout 60 sh -c 'until synod status --ready; do sleep 0.1; done'");
    assert_eq!(machines[2].run("synod get greeting"), "2");

    restore(&machines);

    // Purging the package keeps the data.
    let output = machines[1].run("dpkg --purge synod");
    assert!(output.contains("rm -r /var/lib/synod"), "{output}");
    assert!(machines[1].run("ls /var/lib/synod").contains("member.json"));
    machines[0].run("synod put greeting last");
}

/// Restores a snapshot into a new cluster on the same machines, following `docs/reference/backup.md`.
fn restore(machines: &[Machine]) {
    let members = settings();
    let members = members.lines().find_map(|line| line.strip_prefix("initial-cluster = "));
    let members = members.unwrap();
    machines[0].run("synod put greeting saved && synod snapshot save /mnt/backup.db");
    machines[0].run("synod put greeting late");
    machines.iter().for_each(|machine| drop(machine.run("systemctl stop synod")));
    for (i, machine) in machines.iter().enumerate() {
        machine.run("mv /var/lib/synod /var/lib/synod.old");
        machine.run(&format!(
            "synod snapshot restore /mnt/backup.db --data-dir /var/lib/synod --name n{} \
             --initial-cluster {members}",
            i + 1
        ));
        machine.run("systemctl start --no-block synod");
    }
    for machine in machines {
        machine.run(ACTIVE);
        assert_eq!(machine.run("synod get greeting"), "saved");
    }
}
