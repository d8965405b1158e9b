"""Gives the transport access to snapshot files: it reads those to send, and stores those that arrive.

Blocking calls run in the thread that also writes our own snapshots, except for opening a file, which only reads a few
blocks.
"""

from collections.abc import Callable
from functools import partial

from twisted.internet.defer import Deferred, fail, succeed
from twisted.python.failure import Failure
from zope.interface import implementer

from raftkv.errors import Conflict, CorruptData, KeyUnavailable, NoRoom, StorageError
from raftkv.persistence.worker import BlockingCalls
from raftkv.protocols.raft_port.snapshot_transfer import ISnapshotFile, ISnapshotSink, ISnapshotSource
from raftkv.raft.messages import SnapshotMeta
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.snapshot.snapshot_file import SnapshotInfo, SnapshotReader, SnapshotReceiver


@implementer(ISnapshotFile)
class OpenSnapshot:
    """A snapshot file that is being sent."""

    def __init__(self, reader: SnapshotReader, calls: BlockingCalls) -> None:
        self.meta = reader.info.meta
        self.size = reader.info.size_bytes
        self.digest = reader.info.digest
        self._reader = reader
        self._calls = calls

    def read(self, offset: int, length: int) -> Deferred[bytes]:
        return self._calls.run(partial(self._reader.read_raw, offset, length))

    def close(self) -> None:
        self._reader.close()


@implementer(ISnapshotSource)
class SnapshotSource:
    """The snapshots that this node can send.

    :param found: called with the index of the newest valid snapshot each time that one is requested; 0 if there is
        none. If that is not the newest one, another has to be taken.
    :param may_send: returns whether the snapshots can be trusted.
    :param fatal: called after an error of our own disk.
    :param export: provides the snapshot first, on a node with a storage engine.
    """

    def __init__(
        self,
        directory: SnapshotDirectory,
        calls: BlockingCalls,
        *,
        found: Callable[[int], None],
        may_send: Callable[[], bool],
        fatal: Callable[[BaseException], None],
        export: Callable[[], Deferred[SnapshotInfo]] | None,
    ) -> None:
        self._export = export
        self._directory = directory
        self._calls = calls
        self._found = found
        self._may_send = may_send
        self._fatal = fatal

    def newest(self) -> Deferred[ISnapshotFile | None]:
        if self._export is not None and self._may_send():
            return self._export().addCallback(lambda _: self._open_newest())
        return self._open_newest()

    def _open_newest(self) -> Deferred[ISnapshotFile | None]:
        if not self._may_send():
            return succeed(None)
        return self._calls.run(self._directory.open_newest).addCallbacks(self._opened, self._not_opened)

    def _opened(self, reader: SnapshotReader | None) -> ISnapshotFile | None:
        if self._export is None:  # an export has replaced a damaged file already
            self._found(0 if reader is None else reader.info.meta.index)
        return None if reader is None else OpenSnapshot(reader, self._calls)

    def _not_opened(self, failure: Failure) -> Failure:
        if isinstance(failure.value, StorageError):
            self._fatal(failure.value)
        return failure


@implementer(ISnapshotSink)
class SnapshotSink:
    """Stores snapshots that a leader sends.

    :param is_wanted: returns whether this node needs a snapshot; others are rejected when they are offered.
    :param check_offer: may refuse a snapshot by the size of its file, with :exc:`Conflict`.
    :param check_file: may do the same with the complete file, before it is installed; blocks.
    :param received: called with each snapshot that is complete on our disk, before the sender gets the acknowledgement.
    :param fatal: called after an error of our own disk, or of ``received``. A disk without space for the file is not an
        error: the partial file is removed, and the leader can send it again. Neither is a damaged file, which is
        reported to the sender.
    """

    def __init__(
        self,
        directory: SnapshotDirectory,
        calls: BlockingCalls,
        *,
        is_wanted: Callable[[SnapshotMeta], bool],
        check_offer: Callable[[int], None],
        check_file: Callable[[SnapshotReader], None],
        received: Callable[[SnapshotMeta], None],
        fatal: Callable[[BaseException], None],
    ) -> None:
        self._directory = directory
        self._calls = calls
        self._is_wanted = is_wanted
        self._check_offer = check_offer
        self._check_file = check_file
        self._received = received
        self._fatal = fatal
        self._receiver: SnapshotReceiver | None = None
        self._generation = 0

    def begin(self, meta: SnapshotMeta, size: int, digest: str) -> Deferred[int]:
        if not self._is_wanted(meta):
            return fail(Conflict(f"this node already has the state up to index {meta.index}"))
        try:
            self._check_offer(size)
        except Conflict as refusal:
            return fail(refusal)
        self._generation += 1
        opening = partial(self._directory.receive, index=meta.index, term=meta.term, size_bytes=size, digest=digest)
        return self._run(opening).addCallback(self._opened, self._generation)

    def _opened(self, receiver: SnapshotReceiver, generation: int) -> int:
        if generation != self._generation:
            self._set_aside(receiver)
            raise Conflict("the transfer was cancelled")
        self._receiver = receiver
        return receiver.offset

    def write(self, offset: int, data: bytes) -> Deferred[None]:
        receiver = self._current()
        return self._run(partial(receiver.write, offset, data), receiver)

    def finish(self) -> Deferred[SnapshotMeta]:
        receiver = self._current()
        self._receiver = None
        return self._run(partial(receiver.install, self._check_file), receiver).addCallback(self._installed)

    def _installed(self, info: SnapshotInfo) -> SnapshotMeta:
        self._directory.keyring.lacks_key = False
        try:
            self._received(info.meta)
        except Exception as error:  # the caller only reports it to the sender
            self._fatal(error)
            raise
        return info.meta

    def abort(self) -> None:
        self._generation += 1
        receiver, self._receiver = self._receiver, None
        if receiver is not None:
            self._set_aside(receiver)

    def _set_aside(self, receiver: SnapshotReceiver) -> None:
        self._run(receiver.pause, receiver).addErrback(lambda failure: None)

    def _run[T](self, function: Callable[[], T], receiver: SnapshotReceiver | None = None) -> Deferred[T]:
        return self._calls.run(function).addErrback(self._judge, receiver)

    def _judge(self, failure: Failure, receiver: SnapshotReceiver | None) -> Failure:
        error = failure.value
        if isinstance(error, KeyUnavailable):  # the file is kept, and the leader offers it again
            self._directory.keyring.lacks_key = True
            return Failure(Conflict(str(error)))
        if not isinstance(error, StorageError) or isinstance(error, CorruptData):
            return failure
        if receiver is None or receiver.is_whole:
            self._fatal(error)
            return failure
        # After a failed write or sync, the partial file must not be continued, not even after a restart: its data may
        # look valid although it is not on disk (B43).
        if receiver is self._receiver:
            self._receiver = None
        self._calls.run(receiver.abort).addBoth(self._removed, error)
        return failure

    def _removed(self, result: Failure | None, error: StorageError) -> None:
        if isinstance(result, Failure) and isinstance(result.value, StorageError):
            self._fatal(result.value)
        elif not isinstance(error, NoRoom):
            self._fatal(error)

    def _current(self) -> SnapshotReceiver:
        if self._receiver is None:
            raise Conflict("no snapshot is being received")
        return self._receiver
