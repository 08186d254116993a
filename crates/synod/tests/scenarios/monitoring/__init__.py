"""What Synod records about applications, their logs, and commands in their tasks."""
