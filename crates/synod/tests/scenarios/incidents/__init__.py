"""Diagnoses and notifications."""
