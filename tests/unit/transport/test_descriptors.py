"""How file descriptors are divided."""

import resource

from twisted.trial.unittest import SynchronousTestCase

from raftkv.transport import descriptors
from raftkv.transport.descriptors import ConnectionQuota, descriptors_for, raise_limit


class LimitTests(SynchronousTestCase):
    """The limit of open files."""

    def limits(self, soft: int, hard: int) -> list[tuple[int, int]]:
        """Pretend that these are the limits; return those that are set."""
        made: list[tuple[int, int]] = []
        self.patch(descriptors.resource, "getrlimit", lambda _: (soft, hard))
        self.patch(descriptors.resource, "setrlimit", lambda _, limits: made.append(limits))
        return made

    def test_raised(self) -> None:
        """The soft limit is raised to what is needed, as far as the hard one goes, and never lowered."""
        unlimited = resource.RLIM_INFINITY
        for soft, hard, made, result in (
            (1024, 4096, [(4096, 4096)], 4096),
            (1024, 100_000, [(20_000, 100_000)], 20_000),
            (1024, unlimited, [(20_000, unlimited)], 20_000),
            (50_000, 100_000, [], 50_000),
            (256, 256, [], 256),
            (unlimited, unlimited, [], 20_000),
        ):
            done = self.limits(soft, hard)
            self.assertEqual((raise_limit(20_000), done), (result, made))

    def test_hidden_limit(self) -> None:
        """If the system refuses a limit below the hard one, as macOS does, the process gets nearly the highest one."""

        def set_limit(kind: int, limits: tuple[int, int]) -> None:
            if limits[0] > highest:
                raise ValueError("current limit exceeds maximum limit")

        self.limits(256, descriptors.resource.RLIM_INFINITY)
        self.patch(descriptors.resource, "setrlimit", set_limit)
        for highest in (10_240, 256):
            self.assertTrue(0.87 * highest < raise_limit(20_000) <= highest)


class QuotaTests(SynchronousTestCase):
    """The descriptors that remain for clients."""

    def test_enough(self) -> None:
        """If all descriptors that are asked for are there, a port can have all of its connections."""
        self.assertGreaterEqual(ConnectionQuota.of_process(descriptors_for(12_000)).port_limit, 12_000)

    def test_few(self) -> None:
        """Files and peers come first; a few clients are served in any case."""
        self.assertEqual(ConnectionQuota.of_process(256).limit, 256 - 128 - 32)
        self.assertGreater(ConnectionQuota.of_process(64).port_limit, 0)

    def test_one_port(self) -> None:
        """The clients of one port leave some places to those of the other."""
        quota = ConnectionQuota.of_process(256)
        for _ in range(quota.port_limit):
            quota.opened()
        self.assertFalse(quota.is_full)
        self.assertTrue(quota.has_room())
