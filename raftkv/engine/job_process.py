"""Runs a job of an engine in a child process, where it cannot hold the interpreter's lock of the node.

The job and its result pass as msgpack through the standard input and output of the child. If the job has an iterator,
the child asks for each of its items. The child ends when its input is closed, so it does not outlive a node that is
killed. Encryption keys also pass only through that pipe.
"""

import contextlib
import gc
import os
import secrets
import selectors
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from dataclasses import fields
from functools import partial
from itertools import islice
from queue import SimpleQueue
from typing import IO, Any, Final

import msgpack

from raftkv.common.own_processes import own_environment
from raftkv.engine.commit_files import (
    EngineCommit,
    check_table,
    export_snapshot,
    ingest_snapshot,
    write_commit,
    write_defragmented_commit,
    write_long_commit,
)
from raftkv.engine.engine_interface import StorageEngine
from raftkv.engine.sealed_engine import run_with_keys
from raftkv.errors import CorruptData, InvariantViolation, NoRoom, SnapshotFailed, StorageError
from raftkv.persistence.file_cipher import Keyring
from raftkv.persistence.key_file import MasterKeys
from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import SnapshotMeta
from raftkv.snapshot.snapshot_file import SnapshotInfo
from raftkv.snapshot.snapshot_format import SnapshotHead

_CANCEL_CHECK_SECONDS: Final = 0.05


def write_probes(names: list[str], engine: StorageEngine) -> None:
    """Write and read small tables, each one derived from the one before. A job, to try what an engine needs."""
    for previous, name in zip(["", *names], names, strict=False):
        engine.write(name, previous, [(name.encode(), b"probe")])
        engine.open(name).get(name.encode())


# If the package is replaced, the running node starts children of another release. So only append, and give a job a new
# place if its input or result changes: a child that lacks it stops the node before anything is written.
_JOBS: Final[tuple[Callable[..., Any] | None, ...]] = (
    None,  # a job of 0.1.0
    ingest_snapshot,
    export_snapshot,
    check_table,
    write_probes,
    write_defragmented_commit,
    write_commit,
    run_with_keys,
    write_long_commit,
)
_VALUES: Final[tuple[Any, ...]] = (Configuration, EngineCommit, SnapshotHead, SnapshotInfo, SnapshotMeta, MasterKeys)
_KEYRING_CODE: Final = 64  # of msgpack's extension types; the lower ones are places in _VALUES
_JOB_CODE: Final = 65
_ITERATOR_CODE: Final = 66
_NEXT: Final = "next"  # the child's request for an item; the reply is a list with it, which is empty at the end


