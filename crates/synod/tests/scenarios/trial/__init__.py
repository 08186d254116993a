"""A blind trial of the diagnosis, which `docs/internals/trial.md` describes."""
