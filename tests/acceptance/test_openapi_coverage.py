"""Schemathesis' boundary values for every parameter of ``/openapi.json``, for which ``make long`` has no time."""

from tests.functional import test_openapi

ONLY_NODES = True


class CoverageTests(test_openapi.OpenApiTests):
    """The description of the HTTP API."""

    phases = "coverage,fuzzing"
    min_audit_entries = 30
