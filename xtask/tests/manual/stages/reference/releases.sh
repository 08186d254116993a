## sample: failure_action: rollback
