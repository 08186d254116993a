//! A real application: Django under gunicorn, PostgreSQL, Redis, a Celery worker and a nightly job.
//! This is the reference application's code without containers. The scripts in `shop/` start it.
//!
//! The jobs are named `db`, `redis`, `web`, `worker` and `nightly`, and the volumes `pg` and
//! `queue`. Together they ask for 1.5 cores, 1.5 GiB and a few dynamic ports.

use super::http::try_http;
use super::shell::{succeeds, text, try_synod};
use super::{free_ports, peers, postgres};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use synod_testkit::{require_peer, require_root, wait_for};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A deployed shop.
pub struct Shop {
    /// The cluster's endpoints.
    pub endpoints: String,
    db_port: u16,
}

fn sources() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/reference/app")
}

fn script(name: &str) -> String {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/common/shop");
    std::fs::read_to_string(scripts.join(name)).expect("the shop has this script")
}

impl Shop {
    /// Deploys the first release. `data_flags` place the databases, and `app_flags` the rest; both
    /// may be empty, or hold constraints such as `--where node=a`.
    pub fn deploy(endpoints: &str, data_flags: &str, app_flags: &str) -> Shop {
        let (bin, python) = (postgres::programs(), peers().join("shop/bin/python"));
        let packages = peers().join("deb");
        require_peer(&python);
        require_peer(&packages.join("redis-tools"));
        require_root("run PostgreSQL as its own user");
        let ports = free_ports(2);
        let db_port = ports[0];
        let redis_port = ports[1];
        let deploy =
            |flags: String, rest: &[&str]| succeeds(endpoints, &format!("deploy {flags}"), rest);

        let flags = format!("{data_flags} --tcp --cores 0.25 --stop-grace-period 30s");
        let db = format!("db {flags} --volume pg --port db={db_port} --run-as postgres");
        deploy(
            format!("{db} --stop-signal SIGINT --command sh -c"),
            &[&script("postgres.sh"), &bin.to_string_lossy()],
        );
        deploy(
            format!("redis {flags} --volume queue --port redis={redis_port} --command sh -c"),
            &[&script("redis.sh"), &packages.to_string_lossy()],
        );
        let shop = Shop { endpoints: endpoints.to_owned(), db_port };
        shop.query("SELECT 1");

        let variables = [
            format!("--env=PYTHON={}", python.display()),
            format!("--env=PYTHONPATH={}", sources().display()),
        ];
        let flags = format!(
            "{app_flags} --cores 0.25 --stop-grace-period 30s --env SCHEMA=1 --env DB_PORT={db_port} \
             --env REDIS_PORT={redis_port} --env DJANGO_SETTINGS_MODULE=orders.settings \
             --env PYTHONDONTWRITEBYTECODE=1"
        );
        let migrate = r#"--release-command="$PYTHON" -m django migrate orders "000$SCHEMA""#;
        deploy(
            format!("web {flags} --count 2 --check-path /up"),
            &[&variables[0], &variables[1], migrate, "--command", "sh", "-c", &script("web.sh")],
        );
        deploy(
            format!("worker {flags} --no-port"),
            &[&variables[0], &variables[1], "--command", "sh", "-c", &script("worker.sh")],
        );
        succeeds(
            endpoints,
            "job run --name nightly --like worker --time-zone Europe/Berlin --schedule",
            &["0 3 * * *", "--command", "sh", "-c", r#"exec "$PYTHON" -m orders.report"#],
        );
        shop
    }

    /// Places an order through a balancer, and returns its ID. If `gate` is not empty, the order's
    /// task creates the file `GATE.reached` and then waits until `GATE.open` exists.
    pub fn order(front: &str, gate: &str) -> Result<u64, String> {
        match try_http(front, "POST", "/web/orders", "", gate.as_bytes()) {
            Ok((200, id)) => id.trim().parse().map_err(|_| format!("not an ID: {id:?}")),
            other => Err(format!("{other:?}")),
        }
    }

    /// Runs a query, retrying until the database answers, and returns its rows.
    pub fn query(&self, sql: &str) -> String {
        let server = format!("host=127.0.0.1 port={} user=postgres dbname=postgres", self.db_port);
        wait_for(sql, TIMEOUT, || {
            let mut psql = Command::new(postgres::programs().join("psql"));
            let output =
                psql.args(["-XAtq", "-d", &server, "-c", sql]).output().expect("psql runs");
            if output.status.success() {
                return Ok(text(&output.stdout).trim().to_owned());
            }
            Err(format!("{}{}", text(&output.stderr), self.status("db")))
        })
    }

    /// Waits until each of these orders has its row, and its task has run.
    pub fn wait_shipped(&self, orders: &[u64]) {
        wait_for("all orders to be shipped", TIMEOUT, || {
            let rows = self.query("SELECT id FROM orders_order WHERE shipped");
            let shipped: BTreeSet<u64> = rows.lines().filter_map(|id| id.parse().ok()).collect();
            let missing: Vec<&u64> = orders.iter().filter(|id| !shipped.contains(*id)).collect();
            if missing.is_empty() {
                Ok(())
            } else {
                Err(format!("{missing:?}\n{}", self.status("worker")))
            }
        });
    }

    /// Returns a job's status and its standard error, for the message of a failure.
    pub fn status(&self, job: &str) -> String {
        let output_of =
            |line: &str| try_synod(&self.endpoints, line, &[job]).unwrap_or_else(|error| error);
        format!("{}{}", output_of("job status"), output_of("job logs --stderr"))
    }
}
