# The examples need whole machines, so `scenarios.machines.tutorial` runs them. A lone `$` matches every example.
## elsewhere cluster: $
