"""Routes for ranges of keys: ``GET`` and ``DELETE /v1/kv``.

All pages of a range are read at the revision of the first one. A small response is created at once; a large one is sent
in pieces as fast as the client reads, so that it neither fills the memory nor blocks the node.
"""

import sys
from collections.abc import Callable, Generator, Iterator
from functools import partial
from typing import Final

import msgspec
from twisted.internet.defer import Deferred

from raftkv.access.reads.continue_tokens import ContinueTokens
from raftkv.access.reads.range_reads import STEP_BYTES, RangePosition, RangeQuery, RangeReads, RangeRequest, RangeSteps
from raftkv.access.reads.turn_budget import TurnBudget
from raftkv.common.key_text import base64_text, escaped_key, is_text
from raftkv.errors import BadRequest, RaftKVError
from raftkv.interfaces import Result
from raftkv.kvstore import commands
from raftkv.kvstore.read_results import RangePage
from raftkv.web.http.error_responses import fail
from raftkv.web.http.exchange import JSON, Exchange, Headers, HttpResponse, json_lines, json_response
from raftkv.web.http.response_body import ChunkedSource, StreamedResponse
from raftkv.web.json_documents import record_document
from raftkv.web.key_routes import KeyRoutes
from raftkv.web.klein_app import app
from raftkv.web.request_parameters import (
    Parameters,
    consistency_of,
    deleted_range,
    flag_of,
    max_stale_of,
    number,
    number_of,
    range_of,
    text_of,
)
from raftkv.web.routes import CONSISTENCY, KEY_READ, LIFETIME, PAGE, RANGE, Operation
from raftkv.web.store_access import StoreAccess, staleness_header

_READ: Final = RANGE | PAGE | CONSISTENCY | {"revision", "reverse", "keys_only", "count_only", "delimiter"}


class RangeRoutes:
    """Serves ranges of keys."""

    def __init__(self, store: StoreAccess, tokens: ContinueTokens, turns: TurnBudget) -> None:
        self._store = store
        self._tokens = tokens
        self._turns = turns

    @app.route("/v1/kv", methods=["GET"])
    @Operation("Read a range of keys", right="keys", query=_READ, response="Range", is_direct=True)
    def get(self, exchange: Exchange, parameters: Parameters) -> None:
        question = RangeQuery(
            request=self._request(parameters),
            limit=number_of(parameters, "limit"),
            revision=number_of(parameters, "revision"),
            count_only=flag_of(parameters, "count_only"),
            token=parameters.get("continue"),
        )
        budget = exchange.headers.get(b"x-raft-page-bytes")
        max_bytes = sys.maxsize if budget is None else number("X-Raft-Page-Bytes", budget)
        ranges = RangeReads(exchange.access, self._tokens, self._turns)
        position = ranges.position_of(question)
        consistency = consistency_of(parameters)
        max_stale = max_stale_of(parameters, consistency)

        def readable(error: RaftKVError | None) -> None:
            staleness: Headers = ()
            try:
                if error is not None:
                    raise error
                if consistency == "stale":
                    staleness = staleness_header(exchange.access.staleness())
                self._answer(exchange, ranges, question, position, max_bytes, staleness)
            except Exception as problem:
                fail(exchange, problem, staleness)

        ranges.when_readable(position, consistency, max_stale, readable)

    @app.route("/v1/kv", methods=["DELETE"])
    @Operation(
        "Delete a range of keys",
        right="keys",
        query=RANGE | {"all_keys"},
        response="DeletedRange",
        is_store_write=True,
        is_direct=True,
    )
    def delete(self, exchange: Exchange, parameters: Parameters) -> None:
        named = range_of(parameters, self._store.limits)
        found = deleted_range(named, flag_of(parameters, "all_keys"), has_start="start" in parameters)
        self._store.write(exchange, commands.delete_range(*found), _deleted)

    def _request(self, parameters: Parameters) -> RangeRequest:
        start, end = range_of(parameters, self._store.limits) or (b"", b"")
        delimiter = text_of(parameters, "delimiter", self._store.limits)
        if delimiter == b"":
            raise BadRequest("delimiter: must not be empty")
        return RangeRequest(
            start=start,
            end=end,
            reverse=flag_of(parameters, "reverse"),
            keys_only=flag_of(parameters, "keys_only"),
            prefix=parameters.get("prefix", b""),
            delimiter=delimiter or b"",
        )

    def _answer(
        self,
        exchange: Exchange,
        ranges: RangeReads,
        question: RangeQuery,
        position: RangePosition | None,
        max_bytes: int,
        headers: Headers,
    ) -> None:
        document = RangeDocument(
            ranges.begin(question, position),
            limit=question.limit,
            max_bytes=max_bytes,
            seal=partial(ranges.seal, question.request),
        )
        pieces = document.count_alone() if question.count_only else document.pieces()
        first = next(pieces)
        if document.is_done:
            exchange.answer(HttpResponse(200, JSON + headers, first))
        else:
            source = ChunkedSource(_LargeRange(ranges, document, pieces, first).next_chunk)
            exchange.stream(StreamedResponse(200, JSON + headers, source))


