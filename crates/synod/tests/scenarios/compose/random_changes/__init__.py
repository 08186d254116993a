"""Random changes through every interface, beside a model of what they should do."""
