"""A rule that is added to one of the functions ``checked_*`` of ``command_checks`` holds on every path."""

from __future__ import annotations

from types import FunctionType

from raftkv.errors import BadRequest
from raftkv.kvstore import command_checks, commands
from raftkv.protocols.rpc_port.rpc_messages import WRITE
from tests.unit.ports.paths_test_case import HARMLESS, PathsTestCase
from tests.unit.ports.request_paths import (
    KV,
    OK,
    Request,
    delete,
    get,
    grant,
    lock,
    put,
    put_in_session,
    put_with_ttl,
    swap,
    transaction,
)

REFUSAL = BadRequest("a new rule forbids that")


def _with_new_rule(given, *arguments, **options):
    """Becomes the code of a check, and so runs with the globals of its module."""
    return _planted(given, *arguments, **options)  # noqa: F821


def delete_range(start, end):
    return Request(
        ("DELETE", f"/v1/kv?start={start}&end={end}", None),
        (WRITE, (commands.delete_range(start.encode(), end.encode()),), 0),
        (KV + "DeleteRange", {"key": start.encode(), "range_end": end.encode()}),
    )


class PlantedRuleTests(PathsTestCase):
    def assert_refused_everywhere(self, check, forbidden, *requests):
        """Change a check in place, since other modules have imported it by its name."""
        original = FunctionType(check.__code__, check.__globals__, argdefs=check.__defaults__)

        def planted(given, *arguments, **options):
            if given == forbidden:
                raise BadRequest(str(REFUSAL))
            return original(given, *arguments, **options)

        command_checks._planted = planted
        self.addCleanup(delattr, command_checks, "_planted")
        self.patch(check, "__code__", _with_new_rule.__code__)
        for path in self.paths():
            for each in requests:
                where = type(path).__name__, each.http
                self.assertEqual(path.outcomes(HARMLESS, each), [OK, path.expected(each, REFUSAL)], where)
                self.assertIn(str(REFUSAL), path.messages[-1], where)

    def test_key(self):
        """A key is refused in writes, reads and transactions."""
        key = "app/x/y/z"
        requests = (put(key), put_in_session(key, "c"), get(key), delete(key), swap(key), transaction([key]))
        self.assert_refused_everywhere(command_checks.checked_key, key.encode(), *requests)

    def test_value(self):
        """A value is refused in puts and transactions."""
        requests = (put("app/b", b"no"), swap("app/b", "no"), transaction(["app/b"], "no"))
        self.assert_refused_everywhere(command_checks.checked_value, b"no", *requests)

    def test_bound(self):
        """The bound of a range is refused at either end, and as a prefix."""
        requests = (delete_range("app/x", "app/z"), delete_range("app/m", "app/x"), transaction(["app/b"], "", "app/x"))
        self.assert_refused_everywhere(command_checks.checked_bound, b"app/x", *requests)

    def test_name(self):
        """The name of a lock is refused."""
        self.assert_refused_everywhere(command_checks.checked_name, b"app/job", lock("app/job"))

    def test_time_to_live(self):
        """A time to live is refused for leases, keys and locks."""
        requests = (grant(60), put_with_ttl("app/b"), lock("app/job"))
        self.assert_refused_everywhere(command_checks.checked_ttl_ms, 60_000, *requests)
