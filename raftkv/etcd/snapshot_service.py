"""etcd's call ``Snapshot``: sends a backup in raftkv's format, in a form that ``etcdctl snapshot save`` accepts."""

import hashlib
from contextlib import closing
from typing import Final

from raftkv.etcd.etcd_calls import result_of
from raftkv.etcd.etcd_streams import EtcdStream
from raftkv.etcd.snapshot_envelope import padding

PIECE_BYTES: Final = 256 * 1024


async def send_snapshot(stream: EtcdStream) -> None:
    """Send a backup with all acknowledged writes. A piece is read only after the client has taken the previous ones."""
    call, checksum = stream.call, hashlib.sha256()
    with closing(await result_of(call.member.backups.open("linearizable"))) as backup:
        size_bytes, header = backup.facts["bytes"], call.header(backup.facts["revision"])
        end = padding(size_bytes)

        def send(blob: bytes, remaining_bytes: int) -> None:
            call.store.require("backup")  # the accounts may have changed since the call was admitted
            checksum.update(blob)
            stream.send(
                {"header": header, "remaining_bytes": remaining_bytes, "blob": blob, "version": call.member.version}
            )

        for offset in range(0, size_bytes, PIECE_BYTES):
            await stream.until(lambda: stream.is_writable)
            piece = await result_of(backup.read(offset, PIECE_BYTES))
            send(piece, size_bytes - offset - len(piece) + len(end))
        send(end, 0)
        send(checksum.digest(), 0)
