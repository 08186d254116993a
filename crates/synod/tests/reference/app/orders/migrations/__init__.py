"""Migrations 1 and 2 are good, and 3 fails on a table that has rows."""
