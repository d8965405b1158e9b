"""etcd's rules for keys and leases in their simplest form, and random requests.

``tests.functional.test_etcd_gateway`` compares this model with a real etcd.
"""

import operator
from random import Random
from typing import Any

import msgspec

from raftkv.etcd.etcd_messages import METHODS

BY_NAME = {path.rpartition("/")[2]: method for path, method in METHODS.items()}
KEYS = [b"a", b"a/1", b"a/2", b"b", b"c", "ü".encode()]
VALUES = [b"", b"1", b"2", b"\xff"]
_LEASES = [1001, 2**63 - 1]
_COMPARED = ["version", "create_revision", "mod_revision", "value", "lease"]
_SORTED = ["key", "version", "create_revision", "mod_revision", "value"]
_FUTURE = "mvcc: required revision is a future revision"
_COMPACTED = "mvcc: required revision has been compacted"
_NO_LEASE = "requested lease not found"

Fields = dict[str, Any]


class _Refused(Exception):
    """The request fails with this text."""


def comparable(document: Fields) -> Fields | str:
    """Return a JSON response without the ids and the term in its header, or the text of an error."""
    if "error" in document:
        return str(document["message"]).removeprefix("etcdserver: ")
    return {**document, "header": {"revision": document["header"]["revision"]}}


def _covers(request: Fields, key: bytes) -> bool:
    end = request.get("range_end")
    return bool(request["key"] <= key and (end == b"\0" or key < end) if end else key == request["key"])


class EtcdModel:
    """A store that keeps a copy of all keys for each revision."""

    def __init__(self) -> None:
        self.states: list[dict[bytes, Fields]] = [{}, {}]
        self.leases: set[int] = set()
        self.compacted = 0

    @property
    def revision(self) -> int:
        """The current revision."""
        return len(self.states) - 1

    def apply(self, name: str, request: Fields) -> Fields | str:
        """Return the :func:`comparable` outcome of a call."""
        self._keys = dict(self.states[-1])
        handlers = {
            "Range": self._range,
            "Put": self._put,
            "DeleteRange": self._delete_range,
            "Txn": self._txn,
            "Compact": self._compact,
            "LeaseGrant": self._grant,
            "LeaseRevoke": self._revoke,
        }
        try:
            response = {**handlers[name](request), "header": self._header()}
        except _Refused as error:
            return str(error)
        if self._keys != self.states[-1]:
            self.states.append(self._keys)
        return msgspec.to_builtins(BY_NAME[name].response.to_json(response))

    def _header(self) -> Fields:
        return {"revision": self.revision + (self._keys != self.states[-1])}

    def _range(self, request: Fields) -> Fields:
        revision = request.get("revision", 0)
        if revision > self.revision:
            raise _Refused(_FUTURE)
        if 0 < revision < self.compacted:
            raise _Refused(_COMPACTED)
        keys = self.states[revision] if revision > 0 else self._keys
        found = [keys[key] for key in sorted(keys) if _covers(request, key)]
        count = len(found)
        if request.get("count_only"):
            return {"count": count}
        for field in ("mod_revision", "create_revision"):
            lowest, highest = request.get(f"min_{field}", 0), request.get(f"max_{field}") or 2**63
            found = [each for each in found if lowest <= each[field] <= highest]
        found.sort(
            key=lambda each: each[_SORTED[request.get("sort_target", 0)]], reverse=request.get("sort_order") == 2
        )
        kvs = [{**each, "value": b""} if request.get("keys_only") else each for each in found]
        kvs = kvs[: max(request.get("limit", 0), 0) or None]
        return {"kvs": kvs, "count": count, "more": len(kvs) < len(found)}

    def _put(self, request: Fields) -> Fields:
        key, lease, revision = request["key"], request.get("lease", 0), self.revision + 1
        old = self._keys.get(key, {})
        if not old and (request.get("ignore_value") or request.get("ignore_lease")):
            raise _Refused("key not found")
        if lease and lease not in self.leases:
            raise _Refused(_NO_LEASE)
        self._keys[key] = {
            "key": key,
            "value": old["value"] if request.get("ignore_value") else request["value"],
            "lease": old["lease"] if request.get("ignore_lease") else lease,
            "create_revision": old.get("create_revision", revision),
            "mod_revision": revision,
            "version": old.get("version", 0) + 1,
        }
        return {"prev_kv": old} if old and request.get("prev_kv") else {}

    def _delete_range(self, request: Fields) -> Fields:
        deleted = [self._keys.pop(key) for key in sorted(self._keys) if _covers(request, key)]
        return {"deleted": len(deleted), "prev_kvs": deleted if request.get("prev_kv") else []}

    def _txn(self, request: Fields) -> Fields:
        succeeded = all(map(self._holds, request["compare"]))
        responses = []
        for operation in request["success" if succeeded else "failure"]:
            ((name, inner),) = operation.items()
            kind = name.removeprefix("request")
            response = getattr(self, kind)(inner)
            responses.append({f"response{kind}": {**response, "header": {} if kind == "_txn" else self._header()}})
        return {"succeeded": succeeded, "responses": responses}

    def _holds(self, compare: Fields) -> bool:
        field = _COMPARED[compare["target"]]
        found = [each[field] for key, each in self.states[-1].items() if _covers(compare, key)]
        holds = (operator.eq, operator.gt, operator.lt, operator.ne)[compare["result"]]
        return bool(found or field != "value") and all(holds(each, compare[field]) for each in found or [0])

    def _compact(self, request: Fields) -> Fields:
        if not self.compacted < request["revision"] <= self.revision:
            raise _Refused(_FUTURE if request["revision"] > self.revision else _COMPACTED)
        self.compacted = request["revision"]
        return {}

    def _grant(self, request: Fields) -> Fields:
        if request["ID"] in self.leases:
            raise _Refused("lease already exists")
        self.leases.add(request["ID"])
        return request

    def _revoke(self, request: Fields) -> Fields:
        if request["ID"] not in self.leases:
            raise _Refused(_NO_LEASE)
        self.leases.remove(request["ID"])
        self._keys = {key: each for key, each in self._keys.items() if each["lease"] != request["ID"]}
        return {}


