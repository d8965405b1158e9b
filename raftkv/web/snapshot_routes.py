"""Routes for the snapshots and the archive of this node: take, list and download.

A download supports conditions and ranges (RFC 9110, 13 and 14), so that an interrupted one can be resumed.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from twisted.internet.defer import Deferred, fail
from twisted.python.failure import Failure

from raftkv.errors import BadRequest, NotFound, PreconditionFailed, RaftKVError
from raftkv.interfaces import IBackup, IBackups
from raftkv.web.conditional_requests import tag_is_listed
from raftkv.web.http.error_responses import error_response, fail_with
from raftkv.web.http.exchange import Exchange, Headers, HttpResponse, json_response
from raftkv.web.http.response_body import ChunkedSource, StreamedResponse
from raftkv.web.klein_app import app
from raftkv.web.request_parameters import Parameters, consistency_of, flag_of
from raftkv.web.routes import BYTES_TYPE, Operation

PIECE_BYTES: Final = 64 * 1024
_MAX_PIECE_BYTES: Final = 1024 * 1024

_CONSISTENCY: Final = frozenset({"consistency"})
_RANGE: Final = re.compile(rb"bytes=([0-9]{1,18})-([0-9]{1,18})?")


class SnapshotTagMismatch(RaftKVError):
    """``If-Match`` does not list the newest snapshot."""

    code = PreconditionFailed.code


class SnapshotRoutes:
    """Serves snapshots.

    :param backups: ``None`` if the node has no snapshots.
    """

    def __init__(self, backups: IBackups | None) -> None:
        self._backups = backups

    @app.route("/v1/snapshots", methods=["GET"])
    @Operation("List the snapshots of this node", right="monitor", response="Snapshots")
    def list(self, exchange: Exchange, parameters: Parameters) -> None:
        _when_done(exchange, self._available().list(), lambda found: _send(exchange, {"snapshots": found}))

    @app.route("/v1/snapshots", methods=["POST"])
    @Operation("Take a snapshot", right="operate", is_local=True, query=_CONSISTENCY | {"compact"}, response="Snapshot")
    def take(self, exchange: Exchange, parameters: Parameters) -> None:
        backups, compacts = self._available(), flag_of(parameters, "compact")
        if compacts and "consistency" in parameters:
            raise BadRequest("consistency: not with compact=true")
        taking = backups.compact() if compacts else backups.take(consistency_of(parameters))
        _when_done(exchange, taking, lambda facts: _send(exchange, facts))

    @app.route("/v1/snapshots/latest", methods=["GET"])
    @Operation(
        "Download a snapshot as a backup", right="backup", query=_CONSISTENCY | {"fresh"}, media_types=(BYTES_TYPE,)
    )
    def latest(self, exchange: Exchange, parameters: Parameters) -> None:
        backups = self._available()
        is_fresh = flag_of(parameters, "fresh")
        if not is_fresh and "consistency" in parameters:
            raise BadRequest("consistency: only for fresh=true")
        consistency = consistency_of(parameters) if is_fresh else None

        def found(backup: IBackup | None) -> None:
            if backup is not None:
                _send_backup(exchange, backup)
            else:
                _when_done(exchange, backups.open(consistency), lambda opened: _send_backup(exchange, opened))

        checksum = _known_checksum(exchange)
        if checksum:
            _when_done(exchange, backups.open_again(checksum), found)
        else:
            found(None)

    @app.route("/v1/snapshots/progress", methods=["GET"])
    @Operation("Show how much of a snapshot is written", right="backup", response="SnapshotProgress")
    def progress(self, exchange: Exchange, parameters: Parameters) -> None:
        _when_done(exchange, self._available().progress(), lambda facts: _send(exchange, facts))

    @app.route("/v1/snapshots/report", methods=["POST"])
    @Operation(
        "Report whether a backup was saved",
        right="backup",
        query=frozenset({"saved"}),
        required=frozenset({"saved"}),
        response="BackupReport",
    )
    def report(self, exchange: Exchange, parameters: Parameters) -> None:
        if "saved" not in parameters:
            raise BadRequest("saved: expected true or false")
        is_saved = flag_of(parameters, "saved")
        self._available().report(is_saved)
        _send(exchange, {"saved": is_saved})

    @app.route("/v1/archive", methods=["POST"])
    @Operation("Archive all committed entries", right="operate", is_local=True, response="Archive")
    def archive(self, exchange: Exchange, parameters: Parameters) -> None:
        _when_done(exchange, self._available().archive(), lambda facts: _send(exchange, facts))

    def _available(self) -> IBackups:
        if self._backups is None:
            raise NotFound("this node has no snapshots")
        return self._backups


def _known_checksum(exchange: Exchange) -> str:
    """Return the checksum of the snapshot whose download the client resumes; empty for a new download."""
    tag = exchange.headers.get(b"if-range", b"")
    return tag.strip(b'"').decode("ascii", "replace") if b"range" in exchange.headers else ""


def _send(exchange: Exchange, document: dict[str, Any]) -> None:
    exchange.answer(json_response(document))


def _when_done(exchange: Exchange, done: Deferred[Any], answer: Callable[[Any], None]) -> None:
    def failed(failure: Failure) -> None:
        fail_with(exchange, failure)

    done.addCallback(answer).addErrback(failed)


def _send_backup(exchange: Exchange, backup: IBackup) -> None:
    """Send a backup, or the requested part of it.

    :raises SnapshotTagMismatch: ``If-Match`` does not hold.
    """
    try:
        exchange.access.require("backup")  # taking the snapshot may have brought newer accounts
    except RaftKVError:
        backup.close()
        raise
    size = backup.facts["bytes"]
    tag = b'"%b"' % backup.facts["checksum"].encode("ascii")
    request = exchange.headers
    backup.awaits_report = b"x-backup-report" in request
    if b"if-match" in request and not tag_is_listed(request[b"if-match"], (tag,), weakly=False):
        backup.close()
        raise SnapshotTagMismatch(f"the condition does not hold: the snapshot's ETag is {tag.decode('ascii')}")
    if b"if-none-match" in request and tag_is_listed(request[b"if-none-match"], (tag,), weakly=True):
        backup.close()
        exchange.answer(HttpResponse(304, _validators(tag), b""))
        return
    start, stop = 0, size
    # Only GET supports ranges (RFC 9110, 14.2).
    requested = _RANGE.fullmatch(request.get(b"range", b"")) if exchange.method == b"GET" else None
    if requested is not None and request.get(b"if-range", tag) == tag:
        start = int(requested[1])
        stop = size if requested[2] is None else min(size, int(requested[2]) + 1)
        if start >= stop:
            backup.close()
            exchange.answer(_not_satisfiable(size))
            return
    headers = _headers(backup.facts, tag)
    status = 200
    if (start, stop) != (0, size):
        status = 206
        headers = (*headers, (b"Content-Range", b"bytes %d-%d/%d" % (start, stop - 1, size)))
    offset = start

    def next_chunk() -> Deferred[bytes | None] | None:
        nonlocal offset
        if offset == stop:
            return None
        try:
            exchange.access.require("backup")
        except RaftKVError as refusal:
            return fail(refusal)
        # Pieces grow with the download: each takes a turn of the reactor, and those of a busy node are long.
        piece_bytes = min(max(offset - start, PIECE_BYTES), _MAX_PIECE_BYTES)
        place, offset = offset, min(stop, offset + piece_bytes)
        piece: Deferred[Any] = backup.read(place, offset - place)
        return piece

    exchange.stream(StreamedResponse(status, headers, ChunkedSource(next_chunk, backup.close), length=stop - start))


def _headers(facts: Mapping[str, Any], tag: bytes) -> Headers:
    name = f"raftkv-{facts['cluster_id'][:8]}-{facts['index']}.snapshot"
    described = (
        ("Content-Type", "application/octet-stream"),
        ("Content-Disposition", f'attachment; filename="{name}"'),
        ("Accept-Ranges", "bytes"),
        ("X-Raft-Snapshot-Cluster", facts["cluster_id"]),
        ("X-Raft-Snapshot-Index", facts["index"]),
        ("X-Raft-Snapshot-Term", facts["term"]),
        ("X-Raft-Snapshot-Revision", facts["revision"]),
        ("X-Raft-Snapshot-Bytes", facts["bytes"]),
        ("X-Raft-Snapshot-Checksum", facts["checksum"]),
    )
    encoded = ((title.encode("ascii"), str(value).encode("ascii", "replace")) for title, value in described)
    return (*encoded, *_validators(tag))


def _validators(tag: bytes) -> Headers:
    """Return the headers with which a cache asks before each use whether its copy is still the newest snapshot."""
    return ((b"ETag", tag), (b"Cache-Control", b"no-cache"))


def _not_satisfiable(size: int) -> HttpResponse:
    response = error_response(BadRequest(f"Range: the snapshot has {size} bytes"), is_write=False)
    return response._replace(status=416, headers=(*response.headers, (b"Content-Range", b"bytes */%d" % size)))
