"""rebuild.py SYNOD PEERS: a rebuild has the newest release and its original's past, and the original learns of it.

The recovery file goes through a mail program first. At the end, the rebuilt cluster gets a new key.
"""

## needs: curl nft ssh systemd-nspawn peers/deb/busybox-static peers/deb/libwrap0 peers/deb/openssh-server peers/deb/runc peers/deb/tini
## test: rebuild_has_the_newest_release_and_supersedes_its_original

import json
import textwrap
from typing import Any

from scenarios.harness.base import main, synod, wait_for
from scenarios.harness.booted import Booted, machines, phase
from scenarios.harness.laptop import BUCKET, S3_URL, WEBHOOK, connect, start_bucket, start_webhook

CHECK = "synod backup recovery-file --check"
SHELL = "synod exec -T web /bin/busybox sh -c"


def query(laptop: Booted, arguments: str) -> list[Any]:
    return [json.loads(line) for line in laptop.run(f"synod {arguments} --output json").splitlines()]


def stored(directory: str) -> list[str]:
    return synod("get", "--prefix", f"synod/s3/object/backups/synod/{directory}/", "--keys-only").split()


def deploy(laptop: Booted, code: str, name: str = "shop", options: str = "--min-healthy-time=1s") -> None:
    web = {
        "image": "box:1",
        "pull_policy": "never",
        "stop_signal": "SIGKILL",
        "command": ["/bin/busybox", "sh", "-c", f"echo {code} >>/data/starts; busybox sleep 900"],
        "volumes": ["data:/data"],
        "secrets": ["word"],
    }
    project = {"name": name, "services": {"web": web}, "volumes": {"data": {}}, "secrets": {"word": {"file": "word"}}}
    laptop.write("/root/word", "swordfish")
    laptop.write("/root/compose.yaml", json.dumps(project))
    laptop.run(f"synod deploy {options}")


def set_delay(voter: Booted, seconds: int) -> None:
    voter.run("sed -i /AFTER_RELEASE/d /etc/synod/backup.env")
    voter.run(f"echo SYNOD_BACKUP_AFTER_RELEASE_S={seconds} >>/etc/synod/backup.env && systemctl restart synod")


def check_files(laptop: Booted) -> None:
    """Leaves the file `pasted.txt`."""
    text = laptop.run("cat recovery.json")
    laptop.write("/root/pasted.txt", "You wrote:\n> " + "\r\n> ".join(textwrap.wrap(text.replace('"', "'"))))
    assert json.loads(laptop.run(f"HOME=/nowhere {CHECK} pasted.txt --output json"))["checksum"]

    fields = json.loads(text)
    older = {name: value for name, value in fields.items() if name != "checked_copy"}
    laptop.write("/root/older.json", json.dumps(older))
    assert "has no checksum" in laptop.run(f"{CHECK} older.json 2>&1")

    pem = fields["cluster_file"]
    typo = {"cluster_file": pem[:200] + ("1" if pem[200] == "0" else "0") + pem[201:]}
    for file, reason in ((fields, "do not match its checksum"), (older, "is damaged")):
        laptop.write("/root/damaged.json", json.dumps(file | typo))
        laptop.refuses(f"{CHECK} damaged.json", reason)
        laptop.refuses("synod init --from-backup damaged.json root@d --dry-run", reason)


def replace_key(laptop: Booted, voter: Booted, keys: str) -> None:
    old_key = voter.run("cat /etc/synod/backup.key")
    command = f"{keys} synod init root@d --yes --new-backup-key --backup-to {BUCKET}"
    laptop.refuses(command, "needs a new prefix")
    laptop.run(f"{command}-2 && synod backup create && synod backup recovery-file new.json")

    assert voter.run("cat /etc/synod/backup.key.until-*") == old_key
    assert f"{BUCKET}-2" in laptop.run(f"{CHECK} new.json")
    laptop.run(f"{CHECK} recovery.json")
    voter.refuses(f"{keys} synod backup list --from {BUCKET}-2 --key-file /etc/synod/backup.key.until-*", "wrong key")


def test() -> None:
    with machines("laptop", "a", "d") as (laptop, a, d):
        connect(laptop, a, d)
        key, secret = start_bucket()
        messages = start_webhook()
        keys = f"AWS_ENDPOINT_URL={S3_URL} AWS_ACCESS_KEY_ID={key} AWS_SECRET_ACCESS_KEY={secret}"

        phase("the recovery file")
        laptop.run(f"{keys} synod init root@a --yes --backup-to {BUCKET} --notify {WEBHOOK} && synod backup recovery-file recovery.json")
        check_files(laptop)
        wait_for("the scheduled backup", lambda: "prune" in a.run("synod get synod/backup/runs"), 60)

        phase("another application is backed up, and begins a release that does not end")
        set_delay(a, 0)
        a.push_busybox("box", "1")
        deploy(laptop, "old", "blog")
        laptop.run("synod backup create")
        deploy(laptop, "new", "blog", "--min-healthy-time=30m --detach")

        phase("a new application reaches the bucket by itself")
        set_delay(a, 2)
        deploy(laptop, "first")
        wait_for("the extra backup", lambda: "ended_ms" in a.run("synod get synod/backup/release-run"), 90)
        extra = query(laptop, "backup list")[-1]["id"]
        assert extra.endswith("-e"), extra

        phase("the machine is lost before the next release is backed up")
        set_delay(a, 0)
        deploy(laptop, "second")
        wait_for("the notes of all releases", lambda: len(stored("releases")) == 4)
        a.power_off()

        restore = "synod init --from-backup pasted.txt root@d --yes"
        laptop.refuses(restore, "may lack the migrations of the code that blog runs")
        said = laptop.run(f"{restore} --accept-mismatch 2>&1")
        assert "gap: the backup lacks release 2 of shop" in said, said
        assert "is older than the code of blog" in said and "the code of shop" not in said, said
        *starts, word = laptop.run(f"{SHELL} 'busybox cat /data/starts /run/secrets/word'").split()
        assert len(starts) > 1 and set(starts) == {"first"} and word == "swordfish", (starts, word)
        assert extra in [one["backup"] for one in query(laptop, "volume backups shop_data")]

        phase("a restore after a release takes the copy before it")
        wait_for("the new schedule", lambda: "prune" in d.run("synod get synod/backup/runs"), 60)
        set_delay(d, 2)
        deploy(laptop, "third")
        wait_for("its extra backup", lambda: query(laptop, "backup list")[-1]["id"].endswith("-e"), 90)
        assert "from before a release" in laptop.run("synod volume restore shop_data --replace --dry-run 2>&1")

        phase("the original returns")
        assert len(stored("successions")) == 1
        a.boot()
        title = b"From the superseded cluster on a: "
        wait_for("its message", lambda: any(title in one and b"rebuilt in its place" in one for one in messages), 150)
        assert "is superseded" in a.run("synod doctor 2>&1 || :")
        laptop.refuses("synod backup dismiss-successor", "is not superseded")

        a.run("synod backup dismiss-successor")
        wait_for("the end of the warning", lambda: "is superseded" not in a.run("synod doctor 2>&1 || :"))
        a.power_off()

        phase("a new key")
        replace_key(laptop, d, keys)


main(test)
