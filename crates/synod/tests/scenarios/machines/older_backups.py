"""older_backups.py SYNOD PEERS OLDER: OLDER writes a recovery file, a backup and a WAL archive, and this one restores them."""

## needs: nft ssh systemd-nspawn peers/deb/busybox-static peers/deb/libwrap0 peers/deb/openssh-server peers/deb/runc $SYNOD_OLDER
## test: recovery_file_and_wal_archive_from_an_older_version_restore $SYNOD_OLDER
##   level: binaries

import shutil
import sys
import time

from scenarios.harness.base import ROOT, main, run, wait_for
from scenarios.harness.booted import DOWNLOAD, machines, phase
from scenarios.harness.judge import build_images
from scenarios.harness.laptop import BUCKET, S3_URL, connect, start_bucket
from scenarios.machines.life import Shop, query

OLDER_POSTGRES = run("git", "-C", ROOT, "show", "f3ed1979:deploy/postgres.yaml")
PROGRESS = "sleep 2; synod get --print-value-only synod/backup/archives/shop-db"


def test() -> None:
    with machines("laptop", "a", "b") as (laptop, original, successor):
        connect(laptop, original, successor)
        key, secret = start_bucket()
        shutil.copy(sys.argv[3], "share/older")

        phase("the older version backs up")
        keys = f"AWS_ENDPOINT_URL={S3_URL} AWS_ACCESS_KEY_ID={key} AWS_SECRET_ACCESS_KEY={secret}"
        laptop.run("ln -sf /mnt/older /usr/bin/synod")
        laptop.run(f"{keys} synod init root@a --yes --backup-to {BUCKET} && synod backup recovery-file recovery.json")
        original.run("cmp /mnt/older $(command -v synod)")
        shop = Shop(laptop, [original], ARCHIVES, replicas=1, template=OLDER_POSTGRES)
        wait_for("a base backup", lambda: "full backup" in laptop.run("synod exec -T db pgbackrest info"), 120)

        began = time.time()
        wait_for("a backup", lambda: laptop.run("synod backup create"), 240)
        moment = int(time.time()) + 5
        wait_for("later rows in the archive", lambda: int(laptop.run(PROGRESS)) > (moment + 5) * 1000, 120)
        original.power_off()
        shop.files.accept_loss(began)
        shop.rows.accept_loss(moment + 5)

        phase("this version restores")
        laptop.run(f"ln -sf {DOWNLOAD} /usr/bin/synod")
        assert "has no checksum" in laptop.run("synod backup recovery-file --check recovery.json 2>&1")
        print(laptop.run("synod init --from-backup recovery.json root@b --yes 2>&1"))
        shop.cluster[:] = [successor]
        shop.audit()
        laptop.run("synod backup check")

        phase("a moment before the loss")
        text = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(moment))
        [copy] = query(laptop, f"volume restore shop_db-replicas --time {text}")[-1]["volumes"]
        rows = set(laptop.run(f"synod job exec {copy['service']} -- psql -XAtc 'TABLE notes'").split())
        written = shop.rows.acknowledged.copy()
        assert {row for row, at in written.items() if at < moment} <= rows
        assert not {row for row, at in written.items() if at > moment + 3} & rows


ARCHIVES = build_images("app-s3", "patroni")
main(test)