class EmptyKeyRoutes:
    """Serves ``/v1/kv/``, which could mean the range of all keys, or a key with an empty name.

    A request with parameters that only a range has is for the range. Any other gets the error for an empty name, so
    that a script with an unset variable does not read or delete everything.
    """

    def __init__(self, keys: KeyRoutes, ranges: RangeRoutes) -> None:
        self._keys = keys
        self._ranges = ranges

    @app.route("/v1/kv/", methods=["GET"])
    @Operation("Read a range of keys", right="keys", query=_READ)
    def get(self, exchange: Exchange, parameters: Parameters) -> None:
        (self._keys.get_key if KEY_READ.issuperset(parameters) else self._ranges.get)(exchange, parameters)

    @app.route("/v1/kv/", methods=["PUT"])
    @Operation("Refuse an empty key", right="keys", query=LIFETIME, body="value", is_store_write=True)
    def put(self, exchange: Exchange, parameters: Parameters) -> None:
        self._keys.put_key(exchange, parameters)

    @app.route("/v1/kv/", methods=["DELETE"])
    @Operation("Delete a range of keys", right="keys", query=RANGE, is_store_write=True)
    def delete(self, exchange: Exchange, parameters: Parameters) -> None:
        (self._ranges.delete if parameters else self._keys.delete_key)(exchange, parameters)


def _deleted(result: Result) -> HttpResponse:
    return json_response({"deleted": result[2], "revision": result[1]})


class _LargeRange:
    """Reads the pieces of a large response, each after the client has read the previous ones."""

    def __init__(self, ranges: RangeReads, document: RangeDocument, pieces: Iterator[bytes], first: bytes) -> None:
        self._ranges = ranges
        self._document = document
        self._pieces = pieces
        self._first = first

    def next_chunk(self) -> bytes | Deferred[bytes | None] | None:
        """Return the next piece, ``None`` after the last one.

        It is read in a later turn of the reactor, so that a fast client does not block the others.
        """
        first, self._first = self._first, b""
        if first:
            return first
        if self._document.is_done:
            return None
        awaited: Deferred[bytes | None] = Deferred()
        self._read_later(awaited)
        return awaited

    def _read_later(self, awaited: Deferred[bytes | None]) -> None:
        def readable(error: RaftKVError | None) -> None:
            try:
                if error is not None:
                    raise error
                piece = next(self._pieces)
            except Exception as problem:
                awaited.errback(problem)
                return
            if piece:
                awaited.callback(piece)
            else:
                self._read_later(awaited)

        # The Deferred is cancelled, and therefore called, if the client disconnects.
        self._ranges.go_on(readable, is_wanted=lambda: not awaited.called)


