"""Programs that use real clients of etcd's JSON gateway. Arguments: the program, a local port, and ``NAME=VALUE``."""

import os
import signal
import sys
import time
from collections.abc import Callable


def until(condition: Callable[[], object]) -> None:
    """Wait for a condition; the test limits the time."""
    while not condition():
        time.sleep(0.05)


def openstack(port: int) -> None:
    """Use keys, watches and leases with etcd3gw, and locks and groups with tooz."""
    import etcd3gw
    from tooz import coordination

    client = etcd3gw.client(host="127.0.0.1", port=port)
    assert (len(client.members()), client.status()["version"]) == (3, "3.6.5")
    events, cancel = client.watch_prefix("gw/")
    lease = client.lease(60)
    assert [client.create("gw/a", "1", lease=lease) for _ in range(2)] == [True, False]
    client.put("gw/b", "2")
    assert [client.replace("gw/b", "2", "3") for _ in range(2)] == [True, False]
    assert [value for value, _ in client.get_prefix("gw/", sort_order="descend")] == [b"3", b"1"]
    assert (lease.refresh(), lease.keys(), lease.revoke(), lease.refresh()) == (60, [b"gw/a"], True, -1)
    assert [next(events)["kv"].get("value") for _ in range(4)] == [b"1", b"2", b"3", None]
    cancel()

    first, second = (coordination.get_coordinator(f"etcd3+http://127.0.0.1:{port}", name) for name in (b"1", b"2"))
    for each in (first, second):
        each.start()
        each.join_group_create(b"group")
    with first.get_lock(b"lock"):
        first.heartbeat()
        assert not second.get_lock(b"lock").acquire(blocking=False)
    assert second.get_lock(b"lock").acquire(blocking=False)
    assert second.get_members(b"group").get() == {b"1", b"2"}
    first.stop()
    assert second.get_members(b"group").get() == {b"2"}


def patroni(port: int, victim: str = "", **settings: str) -> None:
    """Let two members of Patroni compete for its leader key.

    :param victim: the process id of a node to kill meanwhile.
    """
    from patroni.dcs import get_dcs

    common = {"scope": "db", "ttl": 120, "retry_timeout": 40, "loop_wait": 1}
    first, second = (
        get_dcs({**common, "name": name, "etcd3": {"host": f"127.0.0.1:{port}", **settings}}) for name in ("a", "b")
    )
    for each in (first, second):
        each.get_cluster()
        assert each.touch_member({"state": "running"})
    assert [bool(each.initialize(sysid="1")) for each in (first, second)] == [True, False]
    assert [bool(each.attempt_to_acquire_leader()) for each in (first, second)] == [True, False]
    until(lambda: first.get_cluster().leader and second.get_cluster().leader)
    if victim:
        os.kill(int(victim), signal.SIGKILL)
    assert first.update_leader(first.get_cluster(), 7)
    assert not second.attempt_to_acquire_leader()
    until(lambda: first.delete_leader(first.get_cluster().leader))
    until(lambda: second.get_cluster().leader is None)  # its cache follows a watch
    assert second.attempt_to_acquire_leader()
    assert [member.name for member in second.get_cluster().members] == ["a", "b"]


if __name__ == "__main__":
    program = {"openstack": openstack, "patroni": patroni}[sys.argv[1]]
    program(int(sys.argv[2]), **dict(each.split("=", 1) for each in sys.argv[3:]))
