"""The sealed half of the faults. Whoever changes the diagnosis must not read anything in this directory."""