class RandomRequests:
    """Draws requests for the state of a model.

    A transaction writes no key twice, and has at most one operation that may fail: the order of errors may differ.
    """

    def __init__(self, random: Random, model: EtcdModel) -> None:
        self._random = random
        self._model = model

    def draw(self) -> tuple[str, Fields]:
        """Return the name of a method and a request."""
        random = self._random
        self._unwritten, self._put_keys, self._may_fail = [*KEYS], set[bytes](), True
        makers = {
            "Range": self._range,
            "Put": self._put,
            "DeleteRange": self._delete,
            "Txn": self._txn,
            "Compact": lambda: {"revision": max(self._revision(), 1)},
            "LeaseGrant": lambda: {"ID": random.choice(_LEASES), "TTL": 100_000},
            "LeaseRevoke": lambda: {"ID": random.choice(_LEASES)},
        }
        (name,) = random.choices([*makers], (6, 9, 2, 12, 1, 2, 1))
        return name, makers[name]()

    def _sometimes(self, **fields: Any) -> Fields:
        return {name: value for name, value in fields.items() if self._random.random() < 0.2}

    def _risks(self) -> bool:
        risks = self._may_fail and self._random.random() < 0.25
        self._may_fail &= not risks
        return risks

    def _revision(self) -> int:
        return self._random.choice((-1, 0, *range(max(self._model.revision - 6, 1), self._model.revision + 2)))

    def _keys(self) -> Fields:
        choice = self._random.choice
        return {"key": choice([b"\0", b"a", *KEYS]), "range_end": choice((b"", b"", b"", b"\0", b"\0", b"a0", b"c"))}

    def _range(self) -> Fields:
        random = self._random
        bound = f"{random.choice(('min', 'max'))}_{random.choice(('mod', 'create'))}_revision"
        request = {**self._keys(), **self._sometimes(keys_only=True, count_only=True, **{bound: self._revision()})}
        if random.random() < 0.6:
            request.update(sort_order=random.choice((1, 2)), sort_target=random.randrange(5))
        return {**request, "limit": random.randrange(-1, 3), "revision": abs(self._revision()) if self._risks() else 0}

    def _put(self) -> Fields:
        random = self._random
        if not self._unwritten:
            return {}
        key = self._unwritten.pop(random.randrange(len(self._unwritten)))
        self._put_keys.add(key)
        options = ({"ignore_value": True, "value": b""}, {"ignore_lease": True}, *({"lease": each} for each in _LEASES))
        option = random.choice(options) if self._risks() else {}
        return {"key": key, "value": random.choice(VALUES), **self._sometimes(prev_kv=True), **option}

    def _delete(self) -> Fields:
        request = {**self._keys(), "prev_kv": self._random.random() < 0.5}
        if any(_covers(request, key) for key in self._put_keys):
            return {}
        self._unwritten = [key for key in self._unwritten if not _covers(request, key)]
        return request

    def _compare(self) -> Fields:
        random = self._random
        target = random.randrange(5)
        operands = (range(3), [0, self._revision()], [0, self._revision()], VALUES, [0, *_LEASES])[target]
        compare = {"target": target, "result": random.randrange(4), _COMPARED[target]: random.choice(operands)}
        return {**(self._keys() if random.random() < 0.4 else {"key": random.choice(KEYS)}), **compare}

    def _txn(self, depth: int = 0) -> Fields:
        makers = {
            "range": self._range,
            "put": self._put,
            "delete_range": self._delete,
            "txn": lambda: self._txn(depth + 1),
        }

        def branch() -> list[Fields]:
            kinds = self._random.choices([*makers], (4, 4, 1, 2 - depth), k=self._random.randrange(4))
            return [{f"request_{kind}": request} for kind in kinds if (request := makers[kind]())]

        compares = [self._compare() for _ in range(self._random.randrange(3))]
        return {"compare": compares, "success": branch(), "failure": branch()}
