"""Generates load with the blocking Python client of each system, which many threads share.

For raftkv this is :class:`raftkv.client.sync.KVClient`. For etcd it is ``grpcio``'s blocking channel with prepared
messages, which is less work than any etcd client does.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from benchmarks.load.grpc import body
from raftkv.cli.bench.client_load import ResponseRecorder
from raftkv.cli.bench.generator_process import LocalMonitor
from raftkv.cli.bench.load import Load

Call = Callable[[bytes], object]

_CHECK_SECONDS: Final = 0.02


def run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    """Run a load: each thread makes its next call after the response to the previous one."""
    mix = load.mix()
    is_over = False

    def work(put: Call, get: Call, error_class: type[Exception]) -> None:
        while not is_over:
            call = get if next(mix) else put
            key = next(recorder.keys)
            sent = time.perf_counter()
            try:
                call(key)
            except error_class:
                recorder.answered(sent, "error")
            else:
                recorder.answered(sent)

    with {"raftkv": _raftkv, "grpc": _etcd}[load.protocol](load) as calls:
        recorder = ResponseRecorder(load, LocalMonitor(begun))  # the warm-up begins after the client's imports
        threads = [threading.Thread(target=work, args=calls) for _ in range(load.outstanding)]
        for thread in threads:
            thread.start()
        while recorder.is_running:  # only this thread checks the time, so the warm-up ends once
            time.sleep(_CHECK_SECONDS)
        is_over = True
        for thread in threads:
            thread.join()
    return recorder.finish().figures()


@contextmanager
def _raftkv(load: Load) -> Iterator[tuple[Call, Call, type[Exception]]]:
    from raftkv.client import RaftKVError
    from raftkv.client.sync import KVClient

    value_of = load.values()
    urls = [f"{'https' if load.tls else 'http'}://{address}" for address in load.addresses]
    with KVClient(urls, ca=load.ca_file, token=load.token, namespace=load.namespace) as client:
        yield lambda key: client.set(key, value_of(key)), client.get_bytes, RaftKVError


@contextmanager
def _etcd(load: Load) -> Iterator[tuple[Call, Call, type[Exception]]]:
    import grpc

    value_of = load.values()
    if load.ca_file:
        channel = grpc.secure_channel(load.addresses[0], grpc.ssl_channel_credentials(Path(load.ca_file).read_bytes()))
    else:
        channel = grpc.insecure_channel(load.addresses[0])
    metadata = (("token", load.token),) if load.token else None
    with channel:
        put = partial(channel.unary_unary("/etcdserverpb.KV/Put"), metadata=metadata)  # bytes in, bytes out
        get = partial(channel.unary_unary("/etcdserverpb.KV/Range"), metadata=metadata)
        yield lambda key: put(body("put", key, value_of(key))), lambda key: get(body("get", key, b"")), grpc.RpcError
