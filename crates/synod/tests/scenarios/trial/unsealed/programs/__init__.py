"""The programs of the open half."""
