"""The tests of the routes for single keys, through a worker. The acceptance tests repeat the other routes."""

from tests.unit.daemon.workers.repeated_cases import repeat

repeat(globals(), "tests.unit.web.test_key_routes")
