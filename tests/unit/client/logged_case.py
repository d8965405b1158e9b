"""A test case for all flavours that collects the warnings and errors of its clients."""

from typing import Any

from raftkv.client.routing.policy import RetryPolicy
from raftkv.kvstore import commands
from tests.unit.client.flavour_drivers import BlockingDriver, FlavouredTestCase


class LoggedTestCase(FlavouredTestCase):
    """Its clients retry without a noticeable pause.

    :ivar warnings: of all clients.
    :ivar errors: each line with the error whose traceback it has.
    """

    def setUp(self) -> None:
        self.warnings: list[str] = []
        self.errors: list[tuple[str, BaseException]] = []
        self.is_blocking = self.driver_class is BlockingDriver
        self.patch(RetryPolicy, "backoff_seconds", lambda *_: 0.01)
        super().setUp()

    def new_client(self, **options: Any) -> Any:
        def write(message: str, *, error: Any = None, is_warning: bool = False, **fields: Any) -> None:
            if is_warning:
                self.warnings.append(message.format(**fields))
            elif error is not None:
                self.errors.append((message.format(**fields), error))

        client = super().new_client(**options)
        client._runner.reporter._write = write
        return client

    def refuse(self, line: str, error: Exception) -> None:
        """Answer all requests with a method and path with an error."""

        def hook(_: object) -> None:
            raise error

        self.cluster.before[line] = hook

    def store(self, key: str, value: str) -> None:
        self.cluster.apply(commands.put(key.encode(), value.encode()))

    def stored(self, key: str) -> str | None:
        with self.cluster.changed:
            found = self.cluster.store.get(key.encode())
        return None if found is None else found[0].decode()
