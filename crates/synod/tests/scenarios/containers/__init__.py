"""Containers' processes, images and connections."""
