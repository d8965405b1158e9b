"""One interface to the clients of the three protocols. All methods block, and raise the errors of ``raftkv.errors``."""

import itertools
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import grpc
from twisted.internet.threads import blockingCallFromThread

from raftkv import errors
from raftkv.client import NativeClient
from raftkv.client.sync import KVClient
from raftkv.etcd.etcd_messages import METHODS
from tests.functional.canaries import PASSWORD
from tests.functional.processes import Node
from tests.tools.rehearsal.cluster import OPENED, USER, Cluster
from tests.tools.rehearsal.cluster_setup import CALL_SECONDS, LOCK_SECONDS, LOGIN_SECONDS
from tests.tools.rehearsal.journal import Journal, counted
from tests.tools.rehearsal.ledger import Stored

LOST_LOGIN = "a healthy client lost its login"
_WAIT_SECONDS = 5  # for a lock
_ATTEMPT_SECONDS = 5
_ETCD_METHODS = {path.rpartition("/")[2]: method for path, method in METHODS.items()}
_LOGIN_ENDED = counted("lifetime: login")


class GivenUp(errors.LockNotHeld):
    """The client considers its lock lost. To be safe, it may do so before the lease ends."""


@dataclass(frozen=True)
class Held:
    """A lock that was acquired.

    :ivar token: larger than that of each earlier holder.
    :ivar confirm: renews the lock if the client does not, and returns for how many seconds after the call began
        it is held at least. Raises ``LockNotHeld`` or ``LeaseNotFound`` if it is lost.
    """

    token: int
    confirm: Callable[[], float]
    release: Callable[[], object]


def _login(cluster: Cluster, journal: Journal) -> dict[str, Any]:
    """Return the keywords with which a Python client logs in, and counts each further login."""
    logins = itertools.count()

    def password() -> str:
        journal.count(_LOGIN_ENDED, min(1, next(logins)))
        return PASSWORD

    return {"ca": cluster.ca, **({"user": USER, "password": password} if cluster.token else {})}


class HttpConnection:
    """The blocking client.

    :param nodes: in the order in which they are tried.
    :param follow_leader: if false, a follower forwards the requests.
    """

    name = "HTTP"

    def __init__(self, cluster: Cluster, journal: Journal, nodes: Sequence[Node], *, follow_leader: bool) -> None:
        urls = [node.url for node in nodes]
        self._client = KVClient(urls, timeout=CALL_SECONDS, follow_leader=follow_leader, **_login(cluster, journal))

    def put(self, key: str, value: bytes, repeating: Callable[[], None]) -> int:
        """Set a key, and return the revision.

        :param repeating: called before a repeat that the protocol allows to be applied as a second write.
        """
        return self._client.set(key, value).revision

    def get(self, key: str) -> Stored | None:
        """Read a key."""
        record = self._client.get_record(key)
        return record and Stored(key, record.value, record.mod_revision)

    def watch(self, prefix: str, first: int) -> Iterator[Stored]:
        """Yield the puts from a revision on, until an error."""
        with self._client.watch(prefix=prefix, from_revision=first) as watch:
            yield from (Stored(event.key, event.record.value, event.revision) for event in watch)

    def acquire(self, name: str) -> Held | None:
        """Wait a few seconds for a lock."""
        try:
            lock = self._client.lock(name, ttl=LOCK_SECONDS, wait=_WAIT_SECONDS).acquire()
        except errors.LockHeld:
            return None

        def confirm() -> float:
            if lock.lost:
                raise GivenUp(name.encode(), 0)
            self._client.delete("fenced", lock=lock)  # a write that is also accepted on a full disk
            found = self._client.lock_info(name)
            return found.remaining if found.token == lock.token else 0

        return Held(lock.token, confirm, lock.release)


@cache
def _reactor() -> Any:
    from twisted.internet import reactor

    threading.Thread(target=reactor.run, kwargs={"installSignalHandlers": False}, daemon=True).start()
    return reactor


class RpcConnection:
    """The native client. Its protocol has no watches, and a lock is a key with a lease."""

    name = "RPC"

    def __init__(self, cluster: Cluster, journal: Journal, nodes: Sequence[Node], *, follow_leader: bool) -> None:
        addresses = [node.settings["rpcAddr"] for node in nodes]
        options = {"timeout": CALL_SECONDS, "follow_leader": follow_leader, **_login(cluster, journal)}
        self._call = partial(blockingCallFromThread, _reactor())
        self._client = self._call(NativeClient, addresses, **options)

    def put(self, key: str, value: bytes, repeating: Callable[[], None]) -> int:
        return self._call(self._client.set, key, value).revision

    def get(self, key: str) -> Stored | None:
        record = self._call(self._client.get_record, key)
        return record and Stored(key, record.value, record.mod_revision)

    def acquire(self, name: str) -> Held | None:
        if self.get(name):
            return None
        lease = self._call(self._client.grant_lease, LOCK_SECONDS)
        release = partial(self._call, self._client.revoke_lease, lease)
        try:
            token = self._call(self._client.set, name, "", lease=lease, if_absent=True).revision
        except errors.PreconditionFailed:
            release()
            return None

        def confirm() -> float:
            self._call(self._client.keep_alive, lease)
            _require_key(self.get(name), name, token)
            return LOCK_SECONDS

        return Held(token, confirm, release)


def _require_key(found: Stored | None, name: str, token: int) -> None:
    if found is None or found.revision != token:
        raise errors.LockNotHeld(name.encode(), found.revision if found else 0)


