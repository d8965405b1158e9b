"""A rate limit, and a bulk load."""

import csv


def is_allowed(client, user):
    """Allow three requests a minute."""
    return client.increment(f"shop/requests/{user}", ttl=60).value <= 3


def load_stock(client, file):
    """Set a counter for each row of a CSV file."""
    rows = ((f"shop/stock/{article}", count) for article, count in csv.reader(file))
    client.put_many(rows, progress=lambda done, total: print(f"{done} of {total}"))
