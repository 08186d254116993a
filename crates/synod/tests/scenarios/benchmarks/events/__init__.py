"""The event store beside VictoriaLogs, and under sustained output."""
