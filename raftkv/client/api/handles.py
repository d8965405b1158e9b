"""The base classes of clients, and of the objects that they return, such as watches and locks.

Each flavour (``aio``, ``deferred``, ``sync``) has its own class for each of them: a list of methods, which the
flavour's decorator makes of the coroutines of a *program* (see :mod:`raftkv.client.recipes`). Methods that do
not wait are defined here.
"""

import inspect
import os
import re
import socket
import ssl
from annotationlib import Format
from collections.abc import Awaitable, Callable, ItemsView, Iterable, Iterator, KeysView, ValuesView
from datetime import time, timedelta
from functools import partial, update_wrapper
from random import Random
from typing import Any, ClassVar, Concatenate, Final, Protocol, Self, get_args, overload

from raftkv.client.api.calls import Calls
from raftkv.client.api.environment import client_keywords
from raftkv.client.api.unstarted import warn_unless_started
from raftkv.client.fences.fencing import Scope
from raftkv.client.host.call_hook import OnCall
from raftkv.client.model import Fence, FenceLike
from raftkv.client.recipes.assignment import checked_partitions
from raftkv.client.recipes.cache_program import CacheProgram, OnChange
from raftkv.client.recipes.lead_program import CandidateProgram, LeadProgram
from raftkv.client.recipes.lease_program import LeaseKeeper, LeaseProgram
from raftkv.client.recipes.lock_program import CampaignProgram, ElectionProgram, LockProgram, ObserveProgram
from raftkv.client.recipes.periodic_program import PeriodicProgram, Schedule
from raftkv.client.recipes.record_mapping import CacheSnapshot, RecordMapping
from raftkv.client.recipes.settings_program import SettingsProgram
from raftkv.client.recipes.share_program import ShareProgram
from raftkv.client.recipes.watch_program import WatchProgram
from raftkv.client.results import Record
from raftkv.client.routing.client_credentials import ClientCredentials, SecretSource
from raftkv.client.routing.discovered_route import ClientSource, Discovery, client_source
from raftkv.client.routing.policy import RetryPolicy, time_limit
from raftkv.client.sending.call_runner import CallRunner
from raftkv.client.sending.http_call import Core
from raftkv.client.sending.reporting import ClientCounters, WriteLine, write_to_logging
from raftkv.client.sending.runtime import Runtime
from raftkv.common.tls import ClientTls, FilePath

#: For the fixtures: called for each new HTTP client.
RUNNER_OBSERVERS: Final[list[Callable[[CallRunner], None]]] = []


class Method[**P, T](Protocol):
    """A function in a class. Unlike mypy and pyright, ty binds a ``Callable`` to the instance only if it is a dunder.

    pyright ignores ``__get__`` when it matches a protocol, such as that of ``closing``, and needs ``__call__`` there.
    """

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    def __get__(self, instance: None, owner: type, /) -> Callable[Concatenate[Any, P], T]: ...
    @overload
    def __get__(self, instance: object, owner: type | None = None, /) -> Callable[P, T]: ...


def returns[Program, Made: Handle[Any], **P](
    kind: Callable[[Any, Program], Made], method: Callable[Concatenate[Any, P], Program]
) -> Method[P, Made]:
    """Make a method that returns an object of a flavour, for the program that another method makes.

    :param kind: the class of the object.
    """

    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Made:
        made = kind(self._runner, method(self._program, *args, **kwargs))
        made._operation_prefix = f"{method.__name__}."
        made._cancel_warning = warn_unless_started(made, method.__name__)
        return made

    items = "".join(f"[{each.__name__}]" for each in get_args(kind))
    return documented(call, method, getattr(kind, "__name__", "{}") + items)


def documented[**P, T](call: Callable[Concatenate[Any, P], T], method: Callable[..., Any], result: str) -> Method[P, T]:
    """Give a method the name, documentation and parameters of the one that it is made of.

    :param result: its return type, in which ``{}`` stands for that of ``method``.
    """
    update_wrapper(call, method)
    signature = inspect.signature(method, annotation_format=Format.STRING)
    shown = result.format(re.sub(r"^Awaitable\[(.*)\]$", r"\1", signature.return_annotation))
    call.__signature__ = signature.replace(return_annotation=shown)  # type: ignore[attr-defined]  # functions have it
    return call  # type: ignore[return-value]  # Method's __call__ is that of the bound function


