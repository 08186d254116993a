"""Tests that use Synod as its users do, by topic. `cargo xtask test --all` runs those that a module declares, as
`docs/internals/scenarios.md` describes. To run one by hand, as root:

    PYTHONPATH=crates/synod/tests python3 -B -m scenarios.TOPIC.NAME SYNOD PEERS [ARGUMENT...]

SYNOD is the binary, and PEERS is `target/peers`.
"""
