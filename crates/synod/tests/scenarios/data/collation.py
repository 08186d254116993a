"""scenarios.data.collation SYNOD PEERS: `deploy/postgres.yaml` refuses data that another glibc has sorted."""

## needs: /usr/lib/postgresql
## test: database_refuses_data_that_another_glibc_has_sorted

import os
import platform
import re
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

from scenarios.harness.base import ROOT, main, postgres_programs, run

PROGRAMS = postgres_programs()
OWN = platform.libc_ver()[1]
OTHER = "2.12"


def create(locale: str) -> None:
    shutil.rmtree("data", ignore_errors=True)
    run(PROGRAMS / "initdb", "--no-sync", "--data-checksums", f"--locale={locale}", user="nobody")


def sql(text: str) -> None:
    run(PROGRAMS / "postgres", "--single", "-F", "--exit_on_error=on", "postgres", input=text, user="nobody")


def refusal(accepted: str = "") -> str | None:
    template = (ROOT / "deploy/postgres.yaml").read_text()
    [script] = re.findall(r"  patroni-collation:\n.*\n((?: {6}.*\n|\n)+)", template)

    command = [sys.executable, "-c", textwrap.dedent(script)]
    done = subprocess.run(command, env=os.environ | {"ACCEPT_GLIBC": accepted}, capture_output=True, text=True, check=False)
    return done.stderr if done.returncode else None


def assert_refused(accepted: str = "") -> None:
    said = refusal(accepted)
    assert said and f"sorted by glibc {OTHER}, but this image has {OWN}" in said, said


def test() -> None:
    shutil.chown(".", "nobody")
    os.environ.update(PGDATA=str(Path("data").resolve()), LOCPATH=str(Path.cwd()))
    assert refusal() is None

    create("C")
    assert refusal() is None

    # PostgreSQL decides by a locale's name whether to record a version.
    Path("en_US.utf8").symlink_to("/usr/lib/locale/C.utf8")
    create("en_US.utf8")
    assert refusal() is None

    # The vacuum drops the old rows, and gives the catalog another file.
    sql(f"UPDATE pg_database SET datcollversion = '{OTHER}' WHERE datcollversion = '{OWN}'\nVACUUM FULL pg_database\n")
    assert_refused()
    assert_refused(accepted=OTHER)
    assert refusal(accepted=OWN) is None

    sql("ALTER DATABASE postgres REFRESH COLLATION VERSION\nALTER DATABASE template1 REFRESH COLLATION VERSION\n")
    assert refusal() is None


main(test)
