## not run, cargo: cargo
