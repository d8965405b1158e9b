"""JSON schemas of the documents and query parameters of the HTTP API, for its OpenAPI description.

The functions that read the documents are in the modules ``*_routes``; tests check that both know the same fields.
Each variant of a request has its own name, which code generators need.
"""

from typing import Any, Final, get_args

from raftkv.access.reads.lease_listing import LISTED, MAX_LISTED
from raftkv.common.shared_calls import MAX_CALLS
from raftkv.config import Limits
from raftkv.config.node_config import MAX_PASSWORD_CHARACTERS
from raftkv.errors import BY_CODE
from raftkv.kvstore.account_commands import PLAIN_NAME, USER_OR_ROLE_NAME
from raftkv.kvstore.command_checks import MAX_RANGE_RECORDS
from raftkv.kvstore.commands import MAX_LABEL_BYTES, OPERATORS, TARGETS
from raftkv.kvstore.namespaces import USAGE_FIELDS, WRITE_LIMIT_FIELDS
from raftkv.kvstore.rights import CLUSTER_RIGHTS, RANGE_RIGHTS
from raftkv.monitoring.fault_tolerance import VoterState
from raftkv.web.call_routes import CALL_HEADERS
from raftkv.web.request_parameters import CONSISTENCIES, LARGEST_INTEGER, MAX_STALE_SECONDS

Schema = dict[str, Any]

_TEXT: Final[Schema] = {"type": "string"}
_FLAG: Final[Schema] = {"type": "boolean"}
_SECONDS: Final[Schema] = {"type": "number", "minimum": 0}
_BASE64_PATTERN: Final = "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$"
_BASE64: Final[Schema] = {"type": "string", "contentEncoding": "base64", "pattern": _BASE64_PATTERN}
_KEY_BASE64: Final[Schema] = {
    "type": "string",
    "contentEncoding": "base64",
    "description": "for a key that is not UTF-8",
}
INTEGER: Final[Schema] = {"type": "integer", "format": "int64"}  #: without the format, generators take 32 bits


def _integer(lowest: int = 0, highest: int = LARGEST_INTEGER, **more: object) -> Schema:
    return {**INTEGER, "minimum": lowest, "maximum": highest, **more}


LISTED_LIMIT: Final[Schema] = _integer(1, MAX_LISTED, default=LISTED)  #: of ``limit`` in lists of leases and locks
MAX_TOKEN_SECONDS: Final = 100 * 365 * 86_400
ACCOUNT_NAME: Final[Schema] = {"type": "string", "pattern": f"^{USER_OR_ROLE_NAME.pattern}$"}
NAMESPACE_NAME: Final[Schema] = {"type": "string", "pattern": f"^{PLAIN_NAME.pattern}$"}
LEASE_ID: Final[Schema] = _integer(1)
MEMBER_ID: Final[Schema] = {"type": "string", "pattern": "^[A-Za-z0-9_][A-Za-z0-9._-]{0,127}$"}


def _either(schema: Schema) -> Schema:
    return {"anyOf": [schema, {"type": "null"}]}


def _list(item: Schema) -> Schema:
    return {"type": "array", "items": item}


def _one_of(name: str) -> Schema:
    """Return the rule that a request has a field either as text or in Base64."""
    return {"oneOf": [{"required": [name]}, {"required": [f"{name}_base64"]}]}


def reference(name: str) -> Schema:
    """Return a reference to a schema of :func:`document_schemas`."""
    return {"$ref": f"#/components/schemas/{name}"}


def _response(required: Schema, optional: Schema | None = None) -> Schema:
    """Return the schema of a response, to which later versions may add fields."""
    properties = {**required, **(optional or {})}
    # Further fields are allowed by default, but a Go client refuses them unless the schema says so.
    return {"type": "object", "properties": properties, "required": list(required), "additionalProperties": True}


