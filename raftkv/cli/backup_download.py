"""Downloads a backup from a cluster: tries the nodes in turn, resumes after lost connections, and verifies the file.

It uses blocking sockets without a reactor, since nothing else runs meanwhile.
"""

import http.client
import io
import json
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

from raftkv.cli.connection_settings import ConnectionSettings
from raftkv.cli.failures import Failure, with_advice
from raftkv.cli.first_node import NoNodeAnswers, connect
from raftkv.offline.backup_file import BackupFile
from raftkv.offline.backup_stream import BackupStream

PATH: Final = "/v1/snapshots/latest"
_PIECE_BYTES: Final = 256 * 1024
_ATTEMPTS: Final = 5  # to resume a download from one node
_REPORT_SECONDS: Final = 10.0
_POLL_SECONDS: Final = 1.0  # between two questions about the progress of a snapshot

Progress = Callable[[str, int, int | None], None]  #: called with the stage, its bytes so far, and their total if known


@dataclass(frozen=True, slots=True, kw_only=True)
class DownloadedBackup:
    """The backup that a node has sent.

    :ivar size_bytes: of the file.
    :ivar checksum: hex.
    """

    address: str
    size_bytes: int
    checksum: str
    index: int
    term: int
    revision: int


def fetch(
    addresses: Sequence[str],
    file: BackupStream,
    settings: ConnectionSettings,
    *,
    query: str,
    patience_seconds: float,
    progress: Progress,
) -> DownloadedBackup:
    """Download a backup from the first node that sends one, verify it, and finish the file.

    After a lost connection the download resumes on the same node.

    :param addresses: URLs of nodes, in the order in which they are tried.
    :param query: of the URL, with its question mark; may be empty.
    :param patience_seconds: without a byte, received or written by the node, until a connection is given up.
    :raises Failure: no node sends one; the message has each node's reason.
    :raises raftkv.errors.StorageError: the received data is damaged or cannot be written.
    """
    complaints = []
    code = "unreachable"
    for address in addresses:
        transfer = _Transfer(address, file, settings, query=query, patience_seconds=patience_seconds, progress=progress)
        for _ in range(_ATTEMPTS):
            try:
                transfer.run()
            except Failure as refused:
                complaints.append(f"{address}: {refused}")
                code = refused.code
                break
            except (OSError, http.client.HTTPException) as error:
                reason = str(error) or type(error).__name__
                if address.startswith("https:"):
                    reason = settings.tls().refusal(error) or reason
                if not file.received_bytes:
                    complaints.append(f"{address}: {reason}")
                    break
                complaints.append(f"{address}: lost the connection after {file.received_bytes} bytes: {reason}")
            else:
                fetched = transfer.fetched()
                file.finish(fetched.checksum)
                return fetched
        if isinstance(file, BackupFile):
            file.discard()
        elif file.received_bytes:
            break  # another node sends another file
    raise Failure(with_advice("; ".join(complaints), code), code)


def report(addresses: Sequence[str], settings: ConnectionSettings, *, is_saved: bool) -> bool:
    """Report the outcome of a backup to the first node that accepts a connection; return whether that was possible."""
    try:
        node = connect(addresses, settings, patience_seconds=0)
    except NoNodeAnswers:
        return False
    answer = node.request(
        "POST", f"/v1/snapshots/report?saved={json.dumps(is_saved)}", {}, timeout_seconds=_REPORT_SECONDS
    )
    return answer is not None and answer[0] == 200


