## elsewhere debian: cargo xtask test --debian
## elsewhere debian: xtask/tests/debian/run.py
