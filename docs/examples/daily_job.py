"""A job that cron starts on several machines, and that one of them completes each day."""

from datetime import UTC, datetime


def run_daily(client, name, job):
    """Run ``job`` unless it has succeeded today, in UTC; return whether it ran."""
    key, today = f"shop/daily/{name}", datetime.now(UTC).date().isoformat()
    with client.lock(key, wait=None):
        if (client.get(key) or "") >= today:
            return False
        job()
        client.set(key, today)
        return True