class _PatientSocket(io.RawIOBase):
    """Reads from a socket, and continues after its timeouts, which the file of a socket cannot do.

    :param wait: called after each timeout; raises an error to end the read.
    """

    def __init__(self, connected: socket.socket, wait: Callable[[], None]) -> None:
        self._connected = connected
        self._wait = wait

    def as_socket(self) -> socket.socket:
        """Return this object for ``HTTPResponse``, which only calls :meth:`makefile`."""
        return cast(socket.socket, self)

    def makefile(self, mode: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while True:
            try:
                return self._connected.recv_into(buffer)
            except TimeoutError:
                self._wait()


class _Transfer:
    """The download of one file from one node, over one or more connections."""

    def __init__(
        self,
        address: str,
        file: BackupStream,
        settings: ConnectionSettings,
        *,
        query: str,
        patience_seconds: float,
        progress: Progress,
    ) -> None:
        self._address = address
        self._settings = settings
        self._file = file
        self._query = query
        self._patience_seconds = patience_seconds
        self._progress = progress
        self._headers: Mapping[str, str] = {}
        self._heard: float | None = None  # while the response is awaited: when the node last made progress
        self._figures: Any = None

    def run(self) -> None:
        """Download the missing part of the file.

        :raises Failure: the node does not send one.
        """
        try:
            node = connect([self._address], self._settings, patience_seconds=0)
        except NoNodeAnswers as error:
            reason = error.reasons.get(self._address, "no response")
            raise ConnectionError(with_advice(reason, "tls_required") if error.is_tls_failure else reason) from None
        connection = node.http_connection(self._patience_seconds)
        answer = http.client.HTTPResponse(_PatientSocket(connection.sock, self._wait).as_socket(), method="GET")
        try:
            headers = self._settings.headers | self._conditions() | {"X-Backup-Report": "follows"}
            connection.request("GET", PATH + self._target(), headers=headers)
            self._heard = time.monotonic()
            connection.sock.settimeout(min(_POLL_SECONDS, self._patience_seconds))
            answer.begin()
            connection.sock.settimeout(self._patience_seconds)
            self._heard = None
            if answer.status not in (200, 206):
                raise _refusal(answer.status, answer.read(1 << 20))
            self._headers = {name.lower(): value for name, value in answer.getheaders()}
            size_bytes = self.fetched().size_bytes
            if answer.status == 200:
                self._file.begin(size_bytes)
            while self._file.received_bytes < size_bytes:
                data = answer.read(min(_PIECE_BYTES, size_bytes - self._file.received_bytes))
                if not data:
                    raise ConnectionError("the connection was closed")
                self._file.write(data)
                self._progress("saving", self._file.received_bytes, size_bytes)
        finally:
            answer.close()
            connection.close()

    def _wait(self) -> None:
        """The node has sent nothing for a while. Continue to wait if it is writing a snapshot.

        :raises TimeoutError: it makes no progress.
        """
        if self._heard is None:
            raise TimeoutError("timed out")
        if (figures := self._ask_for_progress()) not in (None, self._figures):
            self._figures, self._heard = figures, time.monotonic()
            _index, written_bytes, previous_bytes = figures
            total_bytes = previous_bytes if previous_bytes >= written_bytes else None
            self._progress("the node writes a snapshot", written_bytes, total_bytes or None)
        elif time.monotonic() - self._heard >= self._patience_seconds:
            raise TimeoutError("timed out")

    def _ask_for_progress(self) -> Any:
        """Return index, written bytes and size of the previous snapshot; ``None`` if the node does not report them."""
        try:
            node = connect([self._address], self._settings, patience_seconds=0)
            answer = node.request("GET", "/v1/snapshots/progress", {}, timeout_seconds=self._patience_seconds)
            figures = json.loads(answer[1]) if answer else {}
            return int(figures["index"]), int(figures["written_bytes"]), int(figures["previous_bytes"] or 0)
        except NoNodeAnswers, OSError, ValueError, KeyError, TypeError:
            return None  # the node may be busy; the download's own connection reports what is wrong

    def fetched(self) -> DownloadedBackup:
        """Return the properties of the backup from the response headers.

        :raises Failure: they are missing.
        """
        try:
            return DownloadedBackup(
                address=self._address,
                size_bytes=int(self._headers["x-raft-snapshot-bytes"]),
                checksum=self._headers["x-raft-snapshot-checksum"],
                index=int(self._headers["x-raft-snapshot-index"]),
                term=int(self._headers["x-raft-snapshot-term"]),
                revision=int(self._headers["x-raft-snapshot-revision"]),
            )
        except (KeyError, ValueError) as error:
            raise Failure(f"not a response of a raftkv node: {error}", "failed") from None

    def _target(self) -> str:
        # Resume the same snapshot; the query would make the node take another one.
        return "" if self._file.received_bytes else self._query

    def _conditions(self) -> dict[str, str]:
        if not self._file.received_bytes:
            return {}
        etag = self._headers.get("etag", "")
        return {"Range": f"bytes={self._file.received_bytes}-", "If-Range": etag}


def _refusal(status: int, body: bytes) -> Failure:
    try:
        error: Any = json.loads(body)["error"]
        return Failure(error["message"], error["code"])
    except ValueError, KeyError, TypeError:
        return Failure(f"HTTP status {status}", "failed")
