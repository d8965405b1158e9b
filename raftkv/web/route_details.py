"""What authors of clients need to know beyond a route's summary and schemas, for the ``description`` in OpenAPI."""

from collections.abc import Mapping
from typing import Final

_REPLACES: Final = """\
To change an account without undoing another client's change, read it, and send its `roles`, or its `grants` and
`cluster`, in `replaces`. After 409, read it again. `{}` only requires that it exists, and `null` that it does not.
"""
_RELEASE: Final = "Needs the holder's `token`, or `force=true` for any holder."

#: What holds for all routes, in CommonMark.
GENERAL: Final = """\
A replicated, linearizable key-value store. Every node serves this API. `/ns/NAME` before a path selects a namespace.

- A write with `X-Client-Id` and `X-Request-Seq` can be repeated without being applied twice: a repeat gets the first
  response, even if that was 412. Writes may arrive in any order within a window of 1,024 numbers. A response above
  16 KiB is not kept; its repeat is 409 `answer_not_kept` with the `revision` at which the write was applied. The
  same holds for older responses above about 50 bytes, once they take too much memory.
- Documents are JSON in UTF-8, with the type `application/json`, without a type, or with the type that curl's `-d`
  sends. Unknown or duplicate parameters and fields are errors. Bodies are not decompressed.
- Bytes that are not UTF-8 are percent-encoded in a URL, and sent in the field with the suffix `_base64` in a document.
  Responses have both fields of such a key, the plain one with escapes. In a query, `+` is a space.
- A request can have 128 header lines, a document 256 KiB outside of its strings, and a login 32 KiB in all.
- `HEAD` works wherever `GET` does, and `OPTIONS` lists the methods of a path. A slash at the end of a path is ignored
  unless it belongs to a key or name.
- Requests can be pipelined. An incomplete response ends with a reset, so that it never looks complete. Folded header
  lines, bare line feeds, two lengths, and any transfer coding but `chunked` close the connection.
- Keys, snapshots and the dashboard have `Cache-Control: no-cache`, and all other responses `no-store`. So a read
  through a cache returns the same as a direct read.
- A request whose `Origin` is not its `Host` is 403, and there are no CORS headers.
"""

_CONDITIONS: Final = """\
The key is the rest of the path, percent-decoded once; slashes are ordinary characters. At `mod_revision` 7, the
document has `ETag: "7"`, and the raw value `ETag: "7-raw"`.

`If-Match` and `If-None-Match` follow RFC 9110, section 13, with `*` or a list of tags. The check and the write are
atomic. A list can have as many tags as a transaction has comparisons, and cannot be combined with `ttl`. Both tags of a
revision mean the same, except in `If-None-Match` of a read. `If-Match` never matches a weak tag, as a compressing proxy
makes it. Conditions on dates are ignored. A failed condition is 412 with the current `mod_revision`, or 0.
"""

