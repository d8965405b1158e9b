"""The HTTP requests of each system's interfaces: the same key, value size and consistency for all."""

import base64
from dataclasses import dataclass, replace
from typing import Final

from raftkv.cli.bench.load import Load

#: Those that :mod:`raftkv.cli.bench.codecs` has by itself.
OWN_INTERFACES: Final = ("PUT /v1/kv/", "GET /v1/kv/")


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """One request."""

    method: str
    path: str
    body: bytes = b""
    content_type: str = ""
    authorization: str = ""

    @property
    def headers(self) -> dict[str, str]:
        """Its headers, except for the host and the length."""
        headers = {"Content-Type": self.content_type, "Authorization": self.authorization}
        return {name: value for name, value in headers.items() if value}

    def to_bytes(self) -> bytes:
        """Return the encoded request."""
        lines = "".join(f"{name}: {value}\r\n" for name, value in self.headers.items())
        head = (
            f"{self.method} {self.path} HTTP/1.1\r\nHost: localhost\r\n{lines}Content-Length: {len(self.body)}\r\n\r\n"
        )
        return head.encode() + self.body


def request(load: Load, key: bytes) -> Request:
    """Return the request for a key.

    :raises ValueError: the interface is unknown.
    """
    made = _anonymous_request(load, key)
    if load.token is None:
        return made
    if load.interface == "v3 gateway":
        return replace(made, authorization=load.token)
    namespace = f"/ns/{load.namespace}" if load.namespace else ""
    return replace(made, path=namespace + made.path, authorization=f"Bearer {load.token}")


def _anonymous_request(load: Load, key: bytes) -> Request:
    name = key.decode()
    value = load.values()(key)
    is_put = load.operation == "put"
    if load.interface == "PUT /v1/kv/" and is_put:
        return Request(method="PUT", path=f"/v1/kv/{name}", body=value)
    if load.interface == "POST /set" and is_put:
        body = b'{"key":"%b","value":"%b"}' % (key, value)
        return Request(method="POST", path="/set", body=body, content_type="application/json")
    if load.interface in ("GET /v1/kv/", "GET /get") and not is_put:
        path = f"/v1/kv/{name}?" if load.interface == "GET /v1/kv/" else f"/get?key={name}&"
        return Request(method="GET", path=f"{path}consistency=linearizable")
    if load.interface == "v3 gateway":
        encoded = base64.b64encode(key)
        if is_put:
            body = b'{"key":"%b","value":"%b"}' % (encoded, base64.b64encode(value))
            return Request(method="POST", path="/v3/kv/put", body=body, content_type="application/json")
        body = b'{"key":"%b"}' % encoded
        return Request(method="POST", path="/v3/kv/range", body=body, content_type="application/json")
    if load.interface == "retired v2 API":
        if is_put:
            form = "application/x-www-form-urlencoded"
            return Request(method="PUT", path=f"/v2/keys/{name}", body=b"value=" + value, content_type=form)
        return Request(method="GET", path=f"/v2/keys/{name}?quorum=true")
    raise ValueError(f"no {load.operation} by {load.interface!r}")
