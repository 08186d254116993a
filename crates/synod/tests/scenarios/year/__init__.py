"""A year of operation in half an hour. docs/internals/year.md describes it."""
