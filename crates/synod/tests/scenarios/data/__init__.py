"""Volumes, backups and databases."""
