"""Overloads a simulated node, whose own work takes no time.

The requests of a flood exist only for the node's rule for overload. That rule then refuses those of the real clients,
and the checks of a run verify that they have no effect.
"""

from functools import partial
from typing import Any, Final

from raftkv.access.overload import overload_error
from raftkv.errors import Overloaded
from raftkv.interfaces import Command
from raftkv.kvstore import commands
from tests.simulator.checkers import Violation
from tests.simulator.ports.node_connections import NodeConnections

_REQUESTS: Final = 200  # that are pending, and that arrive in each step
_WAITED_SECONDS: Final = 1.0
_STEPS: Final = 20
_STEP_SECONDS: Final = 0.1
LONGEST_SECONDS: Final = 3.0  #: of a flood, also on a node whose clock is slow


def flood(node: NodeConnections) -> None:
    """Let many requests wait at a node for two seconds."""
    overload = node.ports.authorizer.overload
    for step in range(_STEPS):
        node.clock.callLater(step * _STEP_SECONDS, overload.refuses, None, _REQUESTS, _WAITED_SECONDS)
    end = partial(overload.end, overload.begin(_REQUESTS), _REQUESTS, is_write=True, is_success=False)
    node.clock.callLater(_STEPS * _STEP_SECONDS, end)


def is_refusal(command: Command, outcome: Any) -> bool:
    """Return whether an outcome is the refusal of an overloaded node.

    :raises Violation: the command has to pass.
    """
    is_refused = isinstance(outcome, Overloaded) and str(outcome) == str(overload_error())
    if (
        is_refused
        and command
        and commands.innermost(command)[0] in (commands.KEEPALIVE, commands.REVOKE, commands.UNLOCK, commands.DELETE)
    ):
        raise Violation("needless refusal", f"an overloaded node refuses {command}")
    return is_refused