class EtcdConnection:
    """etcd's API over grpcio. Like etcd's own client, it repeats a call on the next node if one is unavailable.

    :param token: to use in place of a login.
    """

    name = "etcd"

    def __init__(
        self,
        cluster: Cluster,
        journal: Journal,
        nodes: Sequence[Node],
        *,
        follow_leader: bool,
        token: str | None = None,
    ) -> None:
        options = [("grpc.enable_http_proxy", 0), ("grpc.max_reconnect_backoff_ms", 1000)]
        connect = grpc.insecure_channel
        if cluster.ca:
            connect = partial(grpc.secure_channel, credentials=grpc.ssl_channel_credentials(cluster.ca.read_bytes()))
        self._channels = [connect(node.settings["httpAddr"], options=options) for node in nodes]
        self._place = 0
        self._journal = journal
        self._token = token
        self._login_lock = threading.Lock()
        if cluster.token and not token:
            self._log_in()

    def put(self, key: str, value: bytes, repeating: Callable[[], None]) -> int:
        return self.call("Put", repeating=repeating, key=key.encode(), value=value).header.revision

    def get(self, key: str) -> Stored | None:
        return next(map(_stored, self.call("Range", key=key.encode()).kvs), None)

    def watch(self, prefix: str, first: int) -> Iterator[Stored]:
        keys = {"key": prefix.encode(), "range_end": prefix.encode() + b"\xff"}
        while True:
            self.call("Range", **keys, count_only=True)  # finds a node
            request = {"create_request": {**keys, "start_revision": first}}
            try:
                for response in self._start("Watch", request, self._place, None):
                    if response.compact_revision:
                        raise errors.Compacted(response.compact_revision)
                    if response.canceled:
                        if "auth token" in response.cancel_reason:
                            raise errors.Unauthenticated(response.cancel_reason)
                        raise errors.RaftKVError(f"the watch was cancelled: {response.cancel_reason}")
                    for event in response.events:
                        first = event.kv.mod_revision + 1
                        yield _stored(event.kv)
            except grpc.RpcError as error:
                if error.code() != grpc.StatusCode.UNAVAILABLE:
                    raise _translated(error) from error
            time.sleep(0.1)

    def acquire(self, name: str) -> Held | None:
        lease = self.call("LeaseGrant", TTL=LOCK_SECONDS).ID

        def release() -> None:
            with suppress(errors.LeaseNotFound):  # the call may have been repeated
                self.call("LeaseRevoke", ID=lease)

        try:
            key = self.call("Lock", _WAIT_SECONDS, name=name.encode(), lease=lease).key.decode()
        except errors.RequestTimeout:
            release()
            return None
        if (own := self.get(key)) is None:
            raise errors.LockNotHeld(name.encode(), 0)

        def confirm() -> float:
            if self.call("LeaseKeepAlive", ID=lease).TTL <= 0:
                raise errors.LeaseNotFound(lease)
            _require_key(self.get(key), name, own.revision)
            return LOCK_SECONDS

        return Held(own.revision, confirm, release)

    def call(
        self,
        method: str,
        seconds: float = CALL_SECONDS,
        attempt_seconds: float = _ATTEMPT_SECONDS,
        /,
        repeating: Callable[[], object] = bool,
        **request: Any,
    ) -> Any:
        """Return the response of a method, such as ``Range``."""
        give_up, may_be_applied = time.monotonic() + seconds, False
        while True:
            place, token = self._place, self._token
            try:
                (response,) = self._start(method, request, place, attempt_seconds)
                return response
            except grpc.RpcError as error:
                if error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
                    self._place, may_be_applied = (place + 1) % len(self._channels), True
                    repeating()
                elif error.code() == grpc.StatusCode.UNAUTHENTICATED:
                    with self._login_lock:
                        if token == self._token:
                            self._journal.unserved(LOST_LOGIN, f"etcd {method}: {error.details()}", LOGIN_SECONDS)
                            self._log_in()  # so that one fault does not hide the others
                elif not error.details().endswith("too many requests"):
                    refusal = _translated(error)
                    refusal.outcome = "unknown" if may_be_applied else refusal.outcome
                    raise refusal from error
                if time.monotonic() > give_up:
                    raise errors.RequestTimeout(f"{method}: {error.details()}", outcome="unknown") from error
            time.sleep(0.1)

    def close(self) -> None:
        """Close the connections."""
        for channel in self._channels:
            channel.close()

    def _log_in(self) -> None:
        began = time.monotonic()
        try:
            self._token = self.call("Authenticate", name=USER, password=PASSWORD).token
        except errors.RaftKVError as error:
            if not (self._journal.was_disturbed(OPENED, since=began) and "authentication is not enabled" in str(error)):
                raise
            self._journal.count("expected: logins to an open cluster")  # the next refusal causes another login

    def _start(self, name: str, request: dict[str, Any], place: int, seconds: float | None) -> Any:
        method = _ETCD_METHODS[name]
        start = self._channels[place].unary_stream(method.path, method.request.encode, method.response.decode)
        metadata = [("token", self._token)] if self._token and name != "Authenticate" else []
        return start(request, timeout=seconds, metadata=metadata)


def _stored(record: Any) -> Stored:
    return Stored(record.key.decode(), record.value, record.mod_revision)


def _translated(error: grpc.RpcError) -> errors.RaftKVError:
    if error.details().endswith("database space exceeded"):
        return errors.DiskFull(error.details())
    if error.code() == grpc.StatusCode.UNAUTHENTICATED:
        return errors.Unauthenticated(error.details())
    if error.details().endswith("lease not found"):
        return errors.LeaseNotFound(0)
    return errors.RaftKVError(f"{error.code().name}: {error.details()}")


CONNECTIONS = (HttpConnection, RpcConnection, EtcdConnection)
