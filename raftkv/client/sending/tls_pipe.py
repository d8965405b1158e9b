"""TLS on a connection of the blocking or the Twisted client.

It encrypts in memory. ``SSLContext.wrap_socket`` fails if gevent or eventlet has patched the process after the context
was made, and Twisted's TLS does not accept a context of Python's ``ssl``.
"""

import ssl
from typing import Final

from raftkv.client.sending.http_connections import Pipe

_RECORD_BYTES: Final = 16 * 1024
_SLICE_BYTES: Final = 4 * _RECORD_BYTES  # encrypted at once, since a memory BIO keeps its largest size


class TlsPipe:
    """A :class:`~raftkv.client.sending.http_connections.Pipe` within another one. Await :meth:`handshake` first.

    :param host: the name or address that the certificate must have.
    :raises OSError: the host or the context cannot be used.
    """

    def __init__(self, pipe: Pipe, context: ssl.SSLContext, host: str) -> None:
        self._pipe = pipe
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._has_ended = False
        try:
            self._session = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        except ValueError as error:
            raise OSError(f"{host}: {error}") from None

    async def handshake(self) -> None:
        """Check the server's certificate.

        :raises OSError: it is not accepted, or the connection was lost.
        """
        while True:
            try:
                self._session.do_handshake()
                break
            except ssl.SSLWantReadError:
                await self._flush()
            except ssl.SSLError:
                await self._flush()  # the alert, from which the server logs the reason
                raise
            if not (data := await self._pipe.read()):
                raise OSError("the connection was closed during the TLS handshake")
            self._incoming.write(data)
        await self._flush()

    async def write(self, data: bytes) -> None:
        view = memoryview(data)
        for start in range(0, len(data), _SLICE_BYTES):
            self._session.write(view[start : start + _SLICE_BYTES])
            await self._flush()

    async def read(self) -> bytes:
        parts: list[bytes] = []
        while not self._has_ended:
            try:
                while not self._has_ended and (self._incoming.pending or self._session.pending()):
                    parts.append(self._session.read(_RECORD_BYTES))
                    self._has_ended = not parts[-1]
            except ssl.SSLWantReadError:
                await self._flush()
            if parts:
                break
            data = await self._pipe.read()
            self._has_ended = not data
            self._incoming.write(data)
        return b"".join(parts)

    def is_quiet(self) -> bool:
        return not self._has_ended and self._pipe.is_quiet()

    def close(self) -> None:
        self._pipe.close()

    async def _flush(self) -> None:
        if self._outgoing.pending:
            await self._pipe.write(self._outgoing.read())
