"""rehearsal.py SYNOD PEERS: a rehearsal of a restore runs beside its original, and nothing outside notices it."""

## needs: curl nft ssh systemd-nspawn peers/deb/busybox-static peers/deb/libwrap0 peers/deb/openssh-server peers/deb/runc peers/deb/tini
## test: rehearsal_runs_beside_its_original_and_calls_nothing

import json
import time

from scenarios.harness.base import main, run, synod, wait_for
from scenarios.harness.booted import GATEWAY, machines, phase
from scenarios.harness.laptop import BUCKET, S3_URL, WEBHOOK, connect, start_bucket, start_webhook

#: As in docs/guides/recovery.md.
REHEARSE = """
synod init --from-backup recovery.json --rehearse root@d
""".strip()
CALL = f"busybox wget -qO- --post-data=call {WEBHOOK}"
IMAGE = {"image": "box:1", "pull_policy": "never", "stop_signal": "SIGKILL"}
SERVICES = {
    "web": {
        "command": ["/bin/busybox", "sh", "-c", f"echo up >/data/index.html; busybox httpd -h /data; while :; do {CALL}; busybox sleep 2; done"],
        "volumes": ["data:/data"],
        "x-synod": {"hosts": ["site.example"], "port": 80, "certificate": "auto"},
    },
    "db": {
        "command": ["/bin/busybox", "sh", "-c", "busybox --install -s /bin; busybox sleep 900"],
        "volumes": ["rows:/rows"],
        "environment": {"SYNOD_BACKUP_DUMP": "cat /rows/all", "SYNOD_BACKUP_RESTORE": "cat >/rows/all"},
    },
}
#: Records where the machine and its containers connect to.
WATCH = """table inet watch {
    set calls { type ipv4_addr . inet_service; flags dynamic; }
    chain out {
        type filter hook postrouting priority 0;
        oifname eth0 tcp flags == syn add @calls { ip daddr . tcp dport }
        oifname eth0 meta l4proto udp add @calls { ip daddr . udp dport }
    }
}"""


def stored_objects() -> list[str]:
    """Returns what changes with each write to the bucket."""
    return synod("get", "--prefix", "synod/s3/object/backups/", "--output=json").splitlines()


def test() -> None:
    with machines("laptop", "a", "d") as (laptop, a, d):
        connect(laptop, a, d)
        for server in (a, d):
            authority = f"[Service]\nEnvironment=SYNOD_ACME_DIRECTORY=https://{GATEWAY}:14000/dir\n"
            server.write("/etc/systemd/system/synod-proxy.service.d/acme.conf", authority)
        (key, secret), messages = start_bucket(), start_webhook()
        keys = f"AWS_ENDPOINT_URL={S3_URL} AWS_ACCESS_KEY_ID={key} AWS_SECRET_ACCESS_KEY={secret}"
        phase("the original")
        laptop.run(f"{keys} synod init root@a --yes --backup-to {BUCKET} --notify {WEBHOOK} && synod backup recovery-file recovery.json")
        a.push_busybox("box", "1")
        project = {"name": "shop", "services": {name: IMAGE | one for name, one in SERVICES.items()}, "volumes": {"data": {}, "rows": {}}}
        laptop.write("/root/compose.yaml", json.dumps(project))
        # No authority runs, so the original keeps ordering its certificate.
        laptop.refuses("synod deploy --min-healthy-time=1s", "HTTPS does not work for site.example")
        laptop.run("synod exec -T db sh -c 'echo saved >/rows/all'")
        laptop.run(f"synod deploy bare --no-port --detach --command sh -c 'curl -d call {WEBHOOK}; sleep 900'")
        laptop.run(f"synod job run --name tick --schedule '@every 10s' --cores 0.1 --command curl -d call {WEBHOOK}")
        wait_for("a call of the original", lambda: b"call" in messages)
        laptop.run("synod backup create")

        phase("the node tries the backup within the limits of its unit")
        a.run("""echo "SYNOD_BACKUP_TRIAL_SCHEDULE='@every 5s'" >>/etc/synod/backup.env && systemctl restart synod""")
        wait_for("the trials", lambda: laptop.run("synod backup list").count("passed") == 2, 90)
        a.run("sed -i 's/@every 5s/off/' /etc/synod/backup.env && systemctl restart synod")
        laptop.run("synod exec -T db rm /rows/all && ! synod backup create")

        phase("mistakes")
        laptop.refuses("synod init --from-backup recovery.json root@d --yes", f"still runs at {a.address}")
        older = "gap: volume shop_rows/0 comes from the older backup"
        assert older in laptop.run("synod init --from-backup recovery.json root@d --dry-run --despite-original")
        other = {"cluster_file": laptop.run("synod cluster-file other.pem >&2 && cat other.pem"), "checked_copy": ""}
        laptop.write("/root/other.json", json.dumps(json.loads(laptop.run("cat recovery.json")) | other))
        laptop.refuses("synod init --from-backup other.json --rehearse root@d --yes", "cannot unseal")
        assert not d.has("/etc/synod")

        phase("the rehearsal")
        run(*d.enter, "nft", "-f", "-", input=WATCH)
        objects = stored_objects()
        said = laptop.run(f"{REHEARSE} --yes 2>&1")
        print(said)
        assert said.count(older) == 2 and "restored with gaps" in said and "service bare is stopped" in said
        there = "SYNOD_CONTEXT=rehearsal synod"
        assert laptop.run(f"{there} exec -T db cat /rows/all") == "saved\n"
        assert "up" in laptop.run(f"curl -sS -H 'Host: site.example' {d.address}")
        assert all("is a rehearsal" in laptop.run(f"{there} {command} 2>&1 || :") for command in ("status", "doctor", "notify test ops"))
        assert laptop.members() == (["a"], 0) and "rehearsal" not in laptop.run("synod status")
        laptop.run(f"{there} get synod/backup/rehearsal && {there} logs shop")
        assert "synod/backup/origin\n" not in d.run("synod get --prefix synod/backup/ --keys-only")
        d.refuses(f"{keys} synod backup create --to {BUCKET} --key-file /etc/synod/backup.key", "is a rehearsal")
        laptop.refuses(f"{there} job run --cores 0.1 --command true", "only isolated containers")
        laptop.run(f"{there} deploy crash --application shop --image box:1 --no-port --detach --command /bin/busybox false")
        laptop.refuses("synod init --from-backup recovery.json root@d --yes", "has a rehearsal")
        runs = d.run("synod get --prefix synod/job/job/tick --keys-only")
        wait_for("an incident", lambda: "crash" in d.run("synod incidents"), 90)
        # A message about it, and the next run, would be due by now.
        time.sleep(12)
        assert d.run("synod get --prefix synod/job/job/tick --keys-only") == runs
        calls = json.loads(run(*d.enter, "nft", "--json", "list", "set", "inet", "watch", "calls"))["nftables"][1]["set"]["elem"]
        assert calls == [{"concat": [GATEWAY, 9000]}], calls
        assert objects and stored_objects() == objects


main(test)
