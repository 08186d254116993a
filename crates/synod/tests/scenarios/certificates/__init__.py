"""Certificates from an ACME authority."""