class RangeDocument:
    """Creates the JSON of a range in pieces.

    The keys are counted first, unless the count is known. Then follow the records, and then, in a second pass, the
    folders: collecting them during the first pass would need memory for all of them. If one is binary, a third pass
    has them in Base64.

    :param limit: of records and folders together; 0 for all.
    :param max_bytes: of the records' JSON; the last ones may exceed it. It is ignored with a delimiter, since all
        passes have to end at the same key.
    :param seal: returns the ``continue`` token for a position.
    :ivar is_done: whether the last piece has been created.
    """

    def __init__(self, steps: RangeSteps, *, limit: int, max_bytes: int, seal: Callable[[RangePosition], str]) -> None:
        self._steps = steps
        self._limit = limit
        self._max_bytes = sys.maxsize if steps.request.delimiter else max_bytes
        self._seal = seal
        self._has_binary_folder = False
        self.is_done = False

    def pieces(self) -> Iterator[bytes]:
        """Yield the document. A piece can be empty: it only gives other requests their turn.

        :raises Compacted: the revision has been compacted; likewise :exc:`raftkv.errors.FutureRevision`.
        """
        count = yield from self._steps.counted()
        out = [b'{"kvs":[']
        place = yield from self._list(_records, out)
        if self._steps.request.delimiter:
            out.append(b'],"folders":[')
            yield from self._list(self._folders, out)
            if self._has_binary_folder:
                out.append(b'],"folders_base64":[')
                yield from self._list(_folders_in_base64, out)
        token = None if place is None else self._seal(RangePosition(self._steps.revision, count, place))
        ending = json_lines([{"count": count, "continue": token, "revision": self._steps.revision}])
        out += (b"],", ending[1:])
        self.is_done = True
        yield _taken(out)

    def count_alone(self) -> Iterator[bytes]:
        """Yield the document for ``count_only``."""
        count = yield from self._steps.counted()
        self.is_done = True
        yield json_lines([{"count": count, "revision": self._steps.revision}])

    def _list(self, render: _Render, out: list[bytes]) -> Generator[bytes, None, bytes | None]:
        """Add the records, or the folders, to ``out``, and yield and clear its content after each page.

        :return: where the next request continues; ``None`` at the end of the range.
        """
        steps, left, bytes_left = self._steps, self._limit, self._max_bytes
        place = steps.beginning
        separator = b""
        found = 0
        while True:
            # The store looks up ``most`` records even if a few large ones fill the page. So ask for at most twice as
            # many as the previous page had.
            most = min(2 * found or sys.maxsize, left or sys.maxsize)
            page = steps.page(place, most, min(bytes_left, STEP_BYTES))
            listed = render(page, steps.request)
            if listed:
                out += (separator, listed)
                separator = b","
            found = len(page.items) + len(page.folders)
            place = page.next
            bytes_left -= len(listed)
            if place is None or (left and found == left) or bytes_left <= 0:
                return place
            left -= found if left else 0
            del listed, page  # the connection counts its own copy, and a client may not read for a minute
            yield _taken(out)

    def _folders(self, page: RangePage, request: RangeRequest) -> bytes:
        """Return the folders of a page as the elements of a JSON list."""
        self._has_binary_folder |= not is_text(b"/".join(page.folders))
        return msgspec.json.encode(list(map(escaped_key, page.folders)))[1:-1]


_Render = Callable[[RangePage, RangeRequest], bytes]


def _taken(parts: list[bytes]) -> bytes:
    """Join the parts of a piece, and clear their list."""
    piece = b"".join(parts)
    parts.clear()
    return piece


def _records(page: RangePage, request: RangeRequest) -> bytes:
    """Return the records of a page as the elements of a JSON list."""
    documents = [record_document(key, record, with_value=not request.keys_only) for key, record in page.items]
    return msgspec.json.encode(documents)[1:-1]


def _folders_in_base64(page: RangePage, request: RangeRequest) -> bytes:
    return msgspec.json.encode(list(map(base64_text, page.folders)))[1:-1]
