"""What happens in a year. An event causes something, ends its own fault, and leaves the judging to the checks."""

from scenarios.year.events import backups, failover, life, machines, migrations, releases, strangers
from scenarios.year.events.registry import EVENTS

__all__ = ["EVENTS", "backups", "failover", "life", "machines", "migrations", "releases", "strangers"]
