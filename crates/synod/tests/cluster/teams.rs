//! What a team sees of the metrics, the diagnosis and the console. The scenarios are Python scripts
//! in `console`.

use crate::common::{Cluster, free_ports};
use crate::console::{require_browser, scenario, scenario_at};
use synod_testkit::require_program;

#[test]
fn team_sees_its_own_series_verdicts_and_output_and_nobody_elses() {
    let cluster = Cluster::with_settings(2, &["--jobs", "--bcrypt-cost", "4"]);
    println!("{}", scenario(&cluster, "teams.py", &[&cluster.endpoint(1)]));
}

/// `SYNOD_REWRITE=1` regenerates `console/rights.txt`.
#[test]
fn console_rights_match_golden_file_with_a_password_and_with_a_certificate() {
    require_browser();
    require_program("certutil", "apt-get install libnss3-tools");
    let ports = free_ports(8);
    let [client, peer, worker] = [0, 1, 2].map(|n| format!("127.0.0.1:{}", ports[n]));
    let offer =
        format!("ports={}-{}", ports[3..].iter().min().unwrap(), ports[3..].iter().max().unwrap());
    println!("{}", scenario_at(&client, "rights.py", &[&peer, &worker, &offer]));
}
