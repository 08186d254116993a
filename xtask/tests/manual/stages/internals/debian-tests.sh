## elsewhere debian: cargo xtask qualify debian
## elsewhere debian: xtask/tests/debian/run.py
