"""Consul's API, beside a real Consul and under the programs that use it."""
