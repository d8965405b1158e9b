"""A blocking client for etcd's v3 API, over the JSON gateway or, if the cluster has none, over gRPC.

It logs in, and changes to the next address after a failure. Repeating a failed call is left to the caller.
"""

import contextlib
import http.client
import queue
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol
from urllib.parse import urlsplit

import msgspec

from raftkv.common.dialing.host_names import NEW_OWNER, Dialing
from raftkv.common.dialing.socket_race import connect_socket
from raftkv.common.host_port import join_address
from raftkv.common.tls import ClientTls, pending_alert, server_name
from raftkv.etcd.etcd_errors import (
    CANCELLED,
    DEADLINE_EXCEEDED,
    INVALID_ARGUMENT,
    UNAUTHENTICATED,
    UNAVAILABLE,
    UNIMPLEMENTED,
)
from raftkv.etcd.etcd_messages import METHODS, EtcdMethod

TIMEOUT_SECONDS: Final = 15.0  #: for connecting, and for each call

_PROBE_SECONDS: Final = 2.0
_BY_NAME: Final = {path.rpartition("/")[2]: method for path, method in METHODS.items()}
_PROBE: Final = _BY_NAME["MemberList"]
_UNIDENTIFIED: Final = "DNS does not answer, and the server at the last known address does not show its cluster"
#: etcd sends some of these with the code UNKNOWN.
_TEMPORARY_TEXTS: Final = ("too many requests", "context canceled", "deadline exceeded", "stopped", "proposal dropped")


class EndpointError(Exception):
    """A call has failed.

    :ivar code: the status code of gRPC.
    """

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code

    @property
    def is_temporary(self) -> bool:
        """Whether the call may succeed later or at another node. A write may have been applied."""
        return self.code in (UNAVAILABLE, DEADLINE_EXCEEDED, CANCELLED) or str(self).endswith(_TEMPORARY_TEXTS)

    @property
    def is_compacted(self) -> bool:
        """Whether the requested revision is compacted. Only the text shows it: a future revision has the same code."""
        return "compacted" in str(self)


class WatchResponses(Protocol):
    """An open watch."""

    def receive(self, timeout_seconds: float) -> Any:
        """Return the next ``WatchResponse``; ``None`` if there is none in time.

        :raises EndpointError: the watch has ended.
        """

    def close(self) -> None:
        """End the watch."""


class EtcdEndpoint(Protocol):
    """A cluster with etcd's API. Both methods raise :class:`EndpointError`."""

    @property
    def history_id(self) -> str:
        """The id that came with the last response; empty if there was none, as from etcd."""

    def call(self, name: str, **request: Any) -> Any:
        """Return the response of a method, such as ``Range``."""

    def watch(self, **request: Any) -> WatchResponses:
        """Open a watch with the fields of a ``WatchCreateRequest``."""


class _ThreadedResponses:
    """Reads a stream in a thread, a few messages ahead, so that the caller can wait with a time limit."""

    def __init__(self, responses: Iterator[Any], cancel: Callable[[], object]) -> None:
        self._cancel = cancel
        self._queue: queue.Queue[Any] = queue.Queue(128)
        self._has_ended = False
        threading.Thread(target=self._read, args=(responses,), daemon=True).start()

    def _read(self, responses: Iterator[Any]) -> None:
        try:
            for response in responses:
                self._queue.put(response)
            raise EndpointError(UNAVAILABLE, "the server has ended the watch")
        except Exception as error:  # raised again by receive
            self._queue.put(error)

    def receive(self, timeout_seconds: float) -> Any:
        try:
            response = self._queue.get(timeout=timeout_seconds)
        except queue.Empty:
            return None
        if isinstance(response, Exception):
            self._has_ended = True
            raise response
        return response

    def close(self) -> None:
        self._cancel()
        while not self._has_ended:
            self._has_ended = isinstance(self._queue.get(), Exception)


class _NoGateway(EndpointError):
    """The response is not one of etcd's JSON gateway."""


def _dialing(url: str) -> Dialing:
    parts = urlsplit(url)
    return Dialing(parts.hostname or "", parts.port or (443 if url.startswith("https:") else 80))


def _cluster_of(decoded: Any, response: http.client.HTTPResponse) -> str:
    return response.headers.get("X-Raft-History") or str(decoded.header.cluster_id)


