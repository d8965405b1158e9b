"""The simulator takes the paths of ordinary requests, and detects a bug that is planted in each."""

from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from raftkv.access.reads.range_reads import RangeReads
from raftkv.etcd import call_batches
from raftkv.kvstore.ordered_keys import OrderedKeys
from raftkv.kvstore.record_tables import ShardedRecordTable
from raftkv.protocols.rpc_port.rpc_connection import RpcServerProtocol
from raftkv.protocols.rpc_port.rpc_forwarder import RpcForwarder
from raftkv.web import event_stream, plain_keys
from tests import marks
from tests.seeds.seed_search import assert_caught
from tests.simulator.features import port_clients
from tests.simulator.shrinking import Reduction
from tests.simulator.simulation import Simulation, run_seed

run_with_ports = partial(run_seed, features=["ports"], reduction=Reduction(seconds=8.0))


def is_large(seed: int) -> bool:
    """Return whether the stores of a seed have the structures of large ones."""
    return Simulation(seed).cluster.settings.first_table_keys > 0


@marks.planted_bug
class PlantedBugTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(port_clients, "_BURST_PAUSE_SECONDS", 0.2)  # so that one of the first seeds suffices
        self.patch(port_clients, "_FLOODED_SHARE", 0)

    def test_stale_plain_read(self) -> None:
        """Reads on a kept connection skip the barrier."""
        self.patch(plain_keys, "_QUERIES", {**plain_keys._QUERIES, b"": "stale"})
        assert_caught(self, run_with_ports, "linearizability", "read misses a write", start=36)

    def test_swapped_results_of_puts(self) -> None:
        """Two combined puts get each other's revision."""
        written = plain_keys.PlainPuts._written
        self.patch(
            plain_keys.PlainPuts, "_written", lambda own, puts, outcome: written(own, puts[1::-1] + puts[2:], outcome)
        )
        assert_caught(self, run_with_ports, "wrong answer: the log has", start=0)

    def test_wrong_results_of_grpc_puts(self) -> None:
        """Combined puts of etcd's API all get the latest revision."""
        self.patch(call_batches, "_put_encoder", lambda header: lambda revision: {"header": header})
        assert_caught(self, run_with_ports, "wrong answer: the log has", start=0)

    def test_swapped_forwarded_writes(self) -> None:
        """A follower forwards its writes in another order than that in which it expects their results."""
        write = RpcForwarder.write
        self.patch(
            RpcForwarder, "write", lambda own, to, sent, *rest, **more: write(own, to, sent[::-1], *rest, **more)
        )
        assert_caught(self, run_with_ports, "wrong answer: the log has", start=0)

    def test_refused_write_is_applied(self) -> None:
        """An overloaded node passes the writes that it refuses to the store."""
        start = RpcServerProtocol._start_writes

        def start_anyway(own: RpcServerProtocol) -> None:
            sent, refused = own._write_commands, own._authorizer.overload.refused
            start(own)
            if own._authorizer.overload.refused > refused:
                own._login.access.write(sent, lambda outcome: None)

        self.patch(port_clients, "_FLOODED_SHARE", 0.3)
        self.patch(RpcServerProtocol, "_start_writes", start_anyway)
        assert_caught(self, run_with_ports, "applied after all", "linearizability", start=0)

    def test_ignored_token(self) -> None:
        """The second page of a range begins at its start again."""
        self.patch(RangeReads, "position_of", lambda reads, query: None)
        assert_caught(self, run_with_ports, "wrong read", start=0)

    def test_early_progress(self) -> None:
        """A stream of events reports progress one revision ahead."""
        text = event_stream.progress_text
        self.patch(event_stream, "progress_text", lambda revision: text(revision + 1))
        assert_caught(self, run_with_ports, "watch begun", "stale watch", "watch bookmark", "watch unique", start=0)

    def test_large_table(self) -> None:
        """A large store keeps the deleted keys of its first table."""
        pop = ShardedRecordTable.pop
        self.patch(
            ShardedRecordTable, "pop", lambda table, key, default: table._first.get(key) or pop(table, key, None)
        )
        assert_caught(self, run_seed, "wrong result", start=43, suits=is_large)

    def test_split_block(self) -> None:
        """A large store loses the keys that it moves to a new block."""
        self.patch(OrderedKeys, "_insert_behind", lambda *arguments: None)
        assert_caught(self, run_seed, "wrong result", "wrong read", start=5, suits=is_large)
