//! The full drill: two cells, znodes, 10,000 objects, an image and the shop are backed up under load
//! while a node dies. Then all machines are destroyed, and others take their place.

use super::{ACCOUNTS, COUNTERS, Site, json, number, restored_site, synod, under_load};
use crate::common::machine::Machine;
use crate::common::shell::{self, succeeds};
use crate::common::shop::Shop;
use crate::common::{Cluster, free_ports, postgres, zookeeper};
use crate::storage_client::{Storage, WITHIN};
use serde_json::Value;
use std::path::Path;
use std::process::Stdio;
use synod_testkit::{Process, wait_for, wait_until};

const OBJECTS: usize = 2_000;
const OBJECT_CLIENTS: usize = 16;
const ORDERS: &str = "SELECT id FROM orders_order WHERE shipped ORDER BY id";

/// Calls `work` with the path and the content of each object.
fn for_all_objects(work: impl Fn(&str, &str) + Sync) {
    std::thread::scope(|scope| {
        for client in 0..OBJECT_CLIENTS {
            let work = &work;
            scope.spawn(move || {
                for n in (client..OBJECTS).step_by(OBJECT_CLIENTS) {
                    work(&format!("/uploads/{n}"), &format!("object {n} ").repeat(1 + n % 200));
                }
            });
        }
    });
}

/// Places orders through a balancer, and waits until they are shipped.
fn place_orders(shop: &Shop, count: usize) -> Vec<u64> {
    let ports = free_ports(3);
    let [front, pages, dns] = [0, 1, 2].map(|i| format!("127.0.0.1:{}", ports[i]));
    let flags = ["proxy", "--listen", &front, "--pages", &pages, "--dns", &dns];
    let mut proxy = shell::synod(&shop.endpoints, &flags);
    let _proxy = Process::spawn(proxy.stdout(Stdio::null()).stderr(Stdio::null()));
    let order =
        || Shop::order(&front, "").map_err(|error| format!("{error}\n{}", shop.status("web")));
    let orders: Vec<u64> = (0..count).map(|_| wait_for("an order", WITHIN, order)).collect();
    shop.wait_shipped(&orders);
    orders
}

fn deploy_shop(endpoints: &str) -> Shop {
    let shop = Shop::deploy(endpoints, "", "");
    let bin = postgres::programs();
    let server = "-h 127.0.0.1 -p $PORT postgres";
    let bin = bin.display();
    let dump = format!("--env=SYNOD_BACKUP_DUMP={bin}/pg_dump --clean --if-exists {server}");
    let restore = format!("--env=SYNOD_BACKUP_RESTORE={bin}/psql -v ON_ERROR_STOP=1 -1 {server}");
    succeeds(endpoints, "deploy db", &[&dump, &restore]);
    shop
}

fn fill(site: &Site, storage: &Storage) {
    succeeds(&site.endpoints, "cell create orders --prefix /orders/", &[]);
    let mut session = zookeeper::Client::connect(&site.zookeeper, 0, &[0; 16]);
    assert_eq!(session.call(zookeeper::create(1, "/app", 0)).0, 0);
    for bucket in ["/uploads", "/busy"] {
        storage.put(bucket, "").unwrap();
    }
    for_all_objects(|path, content| drop(wait_for(path, WITHIN, || storage.put(path, content))));
    storage.push("app", b"a layer").unwrap();
}

/// Kills the node that the command talks to as soon as the backup has stored something.
fn back_up_while_a_node_dies(site: &Site, env: super::Env<'_>, target: &str) -> Value {
    std::thread::scope(|scope| {
        let env = [env, &[("SYNOD_ENDPOINTS", site.endpoints.as_str())]].concat();
        let backup =
            scope.spawn(move || synod(&env, &["backup", "create", "--to", target, "-o", "json"]));
        let has_chunks = || Path::new(target).join("chunks").exists();
        wait_until("the first chunk", || has_chunks() || backup.is_finished());
        site.cluster.signal(0, "-KILL");
        let was_complete = Path::new(target).join("backups").exists();
        let backup = json(backup.join().expect("the command does not panic"));
        assert!(!was_complete, "the backup was complete before the node was killed");
        backup
    })
}

fn check_keys_and_objects(site: &Site, storage: &Storage) {
    let get = |key: &str| {
        let value = wait_for(key, WITHIN, || site.run(&[], &["get", key, "--print-value-only"]));
        number(Some(value.trim().as_bytes()))
    };
    for [from, to] in ACCOUNTS.map(|pair| pair.map(get)) {
        assert!(to >= 3 && from == -to, "half a transfer: {from} and {to}");
    }
    let [first, second] = COUNTERS.map(get);
    assert!(first == second || first == second + 1, "two points in time: {first} and {second}");
    let mut session = zookeeper::Client::connect(&site.zookeeper, 0, &[0; 16]);
    let (code, mut znode) = session.call(zookeeper::get_data("/app"));
    assert_eq!((code, znode.text().as_str()), (0, "data"));
    for_all_objects(|path, content| {
        assert!(wait_for(path, WITHIN, || storage.get(path)) == content, "{path} differs");
    });
    assert_eq!(storage.pull("app").as_deref(), Ok("a layer"));
}

#[test]
fn shop_and_all_data_survive_the_loss_of_all_machines() {
    let dir = tempfile::tempdir().unwrap();
    let [key, target] = ["key", "backups"].map(|name| dir.path().join(name).display().to_string());
    synod(&[], &["backup", "key", &key]).unwrap();
    let env = [("SYNOD_BACKUP_KEY_FILE", key.as_str())];

    let old = Site::start(Cluster::prepare(3, &[]));
    let key_pair = old.key_pair();
    let storage = Storage::new(&old.s3, &key_pair);
    fill(&old, &storage);
    let machines = ["east", "west"].map(|name| Machine::start(&old.cluster, name));
    let mut shop = deploy_shop(&old.endpoints);
    let orders = place_orders(&shop, 5);
    let rows = shop.query(ORDERS);
    let backup = under_load(&old, &storage, || back_up_while_a_node_dies(&old, &env, &target));
    assert!(backup["blobs"].as_u64() > Some(OBJECTS as u64), "{backup}");
    let [db, redis] = [0, 1].map(|i| &backup["volumes"][i]);
    assert!(db["names"][0] == "pg" && db["dump_bytes"].as_u64() > Some(0), "{backup}");
    assert!(redis["names"][0] == "queue" && redis["kind"] == "files", "{backup}");
    drop((machines, old));

    synod(&env, &["backup", "verify", "--from", &target]).expect("the backup is good");
    let new = restored_site(&env, &target, 3, &[]);
    shop.endpoints.clone_from(&new.endpoints);
    let _machines = ["north", "south"].map(|name| Machine::start(&new.cluster, name));
    let loaded =
        new.run(&env, &["backup", "recover", "--from", &target, "--volumes", "-o", "json"]);
    let loaded = loaded.map_err(|error| format!("{error}\n{}", shop.status("db")));
    assert_eq!(json(loaded)["recovered"], 2);
    check_keys_and_objects(&new, &Storage::new(&new.s3, &key_pair));
    assert_eq!(shop.query(ORDERS), rows);
    let next = place_orders(&shop, 1)[0];
    assert!(orders.iter().all(|old| *old < next), "order {next} follows {orders:?}");
}
