"""People and teams with limited rights."""
