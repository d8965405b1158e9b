"""The settings of property-based tests, with which each run tries the same examples."""

from typing import Any

from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

# Hypothesis also draws the literals of all imported modules, which depend on the tests that ran before in a process.
providers.is_local_module_file = lambda path: False


def seeded(max_examples: int, **more: Any) -> settings:
    """Return the settings of a test. The checks of health are left out, since they measure time."""
    return settings(
        max_examples=max_examples,
        derandomize=True,
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
        **more,
    )
