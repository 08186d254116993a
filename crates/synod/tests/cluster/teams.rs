//! What a team sees of the metrics and the diagnosis. The checks are in `console/teams.py`.

use crate::common::Cluster;
use crate::console::scenario;

#[test]
fn team_sees_its_own_series_verdicts_and_output_and_nobody_elses() {
    let cluster = Cluster::with_settings(2, &["--jobs", "--bcrypt-cost", "4"]);
    println!("{}", scenario(&cluster, "teams.py", &[&cluster.endpoint(1)]));
}