class Handle[Program]:
    """An object of a client's user.

    :param runner: runs the program in the blocking flavour.
    """

    _operation_prefix = ""  # before the names of its methods, for the hook
    _cancel_warning: Callable[[], object] | None = None  # the one for an object that is never started

    def __init__(self, runner: Any, program: Program) -> None:
        self._runner = runner
        self._program = program

    def _use(self) -> Program:
        """Return the program, for a method that starts or closes it."""
        if (cancel := self._cancel_warning) is not None:
            cancel()
            self._cancel_warning = None
        return self._program


class ClosingHandle[Closable: (WatchProgram, ObserveProgram)](Handle[Closable]):
    """An object that is closed when it is garbage collected, so that a loop can be left with ``break``."""

    @property
    def last_heard(self) -> float | None:
        """Seconds since the last message from the cluster; ``None`` before the first.

        Nodes send at least three messages within ``silence``, also without events. If it is larger than that, there may
        be events that have not arrived. Only messages that were read count, so a task has to wait for the next event.
        """
        return self._program.silent_seconds

    def close(self) -> None:
        """Close the connection; iteration ends."""
        self._use().close()

    def __del__(self) -> None:
        if hasattr(self, "_program"):
            self._program.close()


class WatchHandle(ClosingHandle[WatchProgram]):
    """The part of a watch that does not wait."""

    @property
    def revision(self) -> int | None:
        """The revision up to which the watch has returned all events; ``None`` while that is unknown.

        Pass the next revision as ``from_revision`` to continue with another watch. That skips no event, and repeats
        those of a transaction that was returned only in part.
        """
        try:
            return self._program.at_hand[0].revision - 1
        except IndexError:
            return self._program.revision


class CacheHandle(RecordMapping, Handle[CacheProgram]):
    """The part of a cache that does not wait: a mapping from keys without the prefix to text values.

    Each call sees one whole revision. To read several keys at the same revision, use :meth:`snapshot`.
    """

    def __init__(self, runner: Any, program: CacheProgram) -> None:
        Handle.__init__(self, runner, program)
        self.prefix = program.prefix

    @property
    def revision(self) -> int:
        """The revision up to which the cache has all changes."""
        return self._program.revision

    @property
    def last_heard(self) -> float | None:
        """Seconds since the last message from the cluster, which is the maximum age of the data; ``None`` before the
        start and after the end. It is infinite until a cache with ``start_within`` has reached a leader.
        """
        return self._program.silent_seconds

    @property
    def is_current(self) -> bool:
        """Whether the cache follows the cluster: a leader has filled it, and ``last_heard`` is at most five seconds.

        It is false while the cache shows a stale copy or its fallback, in an outage or a refusal, and after the end.
        """
        return self._program.is_current

    def get_record(self, key: str | bytes) -> Record | None:
        """Return the record of a key, with its value as bytes and its revisions; ``None`` if it does not exist."""
        return self._program.get_record(key)

    def snapshot(self) -> CacheSnapshot:
        """Return a copy of the present content, a mapping too, which does not change. It has a ``revision``."""
        return self._program.snapshot()

    def records(self) -> list[Record]:
        """Return all records, in the order of their keys."""
        return self.snapshot().records()

    def on_change(self, callback: OnChange) -> Callable[[], None]:
        """Call a function with the events of each change, after it was applied. This keeps the cache running.

        :param callback: called with a tuple of :class:`~raftkv.client.Event`, whose keys have the prefix. It must not
            wait. If it is registered before the start, the first events contain all keys.
        :return: removes the callback.
        """
        return self._program.on_change(callback)

    def keys(self) -> KeysView[str]:
        """Return the keys without the prefix, in order."""
        return self.snapshot().keys()

    def items(self) -> ItemsView[str, str]:
        """Return the keys with their text values, in order."""
        return self.snapshot().items()

    def values(self) -> ValuesView[str]:
        """Return the text values, in the order of their keys."""
        return self.snapshot().values()

    def __iter__(self) -> Iterator[str]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        return self._program.count()

    def __del__(self) -> None:
        if hasattr(self, "_program"):
            self._program.abandon()


class SettingsHandle[T](Handle[SettingsProgram[T]]):
    """The part of typed settings that does not wait."""

    _operation_prefix = "settings."

    def __init__(self, runner: Any, program: SettingsProgram[T]) -> None:
        super().__init__(runner, program)
        self._cancel_warning = warn_unless_started(self, "settings")

    @property
    def current(self) -> T:
        """The latest valid settings: the same object until they change. This sends no request.

        It is read-only, so a mock has to patch it on ``type(settings)``. That affects other settings objects too.

        :raises raftkv.client.StaleCache: without ``fallback``: there is no copy yet, the cluster has refused the client
            for a minute, or no valid value of a stored key is known.
        """
        return self._program.read()

    @property
    def ignored(self) -> dict[str, str]:
        """The reason for each key that does not apply, by the key without the prefix. A reason can show the value."""
        return dict(self._program.ignored)

    @property
    def is_current(self) -> bool:
        """Whether the settings follow the cluster, as for a cache, and ``current`` can be read."""
        return self._program.is_current

    def __del__(self) -> None:
        if hasattr(self, "_program"):
            self._program.stop()


