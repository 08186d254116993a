"""The documented limits, on a node with 1 GiB of memory."""
