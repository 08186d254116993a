"""What takes seconds and needs one node."""
