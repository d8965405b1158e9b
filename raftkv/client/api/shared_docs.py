"""The parts of docstrings that are the same in all flavours, for the classes and methods that each flavour defines."""

from collections.abc import Callable
from inspect import cleandoc
from typing import Final

_CAMPAIGN: Final = """
The client's writes in ``work``, and in the tasks that it starts, are fenced with the leadership. They stay fenced
after its end, unless ``lead`` has returned the result of ``work`` after a confirmed resignation.

It campaigns again if an operator releases the leadership or revokes its lease, and after an outage longer than ``ttl``,
a full cluster or quota, a revoked token or role, or a recovery from the loss of the majority. Closing the client stops
it too, but the next leader then waits for ``ttl``.
"""

LEAD: Final = f"""
``Compacted`` also repeats ``work``; errors that neither time nor an operator can end are raised. If a permission is
missing at the start, it waits until you grant it.
{_CAMPAIGN}"""

RUN: Final = f"""
The pause before the next campaign is at most eight seconds. Wrong credentials and missing permissions are retried too,
even at the start. But ``SystemExit``, as from ``sys.exit()``, ends ``run`` for good, while the process continues.
{_CAMPAIGN}
A stop waits for ``work`` without a limit, except that Twisted's client waits for up to ten seconds. In an outage,
resigning and closing the client can each take up to two more seconds. A cancellation ends that wait; if one has ended
the block, a further one does so only after ten seconds.
"""

EVERY: Final = """
In a failure, it behaves like :meth:`run`. But ``sys.exit()`` in a job only ends that run, as a success with status 0.
A job that kills its process is repeated, and so kills each worker in turn. A run is never cancelled for taking too
long. If it lasts longer than its period, the logger ``raftkv.client`` warns, and repeats that after each further
period, at most once a minute.

With a zone of ``zoneinfo`` or pytz, ``at`` follows summer time. If you change ``at`` after the day's run, the job does
not run again that day. But if you move a job from 23:00 to 02:00 and deploy at noon, it runs at once, since that day's
run counts as missed.

If you have started ``settings`` with the same client, a new leader waits until they are current before it first runs
the job. So after an outage, the job sees the stored values. After ten seconds it runs anyway, and the client logs a
warning. If the job then fails because it cannot read them, the process resigns, and does not campaign until it can. The
next leader repeats the run.

If the account cannot write the key ``NAME``, the job is repeated. An interrupted run stays ``running`` in
``NAME.last-run`` until the next leader repeats it. A clock that is behind does not cause a run to be repeated. If the
value of ``NAME`` is a future time or is not a number, no run starts, and the leader logs a warning. Do not use this to
pause a job, because a run that is already under way overwrites ``NAME`` when it ends.
"""

SHARE: Final = """
The worker outlasts what ``run`` outlasts, and stops like it. It needs the rights ``read``, ``write`` and ``lock`` on
the prefix ``elections/PREFIX``. A name has at most 200 bytes, and must not begin with ``workers/``.

At the third failure of a partition within ten minutes, the worker rests for six times ``ttl``: it keeps the partitions
that run, and takes only those that no other worker can. ``sys.exit()`` in the function stops the whole worker.

All partitions of a worker have one lease. So ``lost`` and ``when_lost`` report only the end of that lease. If an
operator releases one partition, the function is stopped as usual, and its writes are refused. If it hangs, the
partition starts again within ten seconds. After a lost lease, the worker returns only when all functions have ended.
"""

CLIENT: Final = """
Calling ``lock``, ``lease``, ``register``, ``share``, or an election's ``campaign``, ``run`` or ``every`` sends nothing.
If you neither use the result in a block nor start it, Python shows a ``RuntimeWarning``. Most calls raise an error at
their start if the credentials are wrong or a permission is missing; those with ``start_within`` keep trying instead.
An argument of the wrong type raises ``TypeError``, as usual.

A client can be created before a fork. In the child:

- A held lock, lease or leadership counts as lost. The parent keeps it, even if the child leaves the block or calls
  ``release()``. It fences only writes that pass ``lock=``. A lock or lease that was not acquired yet can be acquired.
- ``share``, or an election's ``run`` or ``every``, stays the parent's; ``start()`` begins the child's own.
- A watch continues at the same position with its own connection.
- The first read fills a blocking cache or ``settings`` again; without ``start_within``, it can wait and fail like a
  call. With asyncio or Twisted, call ``await cache.start()``. ``on_change`` is not called until the cache is filled.
- If an event loop of asyncio was running, start a new one with ``asyncio.run``. If Twisted's reactor was running,
  Twisted's clients fail with a ``RuntimeError``; use the blocking client, or spawn the process.
"""


def with_doc[T](text: str) -> Callable[[T], T]:
    """Return a decorator that appends a text to a docstring."""

    def append(documented: T) -> T:
        documented.__doc__ = f"{cleandoc(documented.__doc__ or '')}\n{text}"
        return documented

    return append