class LeaseHandle(Handle[LeaseProgram]):
    """The part of a lease that does not wait. A call that takes a lease also accepts this object."""

    @property
    def _keeper(self) -> LeaseKeeper:
        """Sends the keepalives; a lock on this lease reads it."""
        return self._program.kept

    @property
    def id(self) -> int:
        """The ID of the lease."""
        return self._program.kept.id

    @property
    def ttl(self) -> float:
        """The time to live after each keepalive, in seconds."""
        return self._program.kept.ttl

    @property
    def remaining(self) -> float:
        """Seconds for which the lease certainly exists."""
        return self._program.kept.remaining_seconds

    @property
    def lost(self) -> bool:
        """Whether the lease may have ended. Once true, it stays true."""
        return self._program.kept.is_lost

    def __del__(self) -> None:
        if hasattr(self, "_program"):
            self._program.forget()


class LockHandle(Handle[LockProgram]):
    """The part of a lock or a leadership that does not wait."""

    @property
    def token(self) -> int:
        """The fencing token: a revision that is larger than the token of every previous holder."""
        return self._program.taken.token

    @property
    def fence(self) -> Fence:
        """Makes a write conditional on this lock. Calls that take a fence also accept this object."""
        return self._program.fence

    @property
    def lease(self) -> int:
        """The ID of the lease that holds the lock."""
        return self._program.taken.lease

    @property
    def remaining(self) -> float:
        """Seconds for which the lock is certainly held."""
        return self._program.keeper.remaining_seconds

    @property
    def lost(self) -> bool:
        """Whether the lock may have another holder. Once true, it stays true."""
        return self._program.keeper.is_lost

    def _new_scope(self) -> Scope:
        """Make the scope of a ``with`` block."""
        return Scope(self._runner, "a 'with' block", is_shared=self._program.is_shared)

    def _exit_scope(self, scope: Scope | None = None) -> None:
        """End the fence of a ``with`` block in the caller's context."""
        if (scope := scope or self._program.scope) is not None and not scope.exit():
            self._runner.reporter.unfenced_block(scope.fence[0].decode())

    def __del__(self) -> None:
        if hasattr(self, "_program"):
            self._program.forget()


class LeadershipHandle(LockHandle):
    """The part of a leadership that does not wait."""

    _operation_prefix = "campaign."


class CandidateHandle(Handle[CandidateProgram]):
    """The part of a candidate that does not wait."""

    def __init__(self, runner: Any, program: CandidateProgram, verb: str = "run") -> None:
        """:param verb: the method that returns it."""
        super().__init__(runner, program)
        self._operation_prefix = f"{verb}."
        self._cancel_warning = warn_unless_started(self, verb)

    @property
    def is_leader(self) -> bool:
        """Whether the function runs in this process, and its leadership is not lost. This sends no request.

        For ``share``, it is whether the worker takes part, with or without a partition.
        """
        return self._program.is_leader


class ElectionHandle(Handle[ElectionProgram]):
    """The part of an election that does not wait."""

    _leadership_class: ClassVar[type[LeadershipHandle]]

    def _campaigning(self, value: str | bytes | None, **options: Any) -> Callable[[], CampaignProgram]:
        return partial(self._program.campaign, socket.gethostname() if value is None else value, **options)

    def _lead[T](
        self, work: Callable[[Any], Awaitable[T] | T], value: str | bytes | None, **options: Any
    ) -> LeadProgram[T]:
        return self._leading(work, self._campaigning(value, **options), "lead")

    def _run(
        self, work: Callable[[Any], object], value: str | bytes | None, verb: str = "run", **options: Any
    ) -> CandidateProgram:
        campaign = self._campaigning(value, **options)
        if not callable(work):
            raise TypeError(f"work: found {work!r}, expected a function that takes the leadership")
        campaign()  # raises here if an argument is invalid
        return CandidateProgram(self._runner, lambda: self._leading(work, campaign, verb))

    def _periodic(
        self, period: float | timedelta, job: Callable[[Any], object], at: time | None, *, has_thread: bool = False
    ) -> Callable[[LeadershipHandle], Awaitable[None]]:
        """Return the coroutine function that ``every`` runs in each term."""
        program = PeriodicProgram(self._runner, self._program.name, Schedule(period, at), job, has_thread=has_thread)
        return lambda leadership: program.serve(leadership, leadership._program)

    def _leading[T](
        self, work: Callable[[Any], Awaitable[T] | T], campaign: Callable[[], CampaignProgram], verb: str
    ) -> LeadProgram[T]:
        what = f"{verb}() of the election {self._program.name.decode()!r}"
        return LeadProgram(
            self._runner, what, work, campaign=campaign, leadership=self._leadership_class, persists=verb != "lead"
        )


