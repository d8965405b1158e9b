"""Each kind of response: its result, with the fields of a later node, and with a field that is wrong or missing."""

import json
from collections.abc import Iterator
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client import model, operations, requests
from raftkv.client.operations import wire_types
from raftkv.client.operations.answers import Answer, answers_in, error_of
from raftkv.client.results import Cluster, Deleted, Member, Record, Status, UnexpectedAnswer, Written
from raftkv.client.validation import LATEST

RECORD = {"key": "k", "value": "v", "create_revision": 1, "mod_revision": 2, "version": 3}
FOUND = Record(key="k", value=b"v", create_revision=1, mod_revision=2, version=3)
LEASE = {"lease": 7, "ttl": 5, "remaining": 4.5, "count": 1}
LOCK = {"name": "n", "token": 3, "lease": 7, "remaining": 2, "waiting": 2, "label": "a", "waiters": ["b", None]}
HELD = model.LockInfo(name="n", token=3, lease=7, remaining=2.0, waiting=2, label="a", waiters=("b", None))
MEMBER = {"id": "a", "raft_addr": "h:1", "rpc_addr": "h:2", "http_addr": "h:3", "role": "voter", "leader": False}
CLUSTER = {"cluster_id": "c", "term": 2, "members": [MEMBER]}
STATUS = {
    **dict.fromkeys(("node_id", "cluster_id", "role", "digest", "version"), "a"),
    **dict.fromkeys(("term", "commit_index", "applied_index", "first_index", "last_index", "snapshot_index"), 1),
    "revision": 1,
    "compact_revision": 1,
    "keys": 1,
    "uptime": 1.5,
}
PARTS = (
    (requests.Get("k"), RECORD, FOUND),
    (requests.Get("missing"), None, None),
    (requests.Put("k", "v"), {"revision": 4}, Written(revision=4)),
    (requests.Delete("k"), {"deleted": True, "revision": 4}, Deleted(deleted=True, revision=4)),
    (requests.Increment("k"), {"value": -1, "revision": 4}, model.Counter(value=-1, revision=4)),
    (requests.DeleteRange(prefix="k"), {"deleted": 2, "revision": 4}, model.DeletedRange(deleted=2, revision=4)),
    (
        requests.Range(prefix="k", count_only=True),
        {"count": 2, "revision": 4},
        model.Page(records=(), count=2, revision=4),
    ),
    (
        requests.Range(prefix="k"),
        {"kvs": [RECORD], "count": 1, "revision": 4},
        model.Page(records=(FOUND,), count=1, revision=4),
    ),
    (
        requests.Transaction(failure=[requests.Put("k", "v")]),
        {"succeeded": False, "revision": 4, "results": [{"revision": 4}]},
        model.TransactionResult(succeeded=False, revision=4, results=(Written(revision=4),)),
    ),
)
TRANSACTION = operations.transaction(requests.Transaction(success=[part for part, _, _ in PARTS]), None)
#: An operation, a response in which it reads each field, and its result.
CASES: tuple[tuple[Any, Any, object], ...] = (
    (operations.put(b"k", b"v"), {"revision": 4, "lease": 7}, Written(revision=4, lease=7)),
    (operations.delete(b"k", None, None), {"deleted": False, "revision": 4}, Deleted(deleted=False, revision=4)),
    (
        operations.increment(b"k", 1, None, None),
        {"value": 2**63, "revision": 4},
        model.Counter(value=2**63, revision=4),
    ),
    (operations.delete_range({}, None), {"deleted": 0, "revision": 4}, model.DeletedRange(deleted=0, revision=4)),
    (operations.get_record(b"k", LATEST), RECORD, FOUND),
    (operations.get_many([b"k"], LATEST), {"kvs": [RECORD]}, [FOUND]),
    (operations.count({}, LATEST), {"count": 2}, 2),
    (operations.compact(1), {"compact_revision": 2}, 2),
    (operations.put_together([(b"k", b"v")], None), {"revision": 4}, [Written(revision=4)]),
    (
        TRANSACTION,
        {"succeeded": True, "revision": 4, "results": [sent for _, sent, _ in PARTS]},
        model.TransactionResult(succeeded=True, revision=4, results=tuple(result for _, _, result in PARTS)),
    ),
    (operations.keep_alive(7), {"lease": 7, "ttl": 5}, model.GrantedLease(id=7, ttl=5.0)),
    (operations.revoke_lease(7), {"deleted": 1, "revision": 4}, model.RevokedLease(deleted=1, revision=4)),
    (
        operations.lease_info(7, 1),
        {**LEASE, "keys_base64": ["a/0="]},
        model.LeaseInfo(id=7, ttl=5.0, remaining=4.5, count=1, keys=("k\udcfd",)),
    ),
    (
        operations.leases(1, None),
        {"leases": [LEASE], "count": 2, "continue": "t"},
        model.LeasePage(leases=(model.LeaseInfo(id=7, ttl=5.0, remaining=4.5, count=1),), count=2, next="t"),
    ),
    (operations.lock("n"), {"name": "n", "token": 3, "lease": 7}, model.HeldLock(name="n", token=3, lease=7)),
    (operations.unlock("n"), {"released": True, "revision": 4}, model.Unlocked(released=True, revision=4)),
    (operations.lock_info("n"), LOCK, HELD),
    (operations.locks(1, None), {"locks": [LOCK], "continue": "t"}, wire_types.WireLocks(locks=(HELD,), next="t")),
    (
        operations.election_info("n"),
        {"name": "n", "candidates": 0, "leader": {"token": 3, "lease": 7, "value_base64": "/w==", "remaining": 1}},
        model.ElectionInfo(name="n", candidates=0, leader=model.Leader(value=b"\xff", token=3, lease=7, remaining=1.0)),
    ),
    (operations.proclaim("n", "v", token=3), {"revision": 4}, 4),
    (operations.transfer_leadership(), {"leader": "b"}, "b"),
    (operations.login("u", "p"), {"token": "t"}, "t"),
)
#: Likewise, with results that contain the whole response.
RAW_CASES: tuple[tuple[Any, Any, object], ...] = (
    (operations.status(), STATUS, Status(**STATUS, leader=None, alarms=(), raw=STATUS)),
    (
        operations.cluster(),
        CLUSTER,
        Cluster(
            cluster_id="c",
            leader=None,
            term=2,
            members=(Member(**MEMBER, match_index=None, healthy=None, last_contact=None),),
            raw=CLUSTER,
        ),
    ),
)


