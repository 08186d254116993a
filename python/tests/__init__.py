"""Tests of the package. `quick` is a part of the gate; `cluster` runs with the installed wheel."""
