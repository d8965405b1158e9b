"""One run of ``raftkv bench``: check for existing keys, run the load, delete the keys, and print the results.

The load runs in its own process (:mod:`raftkv.cli.bench.generator_process`). This process follows leader changes, and
deletes the keys also after a signal.
"""

import signal
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from types import FrameType
from typing import Final, NoReturn
from urllib.parse import urlsplit

import click

from raftkv.cli.bench.generator_process import Begun, GeneratorFailed, GeneratorProcess
from raftkv.cli.bench.load import Load
from raftkv.cli.bench.load_target import LeaderPoller, LoadTarget, NoAddress, address_of, delete_load_keys, target_of
from raftkv.cli.bench.measurements import LeaderChange, LoadResults
from raftkv.cli.bench.socket_load import history_at
from raftkv.cli.bench_output import BenchOutput, BenchPlan, size
from raftkv.cli.client_calls import ClusterCalls
from raftkv.cli.node_probes import node_at
from raftkv.client import Member, NotReached, UnexpectedAnswer
from raftkv.client.sync import KVClient
from raftkv.errors import NoLeader, RaftKVError, TooLarge

_FILL_OUTSTANDING: Final = 64
_FILL_BYTES: Final = 4 * 1024 * 1024  # of all outstanding values while the keys are written
_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_UNAUTHORISED: Final = (401, 403)
_TLS_MODES: Final = ("required", "migrating")
_NOT_FOUND: Final = 404
_CONNECT_SECONDS: Final = 3.0


class _Abandoned(Exception):
    """A second signal arrived, and the remaining keys are not deleted."""


