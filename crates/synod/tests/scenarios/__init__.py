"""Tests that use Synod as its users do, by topic. `tests/cluster` starts them. To run one by hand, as root:

    PYTHONPATH=crates/synod/tests python3 -B -m scenarios.TOPIC.NAME SYNOD PEERS [ARGUMENT...]

SYNOD is the binary, and PEERS is `target/peers`.
"""