class _ClusterCheck:
    """Keeps the mirror from another cluster at a remembered address."""

    def __init__(self) -> None:
        self._latest = ""  # for a name that has not responded yet

    def _expected(self, dialing: Dialing) -> str:
        return (dialing.cluster or self._latest) if dialing.is_remembered else ""

    def connection(self, url: str, dialing: Dialing, probe: Callable[[], str]) -> None:
        """Check a new connection, before it carries credentials or keys.

        :param probe: asks the server for its cluster, without credentials; returns an empty text if it refuses.
        """
        if not self._expected(dialing):
            return
        if cluster := probe():
            self.response(url, dialing, cluster)
        elif not url.startswith("https:"):  # otherwise the server has a certificate for the name
            raise EndpointError(UNAVAILABLE, f"{url}: {_UNIDENTIFIED}")

    def response(self, url: str, dialing: Dialing, cluster: str) -> None:
        """Check and note the cluster that a response names."""
        if self._expected(dialing) not in ("", cluster):
            raise EndpointError(UNAVAILABLE, f"{url}: {NEW_OWNER}")
        dialing.found(cluster)
        self._latest = cluster


class _Connection(http.client.HTTPConnection):
    """An HTTP or HTTPS connection that :mod:`raftkv.common.dialing` opens."""

    def __init__(self, url: str, tls: ClientTls, timeout_seconds: float = TIMEOUT_SECONDS) -> None:
        self.dialing = _dialing(url)
        self.default_port = 443 if url.startswith("https:") else 80
        super().__init__(urlsplit(url).netloc)
        self._url, self._tls, self._timeout_seconds = url, tls, timeout_seconds

    def connect(self) -> None:
        dialing = self.dialing = _dialing(self._url)
        while self.sock is None:
            connected = connect_socket(dialing, self._timeout_seconds, TIMEOUT_SECONDS)
            try:
                connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if self._url.startswith("https:"):
                    connected = self._tls.context().wrap_socket(connected, server_hostname=server_name(dialing.name))
                self.sock = connected
            except OSError as error:
                connected.close()
                dialing.handshake_failed(error)


class _GatewayChannel:
    """Calls to one node over HTTP/1.1 with JSON."""

    def __init__(self, url: str, tls: ClientTls, check: _ClusterCheck) -> None:
        self._url = url
        self._check = check
        self._tls = tls
        self._connection = _Connection(self._url, self._tls)
        self.history_id = ""

    def history(self) -> str:
        """Return the history of a raftkv node that is ready; empty for any other server, or none."""
        with contextlib.closing(_Connection(self._url, self._tls, _PROBE_SECONDS)) as connection:
            try:
                connection.request("GET", "/health/ready")
                with connection.getresponse() as response:
                    return response.headers.get("X-Raft-History", "") if response.status == http.client.OK else ""
            except OSError, http.client.HTTPException:
                return ""

    def call(self, method: EtcdMethod, request: Mapping[str, Any], token: str) -> Any:
        with self._errors(self._connection):
            if self._connection.sock is None:
                self._connect(self._connection)
            self._post(self._connection, method, request, token)
            response = self._connection.getresponse()
            body = response.read()
        try:
            decoded = self._decode(method, body)
        except _NoGateway:
            if response.status == http.client.REQUEST_ENTITY_TOO_LARGE:  # a repeat would get the same answer
                raise EndpointError(INVALID_ARGUMENT, f"{self._url}: the request is too large for a proxy") from None
            raise
        self._check.response(self._url, self.dialing, _cluster_of(decoded, response))
        self.history_id = response.headers.get("X-Raft-History", "")
        return decoded

    def stream(self, method: EtcdMethod, request: Mapping[str, Any], token: str) -> WatchResponses:
        connection = _Connection(self._url, self._tls)
        with self._errors(connection):
            self._connect(connection)
            sock = connection.sock
            self._post(connection, method, request, token)
        # A watch may be silent for a long time, so only the kernel can notice a lost connection.
        sock.settimeout(None)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option in ("TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_KEEPCNT"):
            if hasattr(socket, option):
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), 3)

        def responses() -> Iterator[Any]:
            with contextlib.closing(connection), self._errors(connection):
                # Only here, since a proxy that buffers also holds back the head of the response.
                response = connection.getresponse()
                for decoded in (self._decode(method, line) for line in response if line.strip()):
                    self._check.response(self._url, connection.dialing, _cluster_of(decoded, response))
                    yield decoded

        def cancel() -> None:
            with contextlib.suppress(OSError):  # it has ended already
                sock.shutdown(socket.SHUT_RDWR)

        return _ThreadedResponses(responses(), cancel)

    def close(self) -> None:
        self._connection.close()

    @property
    def dialing(self) -> Dialing:
        """The attempt that has opened the connection for calls."""
        return self._connection.dialing

    def _connect(self, connection: _Connection) -> None:
        connection.connect()
        try:
            self._check.connection(self._url, connection.dialing, partial(self._probe, connection))
        except Exception:
            connection.close()
            raise

    def _probe(self, connection: _Connection) -> str:
        self._post(connection, _PROBE, {}, "")
        response = connection.getresponse()
        body = response.read()
        if connection.sock is None:  # the next connection may reach another server
            connection.connect()
            return ""
        try:
            return _cluster_of(self._decode(_PROBE, body), response)
        except _NoGateway:
            raise
        except EndpointError:
            return response.headers.get("X-Raft-History", "")

    def _post(
        self, connection: http.client.HTTPConnection, method: EtcdMethod, request: Mapping[str, Any], token: str
    ) -> None:
        headers = {"Content-Type": "application/json", "Grpc-Metadata-Hasleader": "true"}
        if token:
            headers["Authorization"] = token
        body = msgspec.json.encode(method.request.to_json(request))
        connection.request("POST", method.gateway_paths[0], body, headers)

    def _decode(self, method: EtcdMethod, body: bytes) -> Any:
        try:
            document = msgspec.json.decode(body)
            response = document.get("result", document)
            if "header" in response:
                return method.response.from_json(response)
            error = document["error"] if isinstance(document.get("error"), dict) else document
            code, message = int(error.get("grpc_code") or error["code"]), error["message"]
        except ValueError, LookupError, TypeError, AttributeError, RecursionError:
            raise _NoGateway(UNAVAILABLE, f"{self._url}: expected etcd's JSON, got {body[:200]!r}") from None
        raise EndpointError(code, f"{self._url}: {message}")

    @contextlib.contextmanager
    def _errors(self, connection: http.client.HTTPConnection) -> Iterator[None]:
        try:
            yield
        except (OSError, http.client.HTTPException) as error:
            if isinstance(error, OSError) and (reason := self._tls.refusal(pending_alert(connection.sock, error))):
                raise EndpointError(UNAVAILABLE, f"{self._url}: {reason}") from error  # the files may be renewed
            if isinstance(error, http.client.BadStatusLine | ConnectionResetError):  # as from a port with only HTTP/2
                raise _NoGateway(UNAVAILABLE, f"{self._url}: the connection was closed without a response") from error
            raise EndpointError(UNAVAILABLE, f"{self._url}: {getattr(error, 'strerror', None) or error}") from error


