"""etcd's calls that visit many keys, on nodes with small steps."""

from dataclasses import replace

from raftkv.etcd import sorted_ranges
from raftkv.etcd.encoded_revision import EncodedRevision
from raftkv.etcd.etcd_messages import MESSAGES
from raftkv.kvstore import commands
from tests.unit.etcd.simulated_etcd import EtcdTestCase

ALL = {"key": b"k", "range_end": b"l"}
ALL_NEW = {**ALL, "version": 1}
NEWEST = {"request_range": {**ALL, "limit": 3, "sort_target": 3, "sort_order": 2}}
PUT = {"request_put": {"key": b"other"}}


class LongTransactionTests(EtcdTestCase):
    settings = replace(EtcdTestCase.settings, step_keys=4)
    limits = replace(EtcdTestCase.limits, max_transaction_scan_keys=100)

    def setUp(self) -> None:
        super().setUp()
        self.patch(sorted_ranges, "_CONVERTED_IN_STEP", 2)
        self.native(*(commands.put(b"k%02d" % number, b"v") for number in range(50)))

    def test_limit(self) -> None:
        """A transaction that writes is refused above the limit of scanned keys. One that only reads has no limit."""
        nested = {"request_txn": {"compare": [ALL_NEW]}}
        self.assert_fails(3, "use smaller ranges", "Txn", compare=[ALL_NEW], success=[NEWEST, PUT, nested])
        for other in (PUT, nested):
            response = self.call("Txn", compare=[ALL_NEW], success=[NEWEST, other]).responses[0].response_range
            self.assertEqual(([each.key for each in response.kvs], response.more), ([b"k49", b"k48", b"k47"], True))

    def test_previous_records(self) -> None:
        """A delete in many steps takes one revision, and returns all records."""
        response = self.call("DeleteRange", prev_kv=True, **ALL)
        self.assertEqual((response.header.revision, response.deleted, len(response.prev_kvs)), (51, 50, 50))

    def test_grpc_fragments(self) -> None:
        """Events that are encoded in portions form gRPC messages."""
        encoded, event = EncodedRevision({"watch_id": 7}, is_binary=True), {"kv": {"key": b"k"}}
        for is_fragment in (True, False):
            encoded.add([event])
            encoded.add([event, event])
            encoded.end_message(is_fragment=is_fragment)
        data, kind = bytes(encoded.pieces[0]), MESSAGES["WatchResponse"]
        for is_fragment in (True, False):
            end = 5 + int.from_bytes(data[:5])
            self.assertEqual(
                kind.decode(data[5:end]), kind.create(watch_id=7, fragment=is_fragment, events=[event] * 3)
            )
            data = data[end:]
        self.assertEqual(data, b"")
