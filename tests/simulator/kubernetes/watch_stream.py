"""The watches of one client on one stream, which moves to another node when it ends, as in etcd's client for Go."""

from collections import Counter, deque
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, Final

from twisted.internet.defer import Deferred

from raftkv.etcd.etcd_errors import UNAVAILABLE, EtcdError
from raftkv.etcd.etcd_messages import METHODS
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.kubernetes.guarantees import WatchedPrefix
from tests.simulator.ports.grpc_client import ClientCall, ClientConnection

_WATCH: Final = METHODS["/etcdserverpb.Watch/Watch"]
_ALL_WATCHES: Final = -1  # the id in the response to a progress request
_RECONNECT_SECONDS: Final = 0.05


class WatchStream:
    """Sends the requests of the watches, and passes the responses to their checks.

    :param connect: returns a connection to any node; ``None`` if that node is down.
    :param changed: called with the events of each response.
    :ivar watches: each with the ``Deferred`` that fires at its end.
    """

    def __init__(
        self,
        cluster: CheckedCluster,
        counts: Counter[str],
        connect: Callable[[], ClientConnection | None],
        changed: Callable[[Sequence[Any]], None],
    ) -> None:
        self.watches: dict[WatchedPrefix, Deferred[None]] = {}
        self._cluster = cluster
        self._counts = counts
        self._connect = connect
        self._changed = changed
        self._call: ClientCall | None = None
        self._node_revision = 0  # of the latest event on this stream
        self._creating: deque[WatchedPrefix] = deque()
        self._by_id: dict[int, WatchedPrefix] = {}

    def open(self) -> None:
        """Open the stream, and resume all watches."""
        if (connection := self._connect()) is None:
            self._cluster.clock.callLater(_RECONNECT_SECONDS, self.open)
            return
        self._call = connection.open(_WATCH, self._received, self._ended)
        self._counts["resumed_watches"] += len(self.watches)
        for watch in self.watches:
            self._create(watch)

    def follow(self, watch: WatchedPrefix) -> Deferred[None]:
        """Add a watch, until it is cancelled or compacted."""
        self.watches[watch] = Deferred()
        self._create(watch)
        return self.watches[watch]

    def request_progress(self) -> None:
        """Ask for a notification for all watches."""
        if self._call is not None:
            self._call.send(progress_request={})

    def disturb(self, rng: Random) -> None:
        """Cancel a watch, move the stream, or stop reading it for a while."""
        if self._call is None:
            return
        kind = rng.randrange(4)
        if kind == 0 and self._by_id:
            self._call.send(cancel_request={"watch_id": rng.choice([*self._by_id])})
        elif kind == 1:
            self._counts["stalled_streams"] += 1
            self._call.set_reading(False)
            self._cluster.clock.callLater(rng.uniform(0.2, 2.5), self._call.set_reading, True)
        else:
            self._call.cancel()

    def _create(self, watch: WatchedPrefix) -> None:
        if self._call is not None:
            self._creating.append(watch)
            self._call.send(create_request=watch.request(self._node_revision))

    def _received(self, response: Any) -> None:
        revision, watch_id = response.header.revision, response.watch_id
        revisions = [event.kv.mod_revision for event in response.events]
        self._cluster.trace.note(f"watch {watch_id} at {revision}: {response.created} {response.canceled} {revisions}")
        if response.cancel_reason:
            raise Violation("wrong answer", f"a watch is cancelled: {response.cancel_reason}")
        if response.created:
            self._by_id[watch_id] = self._creating.popleft()
            self._by_id[watch_id].created(revision)
        elif response.canceled:
            watch = self._by_id.pop(watch_id)
            if response.compact_revision:
                self._counts["compacted_watches"] += 1
                watch.compacted(response.compact_revision)
            self.watches.pop(watch).callback(None)
        elif revisions:
            self._counts["events"] += len(revisions)
            self._by_id[watch_id].changed(response.events)
            self._node_revision = max(self._node_revision, *revisions)
            self._changed(response.events)
        else:
            self._counts["requested_progress" if watch_id == _ALL_WATCHES else "periodic_progress"] += 1
            for each in self._by_id.values() if watch_id == _ALL_WATCHES else (self._by_id[watch_id],):
                each.progress(revision)

    def _ended(self, error: EtcdError | None) -> None:
        if error is None or error.code != UNAVAILABLE:
            raise Violation("wrong answer", f"a stream of watches ends with {error!r}, after which no client resumes")
        self._call, self._node_revision = None, 0
        self._creating.clear()
        self._by_id.clear()
        self._cluster.clock.callLater(_RECONNECT_SECONDS, self.open)