class BenchRun:
    """One run of a plan.

    :param over_http: the plan to use if the leader's advertised address cannot be reached; ``None`` to fail then.
    """

    def __init__(self, plan: BenchPlan, calls: ClusterCalls, over_http: BenchPlan | None = None) -> None:
        self._over_http = over_http
        self._calls = calls
        self._plan = plan
        self._output = BenchOutput(plan)
        self._results = LoadResults()
        self._generator: GeneratorProcess | None = None
        self._signals: list[int] = []
        self._is_cut_short = False
        self._began = 0.0

    def run(self) -> int:
        """Run all steps; return the exit status.

        :raises click.ClickException: the run is not possible; keys written so far have been deleted.
        """
        plan = self._plan
        with self._asking() as (client, target):
            self._refuse_what_exists(client)
            self._output.introduce(target)
            with self._signals_noted():
                swept = self._load_and_sweep(client, target)
        self._output.finish(target, self._results, deleted=swept, is_interrupted=self._is_cut_short)
        if self._signals:
            return 128 + self._signals[0]
        return 1 if self._results.error_count or (swept is None and not plan.keeps) else 0

    def clean(self) -> int:
        """Only delete the keys of an earlier run; return the exit status."""
        with self._asking() as (client, _), self._signals_noted():
            swept = self._sweep(client)
        self._output.cleaned(swept)
        if self._signals:
            return 128 + self._signals[0]
        return 0 if swept is not None else 1

    # -- before ----------------------------------------------------------------------------------------------------

    @contextmanager
    def _asking(self) -> Iterator[tuple[KVClient, LoadTarget]]:
        """Find the leader; return a client that knows all members."""
        plan = self._plan
        try:
            with self._calls.client(follow_leader=False) as first:
                target = target_of(first.cluster())
                if plan.via != "http" and plan.load.tls and first.status().raw.get("tls_mode") not in _TLS_MODES:
                    # A proxy has added TLS to the HTTP port only.
                    self._plan = replace(plan, load=replace(plan.load, tls=False))
            target.address(plan.via)  # raises if the cluster knows none
            verified = self._verified(target)
            target = verified if verified.has_address(plan.via) else self._forwarded(target)
            with self._client(target) as client:
                yield client, target
        except NoAddress as error:
            raise click.ClickException(f"{error}; try another --via") from None
        except RaftKVError as error:
            _complain(error, plan.addresses)

    def _client(self, target: LoadTarget, **settings: float) -> KVClient:
        return self._calls.client(all_members=not target.forwarded, follow_leader=not target.forwarded, **settings)

    def _verified(self, target: LoadTarget) -> LoadTarget:
        """Return the cluster without the advertised addresses that do not lead to it from here."""
        calls, plan, history = self._calls, self._plan, self._calls.history_id

        def checked(member: Member) -> Member:
            if not address_of(member, plan.via):
                return member
            if plan.via == "http":
                url = f"{calls.scheme}://{member.http_addr}"
                is_ours = url in calls.urls or (history and node_at(url, calls.settings) == (member.id, history))
            else:
                is_ours = history and history_at(member.rpc_addr, plan.load, _CONNECT_SECONDS) == history
            return member if is_ours else replace(member, http_addr="", rpc_addr="")

        with ThreadPoolExecutor(len(target.members)) as threads:
            return replace(target, members=tuple(threads.map(checked, target.members)))

    def _forwarded(self, target: LoadTarget) -> LoadTarget:
        """Change to HTTP at a given address, whose node forwards requests to the leader."""
        if self._calls.is_control:
            raise click.ClickException(f"the address of the leader {target.leader} is not verified; give it with -a")
        if self._over_http is None:
            raise click.ClickException(
                f"the leader {target.leader} cannot be reached at {target.address(self._plan.via)}, "
                "or does not show there that it belongs to this cluster; "
                "use --via http, which also works through a forwarded port"
            )
        self._plan, self._output = self._over_http, BenchOutput(self._over_http)
        node = self._calls.connect()
        node.close()
        url = urlsplit(node.url)
        default_port = "" if url.port else ":443" if url.scheme == "https" else ":80"
        return replace(target, forwarded=url.netloc + default_port)

    def _refuse_what_exists(self, client: KVClient) -> None:
        plan = self._plan
        prefix = plan.load.prefix
        count = 0 if plan.overwrites else client.count(prefix=prefix)
        if count:
            what = f"{count:,} keys exist" if count > 1 else "a key exists"
            raise click.ClickException(
                f"{what} with the prefix {prefix!r}. Choose another --prefix, or delete the keys of an earlier run "
                "with --clean; --overwrite overwrites and deletes such keys."
            )

    @contextmanager
    def _signals_noted(self) -> Iterator[None]:
        """Let signals end the load but not this process, which has to delete the keys."""
        # Ignored signals stay ignored, as nohup requires.
        heeded = [number for number in _SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
        before = {number: signal.signal(number, self._on_signal) for number in heeded}
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        self._signals.append(number)
        if self._generator is not None:
            if len(self._signals) == 1:
                self._generator.stop()
            else:
                self._generator.kill()

    # -- the load --------------------------------------------------------------------------------------------------

    def _load_and_sweep(self, client: KVClient, target: LoadTarget) -> int | None:
        """Return how many keys were deleted at the end; ``None`` if they are still there."""
        swept: int | None = None
        try:
            self._probe(client)
            if self._plan.load.operation != "put":
                self._fill(target)
            if not self._signals:
                self._measure(target)
        finally:
            self._is_cut_short = bool(self._signals)
            if not self._plan.keeps:
                swept = self._sweep(client)
        return swept

    def _probe(self, client: KVClient) -> None:
        """Write one key, to detect errors that would affect every request."""
        load = self._plan.load
        try:
            client.set(load.key(0), load.values()(load.key(0)))
        except TooLarge as error:
            # The cluster's message says which of them it is.
            options = f"--value-bytes {load.value_bytes}, --prefix of {len(load.prefix.encode())} bytes"
            raise click.ClickException(f"{options}: {error}") from None

    def _fill(self, target: LoadTarget) -> None:
        """Write every key once, so that it can be read."""
        load = self._plan.load
        outstanding = max(1, min(_FILL_OUTSTANDING, _FILL_BYTES // load.value_bytes))
        filling = replace(
            load,
            generator="native" if self._plan.via == "client" else "closed",
            operation="put",
            rate=0.0,
            outstanding=outstanding,
            connections=min(load.connections, outstanding),
            requests=load.keys,
        )
        self._output.filling(load.keys, size(load.value_bytes))
        errors: Counter[str] = Counter()
        began = time.monotonic()
        with self._running(filling, target) as generator:
            for news in generator.events():
                if not isinstance(news, Begun):
                    errors.update(news.measured.errors)
        if errors and not self._signals:
            counts = ", ".join(f"{count:,} {code}" for code, count in errors.most_common())
            raise click.ClickException(f"not all keys could be written before the reads: {counts}")
        self._output.filled(time.monotonic() - began)

    def _measure(self, target: LoadTarget) -> None:
        results = self._results
        client = self._client(target, timeout=3.0, attempt_timeout=1.0)
        self._began = time.monotonic() + self._plan.load.warmup_seconds
        with client, self._running(self._plan.load, target) as generator:
            watch = LeaderPoller(
                client, target, lambda now: self._leader_changed(generator, replace(now, forwarded=target.forwarded))
            )
            watch.start()
            try:
                has_begun = False
                for news in generator.events():
                    if isinstance(news, Begun):
                        has_begun = True
                        self._began = time.monotonic()
                    elif has_begun:
                        results.add(news.measured)
                        self._output.progress(results)
            finally:
                watch.stop()

    @contextmanager
    def _running(self, load: Load, target: LoadTarget) -> Iterator[GeneratorProcess]:
        """Run a generator; it is not an error if it ends early after a signal."""
        via = self._plan.via
        addressed = replace(load, addresses=(target.address(via),), others=target.others(via))
        generator = self._generator = GeneratorProcess(addressed)
        if self._signals:  # the signal arrived before the generator existed
            generator.stop()
        try:
            yield generator
        except GeneratorFailed as error:
            if not self._signals:
                raise click.ClickException(f"the load on {target.leader} failed: {error}") from None
        finally:
            self._generator = None
            generator.close()

    def _leader_changed(self, generator: GeneratorProcess, target: LoadTarget) -> None:
        """Record the change, and redirect the load; called in another thread."""
        seconds = time.monotonic() - self._began
        self._results.changes.append(LeaderChange(seconds=seconds, leader=target.leader, term=target.term))
        if self._plan.via != "client" and not target.forwarded:
            target = self._verified(target)
            try:
                generator.redirect([target.address(self._plan.via)], target.others(self._plan.via))
            except NoAddress:
                return  # the load stays on the old leader, which forwards requests

    # -- afterwards ------------------------------------------------------------------------------------------------

    def _sweep(self, client: KVClient) -> int | None:
        """Delete the keys of the load; return how many, or ``None`` if that failed or was interrupted."""
        known = len(self._signals)

        def deleted(count: int) -> None:
            if len(self._signals) > max(known, 1):
                raise _Abandoned

        prefix = self._plan.load.prefix
        self._output.sweeping()
        try:
            return delete_load_keys(client, prefix, deleted)
        except _Abandoned:
            reason = "the clean-up was interrupted"
        except RaftKVError as error:
            reason = f"the clean-up failed: {error} ({error.code})"
        self._output.complain(f"{reason}; delete the remaining keys with: {self._plan.cleaning_command()}")
        return None


def _complain(error: RaftKVError, addresses: Sequence[str]) -> NoReturn:
    """Report why the cluster cannot be used.

    :param addresses: of the nodes that were tried.
    """
    where = " or ".join(addresses)
    if isinstance(error.__cause__ or error, NoLeader):
        raise click.ClickException(
            f"the cluster has no leader: there is an election, or too many nodes are down ({error.code})"
        ) from None
    if isinstance(error.__cause__, NotReached):
        raise click.ClickException(
            f"no node answers at {where}: {error.__cause__}; give the HTTP addresses of nodes with -a"
        ) from None
    if isinstance(error, UnexpectedAnswer) and error.status == _NOT_FOUND:
        raise click.ClickException(f"the server at {where} is not raftkv: {error}") from None
    if isinstance(error, UnexpectedAnswer) and error.status in _UNAUTHORISED:
        raise click.ClickException(f"the cluster refused access: {error} ({error.code})") from None
    raise error