#: By method and path.
DETAILS: Final[Mapping[str, str]] = {
    "GET /v1/kv/{key}": _CONDITIONS,
    "PUT /v1/kv/{key}": _CONDITIONS,
    "DELETE /v1/kv/{key}": _CONDITIONS,
    "GET /v1/kv": """\
`count` is that of the whole range. A later page needs the same parameters, except `limit` and `consistency`. For a
minute after each page, the history may grow to four times its limits to keep that revision, unless memory is short. If
the revision is compacted during a large response, the connection is reset. Without `delimiter`, the header
`X-Raft-Page-Bytes: N` ends a page after about N bytes, and at least one record.
""",
    "DELETE /v1/kv": """\
Needs `prefix`, `start` or `end`, none of them empty, or `all_keys=true`.
Other writes and linearizable reads wait for it.
""",
    "POST /v1/calls": """\
At most 128 calls and 1 MiB. Each call has a `request` such as `PUT /v1/kv/a?ttl=5`, its `body`, and its headers as
further fields. The calls are independent and have no order. Each result is the response that its call would get alone.
It is null for a read of more than 8 KiB; send that call alone.
""",
    "POST /v1/get": "Reads at most 4 MiB of values, at one revision. `kvs` has null for a missing key.",
    "POST /v1/increment": """\
A missing key counts as 0, and an existing one keeps its lease; `ttl` applies only to a new one. If the value is not a
decimal number, or the sum exceeds 64 bits, the response is 409 `conflict`.
""",
    "POST /v1/txn": """\
Operations and nested comparisons see the effects of earlier operations. Two writes to one key in the same list are 400,
including nested lists and deleted ranges. A transaction nests 8 levels deep, and reads at most 4 MiB. A range returns
at most 1,000 records and 1 MiB, and `GET /v1/kv` continues it. A null value equals only null, and is neither less nor
greater than any other.
""",
    "POST /v1/compact": """\
The revision itself can still be read and watched; if it replaced more than 4 MiB of values, its events lack `prev_kv`.
Repeating the request succeeds, and an older revision is 410.
""",
    "GET /v1/watch": """\
All events of a revision arrive together, and only the last has an `id`. `Last-Event-ID` takes precedence over
`from_revision`, and is 400 `future_revision` above the cluster's revision. A stream starts with a `progress` event.
With `progress`, further ones come only while the node knows a leader; without, after 10 seconds without events. If the
connection closes without a last event, resume on another node. After a `poll`, continue at its `revision` plus 1.

A request with `Accept: text/event-stream` is treated as an `EventSource`: without a leader or with too many watches,
its stream waits for up to 30 seconds instead of failing, and after `compacted` its next connection gets 204. To get
errors instead, set `progress` and send no `Cache-Control`.
""",
    "POST /v1/leases": """\
The `ttl` counts from when the leader logs the request, and stops while there is no leader. If the lease has ended
before the response, or before a repeat of the request, the response is 404 `lease_not_found`: ask for another one.
""",
    "GET /v1/leases": "The pages do not show one moment. `remaining` can be up to one second too long.",
    "GET /v1/leases/{id}": "`may_revoke` is present, and false, if the caller may see the lease but not revoke it.",
    "GET /v1/locks/{name}": "With `held_is_minimum`, the lock is older than the history, and `held` is a lower bound.",
    "POST /v1/locks/{name}": """\
`ttl` is 10 seconds by default, and starts when the lock is acquired. With `lease`, all requests with that lease are one
holder. The header `X-Label` can replace `label`; it is percent-encoded, and `;default` marks a default label.

409 `lock_held` has the holder's token in `holder`. Its `token` is -1, or 0 for a free lock; neither is valid.

A waiter loses its place when it closes the connection, or within a minute if its machine disappears. If the node fails,
repeat the request on another one with the same `X-Client-Id` and `X-Request-Seq`, which keeps the place. A client has
to handle these cases too:

- 409 `lock_held` with `holder` 0: the place was given up, or the lock was acquired and lost before the response. Ask
  again, with a new sequence number.
- If a request with a `lease` or a client id has acquired the lock, closing its connection does not release it. If its
  first node was cut off for more than ten seconds, it stays in the queue until its wait is over.
- 504 `timeout`, if there is no leader when the wait should end: the lock may still be acquired.
""",
    "DELETE /v1/locks/{name}": _RELEASE,
    "DELETE /v1/elections/{name}": _RELEASE,
    "PUT /v1/elections/{name}": "If another client has deleted the election's key, the response is 412.",
    "GET /health/ready": """\
A node has caught up when it has applied everything that the leader had committed when the node first asked it. It stays
ready under load, unless it lacks an entry that the leader applied more than `limits.requestTimeout` ago. A follower
must also reach the leader's RPC port, since it forwards writes there. A future voter is ready when it votes, or after
two minutes with the alarm `join_incomplete`. After joining with discovery, it also waits until no voter is silent,
and fewer than twice its `discovery.voters` vote. After any start, a follower waits up to two minutes for its
connections with each voter that the leader hears.
""",
    "GET /v1/status": """\
`role` is `leader`, `follower` or `candidate` for a voter; otherwise `learner`, `joining` (waits to bootstrap a cluster
or to be admitted), `repairing` (fetches entries for its damaged log) or `removed`. `unreachable` lists the connections
that the node cannot open. `machine` has its wall clock, the recent time of a log write, its open files and its disk.
`discovery_voters` is its setting `discovery.voters`, if that applies.
""",
    "GET /v1/cluster": """\
A learner whose machine has been replaced has `standby` if a whole set has replaced it, and `former` once it is gone.
With `last_contact_is_minimum`, the member has not answered this leader yet: `last_contact` is a lower bound. A
`match_index` of 0 means that the leader knows nothing of the member's log.
""",
    "GET /v1/cluster/status": "The status of each member by its id; null if it does not answer within a second.",
    "GET /v1/cluster/fault-tolerance": """\
`can_lose_node` says whether writes go on after any one voter has stopped. Only voters in the state `current` count.
If one lags, the response takes some seconds, in which the node finds out whether it is `behind` or `stuck`.
""",
    "POST /v1/cluster/members": """\
A request that changes nothing succeeds, so it can be repeated. The response is 409 for the name or address of another
member, during another change, or if the responding voters would be no majority afterwards. `force` overrides the last
case; the change still needs a majority of the old voters.
""",
    "POST /v1/cluster/transfer-leadership": """\
Without success within an election timeout, the response is 504 and the old leader continues. A transfer to a lower
`raft.leaderPriority` is undone after some seconds.
""",
    "POST /v1/snapshots": """\
Responds when the snapshot is on this node's disk and verified. With `consistency=stale`, it needs no leader; a node
that has restarted without one knows only its last snapshot.
""",
    "GET /v1/snapshots/latest": """\
The headers `X-Raft-Snapshot-Cluster`, `-Index`, `-Term`, `-Revision`, `-Bytes` and `-Checksum` describe the file. The
checksum, also the `ETag`, is the 128-bit BLAKE2b digest of the file without its last 44 bytes. To resume, send
`Range: bytes=N-` and `If-Range`: the response is 206 with the rest, or 200 with a newer snapshot. A node serves at most
16 downloads at once.

The metrics count a complete download as a saved backup. A client that checks its file first sends
`X-Backup-Report: follows`, and afterwards `POST /v1/snapshots/report`.
""",
    "POST /v1/archive": "404 if `raft.archiveDir` is not set, and 409 if the archive cannot be written.",
    "POST /v1/auth/tokens": """\
`roles` is a subset of the user's. Without `ttl`, the token does not expire. The caller needs a password, a login or a
certificate: a token from this route gets 403.
""",
    "PUT /v1/auth/users/{name}": f"Omitted fields are kept.\n\n{_REPLACES}",
    "PUT /v1/auth/roles/{name}": _REPLACES,
    "PUT /v1/namespaces/{name}": "With `replaces`, it must exist (`{}`), or must not exist (`null`).",
    "DELETE /v1/namespaces/{name}": "409 while a role has rights in it, also with `force`.",
    "POST /v1/auth/close": """\
`plaintext` closes the cluster although members accept plain text. Any client of their RPC or Raft port can then act as
a member.
""",
}
