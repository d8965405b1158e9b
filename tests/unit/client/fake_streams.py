"""The bytes of a node's streams, and ways to cut them."""

import json
from itertools import pairwise
from typing import Any

from hypothesis import strategies as st

from raftkv.client import Event, Record
from raftkv.common.key_text import base64_text, decode_key, is_text, key_fields

HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
START = b'event: progress\nid: 0\ndata: {"revision":0}\n\n'
REFUSAL = b'HTTP/1.0 400 Bad\r\n\r\n{"error":{"code":"bad_request","message":"no","outcome":"not_applied"}}'
CUTS = st.lists(st.integers(0, 1000), max_size=40)  # in thousandths of the length


def cut(data: bytes, cuts: list[int]) -> list[bytes]:
    places = sorted({0, len(data), *(len(data) * each // 1000 for each in cuts)})
    return [data[begin:end] for begin, end in pairwise(places)]


def chunked(*pieces: bytes) -> bytes:
    return b"".join(b"%x\r\n%b\r\n" % (len(piece), piece) for piece in pieces)


def change(
    revision: int, key: bytes, value: bytes | None, previous: bytes | None = None, lease: int = 0, is_last: bool = True
) -> tuple[bytes, Event]:
    """Return the message that a node sends for a change, and its event. The value of a delete is ``None``."""
    numbers = {"create_revision": 1, "mod_revision": revision, "version": 2, "lease": lease}

    def fields(data: bytes) -> dict[str, Any]:
        text = {"value": data.decode()} if is_text(data) else {"value_base64": base64_text(data)}
        return {**key_fields(key), **text, **numbers}

    def record(data: bytes | None) -> Record | None:
        return None if data is None else Record(key=decode_key(key), value=data, **numbers)

    kind: Any = "delete" if value is None else "put"
    changed = {**key_fields(key), "mod_revision": revision} if value is None else fields(value)
    document = {"type": kind, "kv": changed, "prev_kv": None if previous is None else fields(previous)}
    number = f"id: {revision}\n" if is_last else ""
    return f"event: {kind}\n{number}data: {json.dumps(document, ensure_ascii=False)}\n\n".encode(), Event(
        type=kind,
        key=decode_key(key),
        revision=revision,
        record=record(value),
        previous=record(previous),
        is_last=is_last,
    )
