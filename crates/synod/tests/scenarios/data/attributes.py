"""scenarios.data.attributes SYNOD PEERS [CASE...]: a file keeps its ACL and its user attribute in each copy of its volume."""

## needs: peers/deb/busybox-static
## test: acls_and_attributes_survive_a_move_a_restore_and_an_export

import os
import struct
from pathlib import Path

from scenarios.data.volumes import BACKUP, cluster, deploy, shell, volumes
from scenarios.harness.base import main, run, synod, wait_for
from scenarios.harness.boxes import IDLE, box
from scenarios.harness.cases import run_cases

#: user::rw-, user:70:rw-, group::r--, mask::rw-, other::---, each as the kernel's tag, rights and ID.
ACL = [(1, 6, -1), (2, 6, 70), (4, 4, -1), (16, 6, -1), (32, 0, -1)]
ATTRIBUTES = {
    "system.posix_acl_access": struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in ACL),
    "user.type": b"invoice",
}


def on_disk(name: str, node: str = "*") -> Path:
    return wait_for(name, lambda: next(Path().glob(f"{node}*/jobs/volumes/shop_data.*/data/{name}"), None))


def create(name: str) -> Path:
    wait_for("the service", lambda: shell("web", f"echo text | tee /data/{name}"), 60)
    file = on_disk(name, volumes()["shop_data/0"]["node"])
    for attribute, value in ATTRIBUTES.items():
        os.setxattr(file, attribute, value)
    return file


def assert_kept(copy: Path) -> None:
    lost = [name for name, value in ATTRIBUTES.items() if name not in os.listxattr(copy) or os.getxattr(copy, name) != value]
    assert not lost, f"{copy} has lost {lost}"


def move() -> None:
    create("moved")
    [target] = {"n1", "n2"} - {volumes()["shop_data/0"]["node"]}
    synod("volume", "move", "shop_data", target)
    assert_kept(on_disk("moved", target))


def restore() -> None:
    file = create("restored")
    synod("backup", "create", "--to", *BACKUP)
    file.unlink()
    synod("volume", "restore", "shop_data", "--from", *BACKUP, "--replace")
    assert_kept(on_disk("restored"))


def export_directory() -> None:
    create("exported")
    synod("volume", "export", "shop_data", "out")
    assert_kept(Path("out/exported"))


def export_archive() -> None:
    create("archived")
    synod("volume", "export", "shop_data", "out.tar")
    run("tar", "--xattrs", "--xattrs-include=*", "--one-top-level=unpacked", "-xf", "out.tar")
    assert_kept(Path("unpacked/archived"))


def test() -> None:
    cluster(2)
    deploy({"web": box(IDLE, "data:/data")}, data={})
    run_cases(export_directory, export_archive, move, restore)


if __name__ == "__main__":
    main(test)