def _request(optional: Schema, required: Schema | None = None, *rules: Schema) -> Schema:
    """Return the schema of a request, in which unknown fields are errors.

    :param rules: further schemas that the document must match.
    """
    schema: Schema = {
        "type": "object",
        "properties": {**(required or {}), **optional},
        "additionalProperties": False,
    }
    if required:
        schema["required"] = list(required)
    if rules:
        schema["allOf"] = list(rules)
    return schema


def parameter_schemas(limits: Limits) -> dict[str, tuple[str, Schema]]:
    """Return the description and schema of each query parameter. The same name means the same on all routes."""
    text = {"type": "string", "maxLength": limits.max_key_bytes}
    return {
        "key": ("the key", {**text, "minLength": 1}),
        "prefix": ("common prefix of the keys; cannot be combined with start and end", text),
        "start": ("first key of the range", text),
        "end": ("first key after the range", text),
        "limit": ("maximum number of elements in the response", _integer(1)),
        "continue": ("the value of `continue` in the previous page", _TEXT),
        "reverse": ("from the last key to the first", _FLAG),
        "keys_only": ("omit the values", _FLAG),
        "all_keys": ("delete all keys, in place of a range", _FLAG),
        "count_only": ("return only the number of keys", _FLAG),
        "delimiter": ("combine keys with this text after the prefix into folders", {**text, "minLength": 1}),
        "revision": ("read the state at this revision", _integer(1)),
        "consistency": ("consistency of the read", {"enum": list(CONSISTENCIES), "default": CONSISTENCIES[0]}),
        "max_stale": (
            "with `consistency=stale`: maximum age of the data in seconds",
            {**_SECONDS, "maximum": MAX_STALE_SECONDS},
        ),
        "lease": ("id of the lease that the key is attached to; 0 for none", _integer()),
        "ttl": ("seconds after which the key is deleted; cannot be combined with lease", _ttl(limits)),
        "token": ("fencing token of the holder", _integer(1)),
        "force": ("allow the loss of the quorum, of the keys of a namespace, or of any holder's lock", _FLAG),
        "user": ("only those of this user", _TEXT),
        "namespace": ("only those of this namespace", _TEXT),
        "compact": ("remove older snapshots, and the log before this one", _FLAG),
        "saved": ("whether the backup is complete on the client's disk", _FLAG),
        "fresh": ("take a new snapshot first", _FLAG),
        "from_revision": ("first revision whose events are sent", _integer(1)),
        "filter": ("only events of this type", {"enum": ["put", "delete"]}),
        "prev_kv": ("whether events have the previous record", {**_FLAG, "default": True}),
        "progress": ("maximum seconds between two messages", {"type": "number", "minimum": 0.1, "maximum": 3600}),
        "poll": ("return the next events as one document, after at most so many seconds", {**_SECONDS, "maximum": 60}),
    }


def _ttl(limits: Limits) -> Schema:
    return {"type": "number", "minimum": limits.min_lease_ttl_seconds, "maximum": limits.max_lease_ttl_seconds}


def document_schemas(limits: Limits) -> dict[str, Schema]:
    """Return the schemas of all documents by name."""
    accounts = account_requests()
    # As a property, ``has_password`` would collide with the method that a Go client has for ``password``. The pattern
    # has no type, since TypeScript would demand that of all other fields too.
    del accounts["SetUser"]["properties"]["has_password"]
    accounts["SetUser"]["patternProperties"] = {"^has_password$": {"description": "ignored"}}
    return {
        **_requests(limits),
        **_transaction_requests(limits),
        **_key_responses(),
        **_node_responses(),
        **accounts,
        **_account_responses(),
    }