class _GrpcChannel:
    """Calls to one node with the optional package grpcio."""

    history_id = ""

    def __init__(self, url: str, tls: ClientTls, check: _ClusterCheck) -> None:
        import grpc

        self._url = url
        self._check = check
        self._error_class = grpc.RpcError
        self.dialing = _dialing(url)
        self._channel: Any = None
        options = [
            ("grpc.max_receive_message_length", -1),
            ("grpc.enable_http_proxy", 0),
            ("grpc.default_authority", server_name(urlsplit(url).netloc.replace(".:", ":"))),
        ]
        if url.startswith("https:"):
            paths = (tls.files.get("ca"), tls.files.get("key") or tls.files.get("cert"), tls.files.get("cert"))
            try:  # grpcio has its own TLS
                credentials = grpc.ssl_channel_credentials(*(path and Path(path).read_bytes() for path in paths))
            except OSError as error:
                raise EndpointError(UNAVAILABLE, f"{error.filename}: {error.strerror}") from None
            self._open = partial(grpc.secure_channel, credentials=credentials, options=options)
        else:
            self._open = partial(grpc.insecure_channel, options=options)

    def call(self, method: EtcdMethod, request: Mapping[str, Any], token: str) -> Any:
        responses = list(self._responses(self._start(method, request, token, TIMEOUT_SECONDS)))
        if not responses:
            raise EndpointError(UNAVAILABLE, f"{self._url}: the call has ended without a response")
        self._check.response(self._url, self.dialing, str(responses[0].header.cluster_id))
        return responses[0]

    def stream(self, method: EtcdMethod, request: Mapping[str, Any], token: str) -> WatchResponses:
        call = self._start(method, request, token, None)
        return _ThreadedResponses(self._responses(call), call.cancel)

    def close(self) -> None:
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    def _start(self, method: EtcdMethod, request: Mapping[str, Any], token: str, timeout: float | None) -> Any:
        if self._channel is None:  # grpcio gets an IP address, since its own resolver restarts with each channel
            dialing = self.dialing = _dialing(self._url)
            try:
                connect_socket(dialing, TIMEOUT_SECONDS, TIMEOUT_SECONDS).close()
            except OSError as error:
                raise EndpointError(UNAVAILABLE, f"{self._url}: {error.strerror or error}") from None
            self._channel = self._open(join_address(dialing.address, dialing.port))
            try:
                self._check.connection(self._url, dialing, self._probe)
            except EndpointError:
                self.close()
                raise
        start = self._channel.unary_stream(method.path, method.request.encode, method.response.decode)
        return start(request, timeout=timeout, metadata=[("hasleader", "true"), *([("token", token)] if token else [])])

    def _probe(self) -> str:
        try:
            responses = list(self._responses(self._start(_PROBE, {}, "", TIMEOUT_SECONDS)))
        except EndpointError as error:
            if error.is_temporary:
                raise
            return ""
        return str(responses[0].header.cluster_id) if responses else ""

    def _responses(self, call: Any) -> Iterator[Any]:
        try:
            yield from call
        except self._error_class as error:
            raise EndpointError(error.code().value[0], f"{self._url}: {error.details()}") from None


