"""Run this with ``pytest``."""

from order_worker import client, work


def test_next_worker_continues(raftkv_env):
    with client.watch(prefix="shop/invoices/", timeout=30) as invoices:
        for position, order in enumerate(["nails", "glue"]):
            client.set(f"shop/inbox/1/{position}", order)
            with client.share("shop/orders/", 2, work):  # a new worker for each order
                assert next(invoices).key == f"shop/invoices/1/{position}"
    assert client.get("shop/checkpoints/1") == "2"
