"""Uses the package ``kv`` that openapi-python-client has generated: ``python generated.py URL``.

It prints what it sees, in the same form as ``generated.mts``.
"""

import atexit
import io
import json
import sys

from kv import Client, models
from kv.api.kv import get_v1_kv, get_v1_kv_key, post_set, put_v1_kv_key
from kv.api.leases import post_v1_leases_id_keepalive
from kv.api.locks import delete_v1_locks_name, post_v1_locks_name
from kv.api.txn import post_v1_txn
from kv.api.watch import get_v1_watch
from kv.types import UNSET, File

client = Client(sys.argv[1])
atexit.register(client.get_httpx_client().close)


def show(*values):
    print(json.dumps([None if value is UNSET else value for value in values]))


def put(key, value, **headers):
    return put_v1_kv_key.sync(key, client=client, body=File(io.BytesIO(value.encode())), **headers)


show("set", post_set.sync(client=client, body=models.SetKey(key="app/a", value="one")).revision)
record = get_v1_kv_key.sync("app/a", client=client)
show("get", record.value, get_v1_kv_key.sync("absent", client=client).error.code)

show("swap", put("app/a", "zwölf", if_match=f'"{record.mod_revision}"').revision)
late = put("app/a", "late", if_match=f'"{record.mod_revision}"')
show("late swap", late.error.code, late.mod_revision)
show("create", put("app/b", "two", if_none_match="*").revision)

position = UNSET
while position is not None:
    page = get_v1_kv.sync(client=client, prefix="app/", limit=1, continue_=position)
    show("page", *(each.value for each in page.kvs))
    position = page.continue_

transaction = models.Transaction(
    compare=[models.Compare(key="app/a", target=models.CompareTarget.VERSION, op=models.CompareOp("="), value=2)],
    success=[
        models.GetOperation(op="get", key="app/a"),
        models.GetOperation(op="get", key="absent"),
        models.IncrementOperation(op="increment", key="count", by=2**40),
        models.DeleteOperation(op="delete", key="app/b"),
        models.RangeOperation(op="range", prefix="app/"),
        models.TxnOperation(op="txn", success=[models.PutOperation(op="put", key="app/c", value="three")]),
    ],
)
done = post_v1_txn.sync(client=client, body=transaction)
found, absent, count, deleted, listed, nested = done.results
show("txn", done.succeeded, found.value, absent, count.value, deleted.deleted, listed.kvs[0].key, nested.results[0].key)

for event in get_v1_watch.sync(client=client, prefix="app/", from_revision=done.revision, poll=5).events:
    show("event", event.type_, event.kv.key, event.kv.value, event.prev_kv and event.prev_kv.value)

lock = post_v1_locks_name.sync("job", client=client, body=models.AcquireLock(ttl=600))
refused = post_v1_locks_name.sync("job", client=client, body=models.AcquireLock())
show("lock", refused.error.code, refused.holder == lock.token)
show("renew", post_v1_leases_id_keepalive.sync(lock.lease, client=client).ttl)
show("fenced", put("report", "done", x_lock=f"job={lock.token}").key)
show("release", delete_v1_locks_name.sync("job", client=client, token=lock.token).released)
show("late write", put("report", "late", x_lock=f"job={lock.token}").error.code)