def _requests(limits: Limits) -> dict[str, Schema]:
    text = {"type": "string", "minLength": 1, "maxLength": limits.max_key_bytes}
    key = {"key": text, "key_base64": _KEY_BASE64}
    keys = {"keys": _list(text), "keys_base64": _list(_KEY_BASE64)}
    lease, ttl = _integer(), _ttl(limits)
    value = {"value": _TEXT, "value_base64": _BASE64}
    one_key, one_value = _one_of("key"), _one_of("value")
    one_lease: Schema = {"not": {"required": ["lease", "ttl"]}}
    lock = {"ttl": ttl, "lease": _integer(1), "wait": {**_SECONDS, "maximum": limits.max_lock_wait_seconds}}
    lock["label"] = {**_TEXT, "maxLength": MAX_LABEL_BYTES}
    member = {"id": MEMBER_ID, "raft_addr": _TEXT}
    details = {"rpc_addr": _TEXT, "http_addr": _TEXT, "role": {"enum": ["voter", "learner"]}}
    call = {"request": {**_TEXT, "pattern": "^(GET /v1/kv/[^?]*|(PUT|DELETE) /v1/kv/.*|POST /v1/increment)$"}}
    one_body: Schema = {"not": {"required": ["body", "body_base64"]}}
    changes = dict.fromkeys(("remove", "promote", "demote"), _list(MEMBER_ID))
    return {
        "SetKey": _request({**key, **value, "lease": lease, "ttl": ttl}, None, one_key, one_value, one_lease),
        "Increment": _request({**key, "by": _integer(-LARGEST_INTEGER - 1, default=1), "ttl": ttl}, None, one_key),
        "GetKeys": _request(
            {name: {**each, "maxItems": MAX_RANGE_RECORDS} for name, each in keys.items()}, None, _one_of("keys")
        ),
        "Calls": _request({}, {"calls": {**_list(reference("Call")), "minItems": 1, "maxItems": MAX_CALLS}}),
        "Call": _request({"body": _TEXT, "body_base64": _BASE64, **dict.fromkeys(CALL_HEADERS, _TEXT)}, call, one_body),
        "Compact": _request({}, {"revision": _integer(1)}),
        "GrantLease": _request({}, {"ttl": ttl}),
        "AcquireLock": _request(lock, None, one_lease),
        "Campaign": _request({**value, **lock}, None, one_lease, {"not": {"required": ["value", "value_base64"]}}),
        "Proclaim": _request(value, None, one_value),
        "ChangeMembers": {"oneOf": [reference("AddMember"), reference("MemberChanges")]},
        "AddMember": _request({**details, "force": _FLAG}, member),
        "MemberChanges": _request({"add": _list(reference("NewMember")), **changes, "force": _FLAG}),
        "NewMember": _request(details, member),
        "TransferLeadership": _request({"to": MEMBER_ID}),
    }


def _transaction_requests(limits: Limits) -> dict[str, Schema]:
    """Return the schemas of a transaction, of its comparisons and of its operations."""
    text = {"type": "string", "maxLength": limits.max_key_bytes}
    key = {"key": {**text, "minLength": 1}, "key_base64": _KEY_BASE64}
    span = {"prefix": text, "start": text, "end": text}
    span |= {f"{edge}_base64": _KEY_BASE64 for edge in span}
    value = {"value": _TEXT, "value_base64": _BASE64}
    one_key, one_value = _one_of("key"), _one_of("value")
    no_prefix: Schema = {"not": {"anyOf": [{"required": ["prefix", edge]} for edge in ("start", "end")]}}
    key_or_range: Schema = {
        "oneOf": [one_key, {"anyOf": [{"required": [edge]} for edge in span]}],
        **no_prefix,
    }
    key_range_or_all: Schema = {**key_or_range, "oneOf": [*key_or_range["oneOf"], {"required": ["all_keys"]}]}
    revision = {"revision": _integer(1)}
    flags = dict.fromkeys(("reverse", "keys_only", "count_only"), _FLAG)
    steps = {
        "compare": _list(reference("Compare")),
        "success": _list(reference("Operation")),
        "failure": _list(reference("Operation")),
    }
    operations = {
        "put": _request({**key, **value, "lease": _integer()}, {"op": {"const": "put"}}, one_key, one_value),
        "get": _request({**key, **revision}, {"op": {"const": "get"}}, one_key),
        "delete": _request({**key, **span, "all_keys": _FLAG}, {"op": {"const": "delete"}}, key_range_or_all),
        "increment": _request(
            {**key, "by": _integer(-LARGEST_INTEGER - 1, default=1), "ttl": _ttl(limits)},
            {"op": {"const": "increment"}},
            one_key,
        ),
        "range": _request(
            {**span, "limit": _integer(1, MAX_RANGE_RECORDS), **flags, **revision},
            {"op": {"const": "range"}},
            no_prefix,
        ),
        "txn": _request(steps, {"op": {"const": "txn"}}),
    }
    variants = {f"{name.title()}Operation": schema for name, schema in operations.items()}
    return {
        "Transaction": _request(steps),
        "Compare": _request(
            {**key, **span, "value": _either(reference("TextOrInteger")), "value_base64": _BASE64},
            {"target": {"enum": list(TARGETS)}, "op": {"enum": list(OPERATORS)}},
            key_or_range,
        ),
        "TextOrInteger": {"anyOf": [_TEXT, INTEGER]},
        "Operation": {"oneOf": [reference(name) for name in variants]},
        **variants,
    }


