"""What the actions, clients and monitors of one seed share, and how they are registered."""

import threading
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from raftkv.client.sync import KVClient
from tests.tools.rehearsal.cluster import Cluster
from tests.tools.rehearsal.cluster_setup import Setup
from tests.tools.rehearsal.journal import Journal, counted
from tests.tools.rehearsal.ledger import Batch, Ledger


@dataclass(kw_only=True)
class Rehearsal:
    """One running seed.

    :ivar random: for the operator's thread only.
    :ivar client: the operator's, with all rights.
    :ivar base: keys that exist from the start to the end.
    :ivar bulk: the keys of the last bulk load, unless they were deleted.
    :ivar backup: file name of the last backup that the archive continues.
    :ivar levels: bytes of memory and disk that each node used with only the base and the clients' keys.
    :ivar watched: for each watch of a protocol, the revision after which it began, and those of its events.
    """

    cluster: Cluster
    journal: Journal
    random: Random
    client: KVClient
    base: Batch
    bulk: Batch | None = None
    backup: str | None = None
    levels: dict[str, tuple[int, int]] = field(default_factory=dict)
    watched: dict[str, list[list[int]]] = field(default_factory=dict)
    ledger: Ledger = field(default_factory=Ledger)
    ending: threading.Event = field(default_factory=threading.Event)

    def spawn(self, function: Callable[..., object], *arguments: object) -> None:
        """Call a function with this object and more arguments in a thread. An exception is a fault."""

        def run() -> None:
            try:
                function(self, *arguments)
            except Exception:
                if not self.ending.is_set():
                    self.journal.fault(f"{function.__name__} has failed", traceback.format_exc())

        threading.Thread(target=run, daemon=True).start()

    def pause(self, seconds: float) -> bool:
        """Wait, and return whether the rehearsal continues."""
        return not self.ending.wait(seconds)


Step = Callable[[Rehearsal], None]

ACTIONS: dict[str, tuple[Step, Callable[[Setup], object]]] = {}
BACKGROUND: list[Step] = []


def action(needs: Callable[[Setup], object] = lambda setup: True) -> Callable[[Step], Step]:
    """Register an operator's action under the name of its function.

    :param needs: returns whether a cluster allows it.
    """

    def register(function: Step) -> Step:
        ACTIONS[function.__name__] = function, needs
        counted(f"action: {function.__name__}")
        return function

    return register


def background(function: Step) -> Step:
    """Register a function that runs in its own thread from the start of the clients on."""
    BACKGROUND.append(function)
    return function
