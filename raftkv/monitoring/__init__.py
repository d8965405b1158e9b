"""What operators are told: alarms, whether the cluster tolerates a failure, and the rules for log lines."""
