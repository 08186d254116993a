"""The console and the command say how little of a long range has data, and the command lists a range's samples."""

import json
import re
import time

import sample_series
from browser import Browser, synod
from panel_probe import show, store

RATIO = "sum(increase(young_errors[30d])) / sum(increase(young_requests[30d]))"

sample_series.write([{"__name__": "young_requests"}], samples=53)
sample_series.write([{"__name__": "young_errors"}], samples=5)

assert re.search(r"covers only 1[34] min of the range \[30d\]", synod("monitor", "query", RATIO, check=False))
assert json.loads(synod("monitor", "query", RATIO, "--output=json"))["coverage"]["range_ms"] == 30 * 86_400_000
assert "covers" not in synod("monitor", "query", "rate(young_requests[10m])", check=False)
assert len(re.findall(r"T[\d:.]+Z  \d", synod("monitor", "query", "young_errors[10m]"))) == 5

in_beijing = time.strftime("%Y-%m-%dT%H:%M:%S+08:00", time.gmtime(time.time() + 8 * 3600 - 300))
assert "last" in synod("monitor", "query", "young_requests", "--since", in_beijing)
assert "nothing matches" in synod("monitor", "query", "young_errors", "--time", in_beijing)
synod("incidents", "--since", in_beijing)

with Browser() as page:
    page.call("Emulation.setTimezoneOverride", timezoneId="Asia/Shanghai")
    page.open(f"#query?find={RATIO}")
    page.expect(".warnings", "of the query's range of 30 days")
    page.expect("#moment", "(UTC+8)")
    page.check_layouts("coverage")

    store("young", {"panels": [{"type": "stat", "targets": [{"expr": RATIO, "instant": True}]}]})
    show(page, "young")
    page.expect(".panel .incomplete", "The data covers only")