def _key_responses() -> dict[str, Schema]:
    """Return the schemas of the responses about keys, leases, locks and elections."""
    count, revision, lease = _integer(), _integer(), _integer(1)
    value = {"value": _either(_TEXT), "value_base64": _BASE64}
    written, binary = {"key": _TEXT, "revision": revision}, {"key_base64": _KEY_BASE64}
    revisions = {"create_revision": revision, "mod_revision": revision, "version": count}
    page = {"continue": _either(_TEXT)}
    lease_times = {"lease": lease, "ttl": _SECONDS}
    lock = {"name": _TEXT, "token": _either(count), "lease": _either(lease), "remaining": _either(_SECONDS)}
    holder = {"label": _TEXT, "held_is_minimum": _FLAG}
    leader = _response({"token": count, "lease": lease, "remaining": _SECONDS}, {**value, **holder})
    record = {**revisions, **binary, **value, "lease": lease}
    results = {"succeeded": _FLAG, "revision": revision, "results": _list(_either(reference("OperationResult")))}
    listed = {"kvs": _list(reference("Record")), **page}
    # Results do not name their operation, so a generated client could not choose among the variants of a union.
    result = {**written, **record, **listed, **results, "count": count}
    result |= {"value": reference("TextOrInteger"), "deleted": {"anyOf": [_FLAG, count]}}
    return {
        "Record": _response({"key": _TEXT, **revisions}, {**binary, **value, "lease": lease}),
        "Written": _response(written, {**binary, "lease": lease}),
        "Deleted": _response({**written, "deleted": _FLAG}, binary),
        "Counter": _response({**written, "value": INTEGER}, {**binary, "lease": lease}),
        "Range": _response(
            {"count": count, "revision": revision},
            {**listed, "folders": _list(_TEXT), "folders_base64": _list(_KEY_BASE64)},
        ),
        "DeletedRange": _response({"deleted": count, "revision": revision}),
        "TransactionResult": _response(results),
        "CallResults": _response({"results": _list(_either(reference("CallResult")))}),
        "CallResult": _response(
            {"status": INTEGER, "content-type": _TEXT}, {"body": _TEXT, "body_base64": _BASE64, "retry-after": _TEXT}
        ),
        "OperationResult": {
            **_response({}, result),
            "description": "has the fields that the operation's route returns",
        },
        "Records": _response({"kvs": _list(_either(reference("Record"))), "revision": _integer()}),
        "Compacted": _response({"compact_revision": revision, "revision": revision}),
        "Lease": _response(
            lease_times,
            {"remaining": _SECONDS, "keys": _list(_TEXT), "keys_base64": _list(_KEY_BASE64), "count": count}
            | {"may_revoke": _FLAG},
        ),
        "Leases": _response({"leases": _list(reference("Lease")), "count": count, **page}),
        "RevokedLease": _response({"lease": lease, "deleted": count, "revision": revision}),
        "Lock": _response({**lock, "waiting": count}, {**holder, "waiters": _list(_either(_TEXT))}),
        "Locks": _response({"locks": _list(reference("Lock")), **page}),
        "Acquired": _response({"name": _TEXT, "token": _integer(1), "lease": lease}),
        "Released": _response({"name": _TEXT, "released": _FLAG, "revision": revision}),
        "Election": _response({"name": _TEXT, "leader": _either(leader), "candidates": count}),
        "Proclaimed": _response({"name": _TEXT, "revision": revision}),
        "Watches": _response({"watches": _list({"type": "object"}), "count": count, "revision": revision}),
        "Events": _response({"events": _list(reference("Event")), "revision": revision}),
        "Event": _response(
            {"type": {"enum": ["put", "delete"]}, "kv": reference("EventRecord")},
            {"prev_kv": _either(reference("EventRecord"))},
        ),
        "EventRecord": _response({"key": _TEXT, "mod_revision": revision}, {**record, "lease": _integer()}),
    }


