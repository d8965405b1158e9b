"""The base class for tests of the Python clients against real processes."""

from collections.abc import Callable
from typing import Any

from tests.functional.processes import FunctionalTestCase, Node
from tests.unit.client.flavour_drivers import DRIVERS, Driver


class ClientTestCase(FunctionalTestCase):
    """A cluster, and a client of each kind."""

    def setUp(self) -> None:
        super().setUp()
        self.drivers = {name: driver() for name, driver in DRIVERS.items()}
        for driver in self.drivers.values():
            self.addCleanup(driver.stop)

    def make_clients(self, nodes: list[Node], **options: Any) -> dict[str, tuple[Driver, Any]]:
        """Make a client of each flavour."""
        clients: dict[str, tuple[Driver, Any]] = {}
        for name, driver in self.drivers.items():
            client = driver.make(*(node.url for node in nodes), timeout=20.0, **options)
            self.addCleanup(lambda driver=driver, client=client: driver.run(client.close))
            clients[name] = (driver, client)
        return clients


def step(iterator: Any) -> Callable[[], Any]:
    """Return a function that requests the next item of an iterator of any kind."""
    asks: Callable[[], Any] = getattr(iterator, "__anext__", None) or iterator.__next__
    return asks
