"""The kinds of runs that the command line offers. They are not in ``__main__``, which a worker cannot import."""

from collections.abc import Callable
from dataclasses import replace

from tests.simulator.discovery_simulation import run_discovery_seed
from tests.simulator.features import FEATURES
from tests.simulator.image_simulation import run_image_seed
from tests.simulator.kubernetes.kubernetes_simulation import run_kubernetes_seed
from tests.simulator.outcome import Outcome
from tests.simulator.rollout_simulation import run_rollout_seed
from tests.simulator.semaphore_simulation import run_semaphore_seed
from tests.simulator.settings_simulation import run_settings_seed
from tests.simulator.sharing_simulation import run_sharing_seed
from tests.simulator.shrinking import COMPLETE, Reduction
from tests.simulator.simulation import run_seed
from tests.simulator.transfer_simulation import run_transfer_seed

Run = Callable[..., Outcome]  #: runs a seed, see :func:`run_seed`

#: Runs of another kind, by flag, with its help.
SCENARIOS: dict[str, tuple[Run, str]] = {
    "discovery": (run_discovery_seed, "only found clusters, through an unreliable source"),
    "kubernetes": (run_kubernetes_seed, "only send the traffic of Kubernetes, and check the guarantees of etcd's API"),
    "rollouts": (run_rollout_seed, "only let a tool replace machines by their readiness"),
    "semaphores": (run_semaphore_seed, "only let Python clients compete for a semaphore"),
    "settings": (run_settings_seed, "only let Python clients follow settings through typos and refusals"),
    "transfers": (run_transfer_seed, "only let Python clients update several keys, and write under locks"),
    "sharing": (run_sharing_seed, "only let Python clients divide partitions with share()"),
    "images": (run_image_seed, "only let copies of a Python client's memory image write"),
}


def run_any_seed(seed: int, *, keep_trace: bool = False, reduction: Reduction = COMPLETE) -> Outcome:
    """Simulate a mixed seed. Every second one is instead a scenario, or gets a feature that no mixed seed draws."""
    others = [*SCENARIOS, *(name for name, feature in FEATURES.items() if not feature.SHARE)]
    name = others[seed // 2 % len(others)] if seed % 2 else ""
    if name in SCENARIOS:
        run, _ = SCENARIOS[name]
        return replace(run(seed, keep_trace=keep_trace, reduction=reduction), features=(name,))
    return run_seed(seed, features=[name] if name else [], keep_trace=keep_trace, reduction=reduction)


KINDS: dict[str, tuple[Run, str]] = {
    **SCENARIOS,
    "all": (run_any_seed, "give every feature and each of these simulations a share of the seeds"),
}