def answer_of(document: object, status: int = 200) -> Answer:
    return Answer(status=status, headers={}, body=json.dumps(document, indent=1).encode())


def extended(document: Any) -> Any:
    """Add a field to each object."""
    if isinstance(document, dict):
        return {"new": [{"a": None}], **{name: extended(value) for name, value in document.items()}}
    return list(map(extended, document)) if isinstance(document, list) else document


def with_wrong_types(document: Any) -> Iterator[Any]:
    """Give the document, or one value in it, a type that is wrong there."""
    yield {bool: 1, int: True, str: 1, float: "1"}.get(type(document), 1)
    if isinstance(document, dict):
        for name, value in document.items():
            yield from ({**document, name: wrong} for wrong in with_wrong_types(value))
    elif isinstance(document, list):
        for place, value in enumerate(document):
            yield from ([*document[:place], wrong, *document[place + 1 :]] for wrong in with_wrong_types(value))


class ResponseTests(SynchronousTestCase):
    """The operations of the HTTP clients."""

    def test_results(self) -> None:
        """A result has each field of its response, and a whole number of seconds is a float."""
        for operation, document, result in (*CASES, *RAW_CASES):
            self.assertEqual(repr(operation.interpret(answer_of(document))), repr(result))

    def test_later_fields(self) -> None:
        """A field that a later node adds at any level changes nothing, except that ``raw`` has it."""
        for operation, document, result in CASES:
            self.assertEqual(operation.interpret(answer_of(extended(document))), result)
        for operation, document, _ in RAW_CASES:
            later = {**extended(document), "raw": 1}
            self.assertEqual(operation.interpret(answer_of(later)).raw, later)

    def test_malformed(self) -> None:
        """An empty object, or a wrong type at any place, is an error that leaves the outcome of a write unknown."""
        for operation, document, _ in (*CASES, *RAW_CASES):
            for wrong in ({}, None, *with_wrong_types(document)):
                error = self.assertRaises(UnexpectedAnswer, operation.interpret, answer_of(wrong))
                self.assertEqual(error.outcome, "unknown" if operation.is_write else "not_applied")

    def test_results_of_transaction(self) -> None:
        """Each operation needs a result, and only that of a ``Get`` may be null."""
        operation = operations.transaction(requests.Transaction(success=[requests.Put("k", "v")]), None)
        for results in ([], [None], [{"revision": 4}] * 2):
            answer = answer_of({"succeeded": True, "revision": 4, "results": results})
            self.assertRaises(UnexpectedAnswer, operation.interpret, answer)

    def test_errors(self) -> None:
        """An error may have further fields. A malformed one keeps its status."""
        error = {"code": "precondition_failed", "message": "m", "outcome": "not_applied"}
        document = {"error": error, "mod_revision": 3}
        self.assertEqual(error_of(answer_of(extended(document), 412), is_write=True).mod_revision, 3)
        for wrong in with_wrong_types(document):
            self.assertEqual(error_of(answer_of(wrong, 412), is_write=True).status, 412)

    def test_shared_request(self) -> None:
        """The result of each call becomes a response of its own, and needs a body."""
        head = {"status": 429, "content-type": "a/b", "retry-after": "2"}
        document = {"results": [{**head, "body": ""}, None, {**head, "body_base64": "/w=="}]}
        headers = {"content-type": "a/b", "retry-after": "2"}
        text, binary = (Answer(status=429, headers=headers, body=body) for body in (b"", b"\xff"))
        self.assertEqual(answers_in(answer_of(extended(document))), [text, None, binary])
        for wrong in ({"results": [head]}, *with_wrong_types(document)):
            self.assertRaises(UnexpectedAnswer, answers_in, answer_of(wrong))