def _node_responses() -> dict[str, Schema]:
    """Return the schemas of the responses about nodes and snapshots, and of errors."""
    count, name = _integer(), _either(_TEXT)
    error = _response({"code": _TEXT, "message": _TEXT, "outcome": {"enum": ["not_applied", "unknown"]}})
    numbers = {field: count for kind in BY_CODE.values() for field in kind.json_fields} | {"token": _integer(-1)}
    voter = _response({"state": {"enum": list(get_args(VoterState))}, "reason": _TEXT})
    snapshot = {"cluster_id": _TEXT, **dict.fromkeys(("index", "term", "revision", "bytes"), count), "checksum": _TEXT}
    return {
        "Error": _response({"error": error}, {"needs": _response({"right": _TEXT}), "setting": _TEXT, **numbers}),
        "OpenApi": {"type": "object"},
        "Health": _response({"status": {"enum": ["live", "ready"]}}),
        "Status": _response(
            {"node_id": _TEXT, "role": _TEXT, "term": count, "leader": name, "revision": count, "keys": count},
            {"cluster_id": name, "history_id": _TEXT, "alarms": _list(_TEXT), "version": _TEXT, "uptime": _SECONDS},
        ),
        "MemberStatuses": {"type": "object", "additionalProperties": _either(reference("Status"))},
        "Cluster": _response({"cluster_id": name, "leader": name, "term": count, "members": _list({"type": "object"})}),
        "Addresses": _response({"members": _list(_response({"http_addr": _TEXT}))}),
        "FaultTolerance": _response(
            {"can_lose_node": _FLAG, "reason": _TEXT, "voters": {"type": "object", "additionalProperties": voter}}
        ),
        "Leadership": _response({"leader": _TEXT, "term": count}),
        "Reloaded": _response({"applied": _list(_TEXT), "restart": _list(_TEXT)}),
        "Snapshot": _response(snapshot),
        "Snapshots": _response({"snapshots": _list(reference("Snapshot"))}),
        "SnapshotProgress": _response({"index": count, "written_bytes": count, "previous_bytes": _either(count)}),
        "BackupReport": _response({"saved": {"type": "boolean"}}),
        "Archive": _response({"archived_index": count}),
    }


def _account_fields() -> dict[str, Schema]:
    """Return the fields of a user, a role and a namespace. A document that was read can be written back."""
    rate, quota = _either({"type": "number", "minimum": 0, "maximum": 10**9}), _either(_integer())
    names = [name + form for name in ("key", "prefix", "start", "end") for form in ("", "_base64")]
    bounds = dict.fromkeys(("namespace", *names), _TEXT)
    grant = _request(bounds, {"rights": _list({"enum": list(RANGE_RIGHTS)})})
    lists = {"roles": _list(ACCOUNT_NAME), "certificates": _list({"type": "string", "pattern": "^(dns|uri|cn):."})}
    usage = {field: _integer(readOnly=True) for field in USAGE_FIELDS}
    quotas = {f"max_{field}": quota for field in USAGE_FIELDS} | dict.fromkeys(WRITE_LIMIT_FIELDS, quota)
    name = {"name": {**ACCOUNT_NAME, "readOnly": True}}
    flags = {"disabled": _FLAG, "has_password": {**_FLAG, "readOnly": True}}
    return {
        "User": {**name, **lists, "requests_per_second": rate, "etcd_namespace": _either(NAMESPACE_NAME), **flags},
        "Role": {**name, "grants": _list(grant), "cluster": _list({"enum": list(CLUSTER_RIGHTS)})},
        "Namespace": {"name": {**NAMESPACE_NAME, "readOnly": True}, **quotas, "requests_per_second": rate, **usage},
    }