class CallsHandle(Handle[Calls]):
    """The part of a client that does not wait."""

    @classmethod
    def from_env(cls, **keywords: Any) -> Self:
        """Make a client from the variables of the ``raftkv`` command, such as ``RAFTKV_ADDRESSES``.

        Under ``raftkv lock`` or ``raftkv elect``, its writes are fenced with ``RAFTKV_LOCK`` if it uses the command's
        namespace, and one of its addresses. That ends when the command has succeeded with the lock held.
        ``lock=False`` ignores the variable. ``lock=True`` requires it, and its fence never ends.

        :param keywords: of the constructor. They have priority over the variables.
        """
        return cls(**client_keywords(os.environ, keywords))

    @property
    def counters(self) -> ClientCounters:
        """How often the client has recovered from a failure. Each recovery is also logged, up to a limit."""
        counters: ClientCounters = self._runner.reporter.counters
        return counters

    def _share(
        self, prefix: str | bytes, partitions: object, work: Callable[[Any, Any], object], **options: Any
    ) -> CandidateProgram:
        if options["label"] is None:
            options["label"] = self._program._label
        make = partial(ShareProgram, self._runner, prefix, checked_partitions(partitions), work, **options)
        return CandidateProgram(self._runner, make)

    # Each flavour overrides it, since returns() cannot carry the type of the model. Editors inherit the docstring.
    def settings[T](
        self, prefix: str | bytes, model: type[T], *, start_within: float | None = 2.0, fallback: T | None = None
    ) -> SettingsHandle[T]:
        """Make typed settings that follow the keys with a prefix, during a ``with`` block or after ``start()``.

        With the prefix ``shop/settings/``, ``current.page_size`` is the value of ``shop/settings/page_size``, or else
        the field's default. An invalid value, or another key with the prefix, is logged and does not apply.

        **Values.** The client tries to read a stored value in these ways, and takes the first result that fits:

        1. JSON, such as ``50``, ``null`` or ``["de", "fr"]``.
        2. Plain text. So ``hello`` equals ``"hello"``, and ``1.10`` stays as it is for a ``str``.
        3. A number such as ``.25``, ``5.``, ``+3`` or ``0x1F``.
        4. A boolean: ``true`` or ``false``, ``on`` or ``off``, ``yes`` or ``no``, ``1`` or ``0``, in any case.

        If the value is a single line, its trailing newline is removed, so ``echo`` can supply it. To keep the newline,
        store a JSON string that ends with one. Spaces are not removed, and a value that has several lines or is only a
        newline stays as it is. A leading byte order mark is ignored. The store itself keeps all bytes.

        **Invalid values.** After an invalid value, a running worker keeps the field's last value. A new worker gets the
        same settings: it goes back to a revision with valid values, and validates each write since then. After
        thousands of writes that takes seconds, during which ``current`` raises or is the fallback.

        If an invalid key had no stored value before, or that history is compacted, a new worker's field has its value
        in ``fallback``. Without one, ``current`` raises until the key is corrected, and running workers log an error.
        A forked worker inherits the last values of its parent.

        A worker checks ignored values again after each change, so such a value takes effect as soon as a change to
        another field makes it valid. Deleting a key resets its field to the default. But if the default would fail a
        check that involves other fields, the field keeps its value until that check passes.

        If a transaction has an invalid value, no worker takes its other changes until that key is corrected or deleted.
        For a new worker, the keys that it has created have no valid value meanwhile. A key that is no field does not
        count as invalid.

        **pydantic.** For a model, pydantic's rules apply: a field's alias is used as its key, and an ``int`` field
        reads ``true`` as 1 unless the model is strict. For a ``dict`` or a nested model in a ``BaseSettings``,
        pydantic-settings merges the stored value with that of the environment.

        Each change builds a new instance, but a field's ``default_factory`` runs once. A ``BaseSettings`` reads the
        environment and ``.env`` again: an edit of that file applies with the next change. While ``.env`` is invalid,
        changes to the settings do not take effect. A variable that matches no field makes the file invalid, unless the
        class has ``extra="ignore"``.

        :param prefix: ends with a separator, such as ``/``.
        :param model: a dataclass, or a model of pydantic 2. Each field needs a default. Its validators run in the
            client's thread or event loop, so they must not wait or use the client. For a ``BaseSettings``, a value from
            the environment counts as a default.
        :param start_within: the longest wait of the start, in seconds. If no leader has responded by then, or the
            client is refused, the settings catch up in the background, and ``current`` raises meanwhile. ``None``: the
            start fails instead.
        :param fallback: an instance of ``model`` that is safe at any time. Until a leader responds, ``current`` has a
            node's stale copy, or else this instance. While the client is refused, it keeps its last values.
        :raises TypeError: a field has no valid default, or that of a dataclass has an unsupported type.
        """
        raise NotImplementedError


