"""The programs of the sealed half."""
