"""Encodes the events of a large revision for one watch while they arrive, a few hundred in each turn.

etcd's clients expect a revision in one message, or in fragments with nothing between them. So it is sent when it is
complete, and already has the framing of its transport: even a copy of a million events would be a pause.
"""

from typing import Final

import msgspec

from raftkv.etcd.etcd_calls import Response
from raftkv.etcd.etcd_messages import MESSAGES, PREFIX_BYTES

_RESPONSE: Final = MESSAGES["WatchResponse"]
_EVENT: Final = MESSAGES["Event"]


class EncodedRevision:
    """The ``WatchResponse`` of one revision, or its fragments.

    :param fields: of each message, besides events and ``fragment``.
    :param is_binary: whether the stream uses gRPC, or lines of JSON.
    :ivar pieces: all gRPC messages together, or each line by itself.
    :ivar size_bytes: of the encoded events.
    """

    def __init__(self, fields: Response, *, is_binary: bool) -> None:
        self.pieces = [bytearray()] if is_binary else []
        self.size_bytes = 0
        self._fields = fields
        self._is_binary = is_binary
        self._start: int | None = None  # of the current message in the last piece

    def add(self, events: list[Response]) -> None:
        """Add at least one event to the current message, or to a new one."""
        if self._is_binary:
            data = _RESPONSE.encode({"events": events})
            if self._start is None:
                self._start = len(self.pieces[-1])
                self.pieces[-1] += bytes(PREFIX_BYTES) + _RESPONSE.encode(self._fields)
        else:
            data = msgspec.json.encode([*map(_EVENT.to_json, events)])[1:-1] + b","
            if self._start is None:
                self._start = 0
                head = msgspec.json.encode(_RESPONSE.to_json(self._fields))[:-1]
                self.pieces.append(bytearray(b'{"result":%b,"events":[' % head))
        self.pieces[-1] += data
        self.size_bytes += len(data)

    def end_message(self, *, is_fragment: bool) -> None:
        """Complete the current message."""
        piece, start, self._start = self.pieces[-1], self._start or 0, None
        if self._is_binary:
            piece += _RESPONSE.encode({"fragment": is_fragment})
            piece[start : start + PREFIX_BYTES] = (len(piece) - start - PREFIX_BYTES).to_bytes(PREFIX_BYTES)
        else:
            piece[-1:] = b'],"fragment":true}}\n' if is_fragment else b"]}}\n"
