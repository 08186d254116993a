"""The open half of the faults."""