def account_requests() -> dict[str, Schema]:
    """Return the schemas of the requests about accounts."""
    fields, secret = _account_fields(), {"type": "string", "format": "password"}
    password = {
        **secret,
        "description": "at least auth.minPasswordLength characters",
        "minLength": 1,
        "maxLength": MAX_PASSWORD_CHARACTERS,
    }
    ttl = {"type": "number", "minimum": 1, "maximum": MAX_TOKEN_SECONDS}
    name, text = _either(ACCOUNT_NAME), _either(_TEXT)
    right = {"enum": [*RANGE_RIGHTS, *CLUSTER_RIGHTS]}
    rule = "the values that were read. If the account has others, the status is 409; if it does not exist, 404"
    rule += ". With null, it must not exist"
    replaces = {
        kind: {"replaces": {**_either(_request({each: fields[kind][each] for each in compared})), "description": rule}}
        for kind, compared in (("User", ["roles"]), ("Role", ["grants", "cluster"]), ("Namespace", []))
    }
    return {
        "Login": _request({"cookie": _FLAG}, {"user": _TEXT, "password": secret}),
        "SetUser": _request(
            {**fields["User"], "password": password, "password_hash": _either(secret), **replaces["User"]}
        ),
        "SetRole": _request({**fields["Role"], **replaces["Role"]}),
        "SetNamespace": _request({**fields["Namespace"], **replaces["Namespace"]}),
        "AddToken": _request({"user": name, "roles": _either(_list(ACCOUNT_NAME)), "ttl": _either(ttl), "note": text}),
        "CheckRight": _request(
            {"key": text, "namespace": _either(NAMESPACE_NAME)}, {"user": ACCOUNT_NAME, "right": right}
        ),
        "CloseCluster": _request({"plaintext": _FLAG}),
    }


def _account_responses() -> dict[str, Schema]:
    fields, count, text = _account_fields(), _integer(), _either(_TEXT)
    time = _either({"type": "string", "format": "date-time"})
    token = {"id": _TEXT, "user": _TEXT, "roles": _either(_list(_TEXT)), "created": time, "expires": time}
    caller = {"user": text, "how": _TEXT, "address": _TEXT, "requests": count, "refused": count, "last": time}
    entry = {"revision": count, "time": time, "user": _TEXT, "action": _TEXT}
    details = dict.fromkeys(("token", "address", "namespace", "key", "key_base64", "name"), text)
    rights = {"roles": _list(_TEXT), "grants": fields["Role"]["grants"], "cluster": _list(_TEXT)}
    return {
        **{name: _response(each) for name, each in fields.items()},
        **{f"{name}s": _response({f"{name.lower()}s": _list(reference(name))}) for name in fields},
        "Empty": {"type": "object"},
        "Fingerprints": _response({"fingerprints": {"type": "object", "additionalProperties": _TEXT}}),
        "NewToken": _response({"token": _TEXT, "id": _TEXT, "expires": time}, {"user": _TEXT}),
        "Tokens": _response({"tokens": _list(_response({**token, "note": _TEXT, "login": _FLAG}))}),
        "OwnRights": _response({"user": _TEXT, **rights, "how": _TEXT, "expires": time, "open": _FLAG}),
        "Decision": _response({"allowed": _FLAG, "because": _TEXT}),
        "Callers": _response({"callers": _list(_response(caller))}),
        "Openness": _response({"open": _FLAG}),
        "Audit": _response({"entries": _list(_response(entry, details)), "continue": text, "since_revision": count}),
    }
