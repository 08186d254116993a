## not run, hours: --seeds 1000
## not run, cargo: cargo