class ClientHandle(CallsHandle):
    """The constructor that ``KVClient`` for asyncio and the blocking one share."""

    _runtime_class: ClassVar[Callable[..., Runtime]]

    def __init__(
        self,
        addresses: str | Iterable[str] = (),
        *more_addresses: str,
        discover: str | Discovery | None = None,
        timeout: float | None = 10.0,
        attempt_timeout: float | None = 4.0,
        connect_timeout: float | None = 1.0,
        max_connections: int = 64,
        follow_leader: bool = True,
        tls: ssl.SSLContext | None = None,
        ca: FilePath | None = None,
        cert: FilePath | None = None,
        key: FilePath | None = None,
        user: str | None = None,
        password: SecretSource | None = None,
        token: SecretSource | None = None,
        namespace: str | None = None,
        lock: FenceLike | None = None,
        label: str | None = None,
        on_call: OnCall | None = None,
        random: Random | None = None,
        entropy: Callable[[int], bytes] = os.urandom,
    ) -> None:
        client_tls = ClientTls(tls, ca=ca, cert=cert, key=key)
        runner = make_runner(
            partial(self._runtime_class, tls=client_tls),
            addresses,
            *more_addresses,
            source=client_source(discover, has_tls=bool(tls or ca or cert), ca=ca, cert=cert, key=key),
            timeout=timeout,
            attempt_timeout=attempt_timeout,
            connect_timeout=connect_timeout,
            max_connections=max_connections,
            follow_leader=follow_leader,
            credentials=ClientCredentials(user=user, password=password, token=token, namespace=namespace),
            on_call=on_call,
            random=random,
            entropy=entropy,
            transport=(self._runtime_class, client_tls),
        )
        super().__init__(runner, Calls(runner, lock=lock, label=label))


def add_advertised(client: CallsHandle, urls: Iterable[str]) -> None:
    """Let a client that has had a response fall back on addresses that members advertise, which it verifies."""
    client._runner.core.route.add_advertised(urls)


def make_runner(
    make_runtime: Callable[..., Runtime],
    addresses: str | Iterable[str],
    *more_addresses: str,
    timeout: float | None,
    attempt_timeout: float | None,
    connect_timeout: float | None,
    max_connections: int,
    follow_leader: bool,
    credentials: ClientCredentials,
    random: Random | None,
    entropy: Callable[[int], bytes],
    write: WriteLine = write_to_logging,
    on_call: OnCall | None = None,
    source: ClientSource | None = None,
    transport: tuple[object, ClientTls] | None = None,
    clock: Callable[[], float] | None = None,
) -> CallRunner:
    """Make the runner of a client; the parameters are those of :class:`raftkv.client.KVClient`.

    :param make_runtime: makes the runtime, given ``max_connections`` and ``connect_timeout_seconds``. Can be pickled.
    :param transport: as for :class:`Core`.
    :param clock: as for :class:`Core`.
    :param write: as for :class:`CallRunner`.
    """
    first = [addresses] if isinstance(addresses, str) else addresses
    connect_timeout_seconds = time_limit("connect_timeout", connect_timeout)
    make_core = partial(
        Core,
        [*first, *more_addresses],
        policy=RetryPolicy(
            timeout_seconds=time_limit("timeout", timeout),
            attempt_timeout_seconds=time_limit("attempt_timeout", attempt_timeout),
            connect_timeout_seconds=connect_timeout_seconds,
        ),
        follow_leader=follow_leader,
        credentials=credentials,
        source=source,
        transport=transport,
        clock=clock,
        random=random,
    )
    runner = CallRunner(
        make_core,
        partial(make_runtime, max_connections=max_connections, connect_timeout_seconds=connect_timeout_seconds),
        max_running=max_connections,
        entropy=entropy,
        write=write,
        on_call=on_call,
    )
    for observer in RUNNER_OBSERVERS:
        observer(runner)
    return runner