class RemoteEndpoint:
    """An :class:`EtcdEndpoint` on the network.

    :param urls: of nodes of one cluster.
    :param tls: for ``https``; ``None``: trust the system's CAs.
    :param login: returns user and password, for each login.
    """

    def __init__(
        self, urls: Sequence[str], *, tls: ClientTls | None = None, login: Callable[[], tuple[str, str]] | None = None
    ) -> None:
        self._urls = deque(urls)
        self._tls = tls or ClientTls()
        self._login = login
        self._token = ""
        self._has_logged_in = False  # or has found that authentication is off
        self._check = _ClusterCheck()
        self._channel_class: type[_GatewayChannel | _GrpcChannel] = _GatewayChannel
        self._channel: _GatewayChannel | _GrpcChannel = _GatewayChannel(urls[0], self._tls, self._check)

    @property
    def history_id(self) -> str:
        """The id that came with the last response; empty if there was none, as from etcd."""
        return self._channel.history_id

    def connect(self, key: bytes) -> None:
        """Find a node that answers, and its protocol, by reading a key."""
        self._compare_urls()
        failures = []
        for _ in range(len(self._urls)):
            try:
                self._connect_first(key)
                return
            except EndpointError as error:
                if not error.is_temporary:
                    raise
                failures.append(str(error))
                self._channel.dialing.avoid()
                self._urls.rotate(-1)
        raise EndpointError(UNAVAILABLE, "; ".join(failures))

    def call(self, name: str, **request: Any) -> Any:
        """Return the response of a method. After a temporary failure, the next call uses the next node."""
        try:
            return self._call_logged_in(_BY_NAME[name], request)
        except EndpointError as error:
            if error.is_temporary:
                self._channel.dialing.avoid()
                self._urls.rotate(-1)
                self._reopen(self._channel_class)
            raise

    def watch(self, **request: Any) -> WatchResponses:
        """Open a watch."""
        self.call("Range", key=request["key"], count_only=True)  # renews the token, or changes the node
        return self._channel.stream(_BY_NAME["Watch"], {"create_request": request}, self._token)

    def close(self) -> None:
        """Close the connection."""
        self._channel.close()

    def _compare_urls(self) -> None:
        """Refuse addresses of several raftkv clusters, since the failure of a node would move the mirror to another."""
        if len(self._urls) > 1:
            channels = {url: _GatewayChannel(url, self._tls, self._check) for url in self._urls}
            by_history = {history: url for url, channel in channels.items() if (history := channel.history())}
            if len(by_history) > 1:
                raise EndpointError(INVALID_ARGUMENT, f"{' and '.join(by_history.values())} lead to different clusters")

    def _connect_first(self, key: bytes) -> None:
        request = {"key": key, "count_only": True}
        self._reopen(_GatewayChannel)
        try:
            self._call_logged_in(_BY_NAME["Range"], request)
        except _NoGateway as refusal:
            try:
                self._reopen(_GrpcChannel)
                self._call_logged_in(_BY_NAME["Range"], request)
            except ImportError:
                advice = "if it serves only gRPC, install the package grpcio"
                raise EndpointError(UNAVAILABLE, f"{refusal}; {advice}") from None
            except EndpointError as error:
                raise refusal if error.is_temporary or error.code == UNIMPLEMENTED else error from None

    def _reopen(self, channel_class: type[_GatewayChannel | _GrpcChannel]) -> None:
        previous, self._channel = self._channel, channel_class(self._urls[0], self._tls, self._check)
        self._channel_class = channel_class
        previous.close()

    def _call_logged_in(self, method: EtcdMethod, request: Mapping[str, Any]) -> Any:
        # Not only after a refusal: a call without a token may be allowed, but in another namespace than the user's.
        if self._login is not None and not self._has_logged_in:
            self._log_in(*self._login())
        try:
            return self._channel.call(method, request, self._token)
        except EndpointError as error:
            needs_login = error.code == UNAUTHENTICATED or str(error).endswith(
                ("user name is empty", "auth store is old", "permission denied")
            )
            if self._login is None or not needs_login:
                raise
        self._log_in(*self._login())
        return self._channel.call(method, request, self._token)

    def _log_in(self, name: str, password: str) -> None:
        try:
            self._token = self._channel.call(_BY_NAME["Authenticate"], {"name": name, "password": password}, "").token
        except EndpointError as error:
            if not str(error).endswith("authentication is not enabled"):
                raise
            self._token = ""
        self._has_logged_in = True
