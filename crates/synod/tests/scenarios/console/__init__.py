"""The console on its public host, in a real browser."""