def run_in_child[T](module: str, root: str, job: partial[T], is_cancelled: Callable[[], bool], *settings: int) -> T:
    """Return the result of a job, or raise its error. The child has ended by then.

    :param module: calls :func:`serve_job` when it is run.
    :param root: the data directory.
    :param job: lists among its arguments are emptied, so that their memory is free while the child works. One
        argument may be an iterator, which this thread reads.
    :param settings: further arguments of the child's engine.
    :raises raftkv.errors.SnapshotFailed: the child could not start, or was killed or cancelled.
    """
    try:
        child = subprocess.Popen(
            [sys.executable, "-P", "-m", module, root, *map(str, settings)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            # Before twistd has changed the user for good, only the effective one is the node's.
            user=os.geteuid() if os.geteuid() != os.getuid() else None,
            group=os.getegid() if os.getegid() != os.getgid() else None,
            env={**own_environment(), "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))},
        )
    except OSError as error:
        raise SnapshotFailed(f"the process of the engine cannot start: {error}") from error
    assert child.stdin is not None  # for mypy: both are pipes
    assert child.stdout is not None
    outcome: list[Any] | None = None
    items = next((argument for argument in job.args if isinstance(argument, Iterator)), iter(()))
    # These errors mean that the child has ended, which is reported with its status.
    with contextlib.suppress(BrokenPipeError, msgpack.OutOfData), child:
        try:
            _write(child.stdin, [_JOBS.index(job.func), *job.args])
            with selectors.PollSelector() as selector:
                selector.register(child.stdout, selectors.EVENT_READ)
                while outcome is None and not is_cancelled():
                    if not selector.select(_CANCEL_CHECK_SECONDS):
                        continue
                    if (message := _messages(child.stdout).unpack()) == _NEXT:
                        _write(child.stdin, [*islice(items, 1)])
                    else:
                        outcome = message
        finally:
            child.kill()
    if outcome is None:
        raise SnapshotFailed(f"the process of the engine ended with status {child.wait()}")
    kind, *details = outcome
    if kind:
        raise {"damage": CorruptData, "full": NoRoom, "disk": StorageError, "bug": InvariantViolation}[kind](*details)
    result: T = details[0]
    return result


def _write(pipe: IO[bytes], message: object) -> None:
    pipe.writelines(_pieces(message, msgpack.Packer(default=_encode)))
    pipe.flush()


def _pieces(value: object, packer: msgpack.Packer) -> Iterator[bytes]:
    """Pack lists element by element: packing all chunks at once would hold the interpreter's lock for long."""
    if isinstance(value, list):
        yield packer.pack_array_header(len(value))
        value.reverse()
        while value:
            yield from _pieces(value.pop(), packer)
    else:
        yield packer.pack(value)


def _encode(value: Any) -> msgpack.ExtType:
    if isinstance(value, Configuration):
        return msgpack.ExtType(0, value.encode())
    if isinstance(value, Keyring):
        return msgpack.ExtType(_KEYRING_CODE, msgpack.packb(value.keys, default=_encode))
    if isinstance(value, Iterator):
        return msgpack.ExtType(_ITERATOR_CODE, b"")
    if callable(value):
        return msgpack.ExtType(_JOB_CODE, bytes([_JOBS.index(value)]))
    content = {field.name: getattr(value, field.name) for field in fields(value)}
    return msgpack.ExtType(_VALUES.index(type(value)), msgpack.packb(content, default=_encode))


def _decode(code: int, data: bytes) -> object:
    if code == _KEYRING_CODE:
        return Keyring(msgpack.unpackb(data, ext_hook=_decode), secrets.token_bytes)
    if code == _JOB_CODE:
        return _JOBS[data[0]]
    if code == _ITERATOR_CODE:
        return _items_of_parent()
    return _VALUES[code](**msgpack.unpackb(data, ext_hook=_decode)) if code else Configuration.decode(data)


def _messages(pipe: Any) -> Any:
    # A buffered read would wait for more bytes than the message has.
    return msgpack.Unpacker(pipe.raw, ext_hook=_decode, read_size=65536)


_replies: Final[SimpleQueue[list[Any]]] = SimpleQueue()  # in the child


def _items_of_parent() -> Iterator[Any]:
    while True:
        _write(sys.stdout.buffer, _NEXT)
        if not (reply := _replies.get()):
            return
        yield reply.pop()


def _read_replies() -> None:
    """Pass on what the node sends, and exit when it has ended."""
    try:
        for reply in _messages(sys.stdin.buffer):
            _replies.put(reply)
    finally:
        os._exit(1)


def serve_job(make_engine: Callable[..., StorageEngine]) -> None:
    """Run the job of this child process, and exit."""
    # Terminals and supervisors signal all processes of a node, and the node still commits while it stops.
    for ignored in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(ignored, signal.SIG_IGN)
    gc.disable()
    try:
        number, *arguments = _messages(sys.stdin.buffer).unpack()
        threading.Thread(target=_read_replies, daemon=True).start()
        outcome: object = ("", _JOBS[number](*arguments, make_engine(sys.argv[1], *map(int, sys.argv[2:]))))
    except CorruptData as error:
        outcome = ("damage", error.path, error.offset, error.reason.partition(": ")[2])
    except StorageError as error:
        outcome = ("full" if isinstance(error, NoRoom) else "disk", error.operation, error.path, error.reason)
    except Exception:  # stops the node
        outcome = ("bug", f"a job of the engine failed: {traceback.format_exc()}")
    with contextlib.suppress(BrokenPipeError):  # the node has ended
        _write(sys.stdout.buffer, outcome)
    os._exit(0)
