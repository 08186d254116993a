"""restore.py SYNOD PEERS: all machines are lost under traffic, and one command brings everything back.

The command is killed five times. One new machine has the name of an old one. Then the new cluster is lost too,
and the same file restores its newer backup on two machines.
"""

## needs: curl nft openssl ssh systemd-nspawn peers/deb/busybox-static peers/deb/libwrap0 peers/deb/openssh-server peers/deb/pebble peers/deb/runc peers/deb/tini
## test: one_command_restores_a_lost_cluster_although_it_is_killed_five_times

import time

from scenarios.harness.base import main, wait_for
from scenarios.harness.booted import Booted, machines, phase
from scenarios.harness.judge import build_images
from scenarios.harness.laptop import BUCKET, INIT, S3_URL, WEBHOOK, connect, start_bucket, start_webhook
from scenarios.harness.pebble import point
from scenarios.harness.public import use_pebble, wait_for_https
from scenarios.machines.life import Shop, interrupt, query

#: As in docs/guides/recovery.md.
RESTORE = """
synod init --from-backup recovery.json root@d root@e root@f
""".strip()
KILLED_AT = ("restoring backup", "revoke and forget", "f: get this machine's", "and the WAL", "make a first backup")
#: The seconds of commits that PostgreSQL may lack.
DATABASE_LOSS_MAX = 90
HOST = "site.example"
SITE = """
name: site
x-server: &server
  image: reference/app-s3:1
  pull_policy: never
  entrypoint: [python3, -m, http.server, --directory=/run/secrets]
  command: ["8000"]
  user: root
  stop_signal: SIGKILL
  secrets: [{ source: word, target: index.html }]
  deploy: { update_config: { monitor: 1s } }
services:
  web:
    <<: *server
    volumes: ["cache:/cache"]
    environment: { SYNOD_BACKUP_EXCLUDE: /cache }
    x-synod: { hosts: [site.example], port: 8000, certificate: auto }
  stopped:
    <<: *server
    volumes: ["kept:/data"]
secrets:
  word: { file: word }
volumes: { cache: {}, kept: {} }
"""


def lose_all(shop: Shop, backup_age: float = 0) -> str:
    """Returns the last moment in the archive, if the backup has an age."""
    moment = ""
    began = time.time()
    shop.laptop.run("synod backup create")
    ended = time.time()
    time.sleep(backup_age)
    if backup_age:
        until_ms = shop.laptop.run("synod get --print-value-only synod/backup/archives/shop-db").strip()
        assert int(until_ms or 0) / 1000 > ended, shop.laptop.run("synod logs shop/db -n 60 2>&1")
        moment = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(int(until_ms) // 1000))
    lost = time.time()
    for machine in shop.cluster:
        machine.power_off()
    shop.files.accept_loss(began)
    shop.rows.accept_loss(max(began, lost - DATABASE_LOSS_MAX))
    assert shop.files.acknowledged and shop.rows.acknowledged
    assert not backup_age or max(shop.rows.acknowledged.values()) > ended, "no row needs the WAL archive"
    return moment


def refuse_mistakes(laptop: Booted, empty: Booted) -> None:
    phase("mistakes")
    laptop.refuses("synod backup recovery-file compose.yaml", "exists")
    laptop.refuses("synod init --from-backup compose.yaml root@d --yes", "no recovery file")
    laptop.refuses("synod init --from-backup recovery.json root@a --yes", "needs empty machines")
    laptop.refuses("synod init --from-backup recovery.json root@d root@b --yes", "needs empty machines")
    assert not empty.has("/etc/synod")


def test() -> None:
    with machines("laptop", *"abcdefgh") as (laptop, *servers):
        a, b, c, d, e, f, g, h = servers
        connect(laptop, *servers)
        (key, secret), messages, context = start_bucket(), start_webhook(), use_pebble(*servers)
        wait_for("the DNS server", lambda: point(HOST, a.address))
        keys = f"AWS_ENDPOINT_URL={S3_URL} AWS_ACCESS_KEY_ID={key} AWS_SECRET_ACCESS_KEY={secret}"
        laptop.run(f"{keys} {INIT} --yes --backup-to {BUCKET} --notify {WEBHOOK}")
        laptop.run("synod backup recovery-file recovery.json && cmp recovery.json .config/synod/recovery/*.json")
        laptop.run("synod credential create ci >credential")
        shop = Shop(laptop, [a, b, c], ARCHIVES)
        laptop.write("/root/site/compose.yaml", SITE)
        laptop.write("/root/site/word", "swordfish")
        laptop.run("cd site && synod deploy && synod exec -T stopped touch /data/mark && synod stop stopped && cd && rm -r site")
        wait_for_https(context, a, HOST, "swordfish")
        refuse_mistakes(laptop, d)

        phase("all machines are lost")
        [holder] = (one["node"] for one in query(laptop, "ps files"))
        e.run(f"hostname {holder}")
        moment = lose_all(shop, backup_age=DATABASE_LOSS_MAX + 15)
        for step in KILLED_AT:
            phase(f"  killed at: {step}")
            interrupt(laptop, f"{RESTORE} --yes", f if step.startswith("f:") else d, step)
        print(laptop.run(f"{RESTORE} --yes 2>&1"))
        shop.cluster[:] = d, e, f
        shop.audit()
        # DNS still leads to a lost machine, so this is the old certificate.
        wait_for_https(context, f, HOST, "swordfish")
        laptop.run("synod start site/stopped && synod exec -T site/stopped test -e /data/mark")
        laptop.run(f"HOME=/nowhere SYNOD_CREDENTIAL=$(cat credential) synod ps --endpoints {d.address}:2379")
        count = len(messages)
        laptop.run("synod notify test ops && synod backup check")
        assert len(messages) > count and laptop.members() == ([holder, "d", "f"], 0)

        phase("the command is repeated, and loads nothing")
        laptop.run(f"{RESTORE} --yes")
        shop.audit()

        phase("a moment before the loss")
        volume = next(one["names"][0] for one in query(laptop, "backup list")[-1]["volumes"] if one["primary"])
        [copy] = query(laptop, f"volume restore {volume} --time {moment}")[-1]["volumes"]
        assert copy["reached"] == moment.replace("Z", ".000Z"), copy
        laptop.run(f"synod job stop {copy['service']}")

        phase("the restored cluster is lost, and so is the laptop's login")
        wait_for("the new cluster's archive", lambda: "full backup" in laptop.run("synod exec -T shop/db pgbackrest info"), 120)
        lose_all(shop)
        print(laptop.run("rm -r .config && synod init --from-backup recovery.json root@g root@h --yes 2>&1"))
        shop.cluster[:] = g, h
        shop.rows.audit()
        shop.files.audit()


ARCHIVES = build_images("app-s3", "patroni")
main(test)
