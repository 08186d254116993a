"""Namespaces, machines, images and outside services, which the scenarios share."""
