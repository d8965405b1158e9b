"""Downloads a backup from a cluster: tries the nodes in turn, resumes after lost connections, and verifies the file.

It uses blocking sockets without a reactor, since nothing else runs meanwhile.
"""

from __future__ import annotations

import http.client
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from raftkv.cli.connection_settings import ConnectionSettings
from raftkv.cli.failures import Failure, with_advice
from raftkv.cli.first_node import NoNodeAnswers, connect
from raftkv.offline.backup_file import BackupFile

PATH: Final = "/v1/snapshots/latest"
_PIECE_BYTES: Final = 256 * 1024
_ATTEMPTS: Final = 5  # to resume a download from one node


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
    file: BackupFile,
    settings: ConnectionSettings,
    *,
    query: str,
    patience_seconds: float,
    progress: Callable[[int, int], None],
) -> DownloadedBackup:
    """Download a backup from the first node that sends one, verify it, and finish the file.

    After a lost connection the download resumes on the same node.

    :param addresses: URLs of nodes, in the order in which they are tried.
    :param query: of the URL, with its question mark; may be empty.
    :param patience_seconds: without a byte until a connection is given up.
    :param progress: called with the bytes received and the total.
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
                if not file.received_bytes:
                    complaints.append(f"{address}: {reason}")
                    break
                complaints.append(f"{address}: lost the connection after {file.received_bytes} bytes: {reason}")
            else:
                fetched = transfer.fetched()
                file.finish(fetched.checksum)
                return fetched
        file.restart()
    raise Failure(with_advice("; ".join(complaints), code), code)


class _Transfer:
    """The download of one file from one node, over one or more connections."""

    def __init__(
        self,
        address: str,
        file: BackupFile,
        settings: ConnectionSettings,
        *,
        query: str,
        patience_seconds: float,
        progress: Callable[[int, int], None],
    ) -> None:
        self._address = address
        self._settings = settings
        self._file = file
        self._query = query
        self._patience_seconds = patience_seconds
        self._progress = progress
        self._headers: Mapping[str, str] = {}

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
        try:
            connection.request("GET", PATH + self._target(), headers=self._settings.headers | self._conditions())
            answer = connection.getresponse()
            if answer.status not in (200, 206):
                raise _refusal(answer.status, answer.read(1 << 20))
            if answer.status == 200:
                self._file.restart()
            self._headers = {name.lower(): value for name, value in answer.getheaders()}
            size_bytes = self.fetched().size_bytes
            while self._file.received_bytes < size_bytes:
                data = answer.read(min(_PIECE_BYTES, size_bytes - self._file.received_bytes))
                if not data:
                    raise ConnectionError("the connection was closed")
                self._file.write(data)
                self._progress(self._file.received_bytes, size_bytes)
        finally:
            connection.close()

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
    except (ValueError, KeyError, TypeError):
        return Failure(f"HTTP status {status}", "failed")
