"""Compose files, and applications beside Docker."""
