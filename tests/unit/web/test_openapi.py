"""The OpenAPI description of the HTTP API."""

import json
import re
from functools import partial
from typing import Any

from raftkv.transport import connection_facts
from raftkv.web.route_details import DETAILS
from tests.unit.web.api_test_case import ApiTestCase

_METHODS_WITH_DOCUMENTS = ("post", "put")
SCHEMA_REMEDY = "give the schema in raftkv/web/api_schemas.py the fields that the route accepts"


class OpenApiTests(ApiTestCase):
    """``/openapi.json``."""

    def setUp(self) -> None:
        super().setUp()
        self.document: Any = self.ask_json("GET", "/openapi.json")

    def referred(self, reference: dict[str, str]) -> Any:
        return self.document["components"]["schemas"][reference["$ref"].rpartition("/")[2]]

    def fields(self, schema: dict[str, Any]) -> set[str]:
        """Return the names of all fields that a schema knows."""
        if "$ref" in schema:
            return self.fields(self.referred(schema))
        own = {*schema.get("properties", ()), *(each.strip("^$") for each in schema.get("patternProperties", ()))}
        return own.union(*(self.fields(each) for each in schema.get("oneOf", ())))

    def test_every_route(self) -> None:
        """Every route is described, and every successful response has a type."""
        templates = {route.template for route in self.direct.api.routes[:-1]}
        of_etcd = {each for each in templates if each.startswith(("/v3", "/version"))} | {
            "/health",
            "/livez",
            "/readyz",
        }
        self.assertEqual(
            set(self.document["paths"]),
            templates - of_etcd,
            "raftkv/web/openapi.py must describe each route, except those of etcd",
        )
        for path, methods in self.document["paths"].items():
            for method, operation in methods.items():
                self.assertTrue(operation["responses"]["200"]["content"], f"{method} {path}")

    def test_details(self) -> None:
        """Each text for authors of clients is the description of a route."""
        for route, details in DETAILS.items():
            method, path = route.split()
            operation = self.document["paths"].get(path, {}).get(method.lower(), {})
            self.assertEqual(operation.get("description"), details, f"correct {route} in raftkv/web/route_details.py")

    def test_references(self) -> None:
        """Every schema that is referred to exists, and each one is used."""
        referred = set(re.findall(r'"#/components/schemas/(\w+)"', json.dumps(self.document)))
        self.assertEqual(
            referred,
            set(self.document["components"]["schemas"]),
            "raftkv/web/api_schemas.py must have exactly the schemas that routes and other schemas name",
        )

    def objects(self) -> list[dict[str, Any]]:
        """Return all JSON objects in the description."""
        found: list[dict[str, Any]] = []
        json.loads(json.dumps(self.document), object_hook=lambda each: found.append(each) or each)
        return found

    def test_size_of_integers(self) -> None:
        """Each integer has 64 bits; a Go client with 32 does not compile."""
        self.assertEqual({each.get("format") for each in self.objects() if each.get("type") == "integer"}, {"int64"})

    def test_further_fields(self) -> None:
        """Each object says whether it can have further fields; otherwise a Go client refuses them in a response."""
        for each in self.objects():
            if "properties" in each:
                self.assertIn("additionalProperties", each)

    def test_names_of_methods(self) -> None:
        """No field has the name of a method that a Go client has for another field."""
        for each in self.objects():
            fields = set(each.get("properties", ()))
            self.assertEqual(fields & {f"{verb}_{name}" for verb in ("has", "get", "set") for name in fields}, set())

    def test_media_types(self) -> None:
        """Each media type has a schema, and JSON stands alone, since a generated client reads only one type."""
        for content in (each["content"] for each in self.objects() if "content" in each):
            self.assertEqual({key for each in content.values() for key in each or [None]}, {"schema"})
            if "application/json" in content:
                self.assertEqual(list(content), ["application/json"])

    def test_base64(self) -> None:
        """The pattern of a binary value allows padding."""
        pattern = self.document["components"]["schemas"]["Record"]["properties"]["value_base64"]["pattern"]
        self.assertEqual([text for text in ("/w==", "//8=", "////", "/w=") if not re.match(pattern, text)], ["/w="])

    def test_fields(self) -> None:
        """The schema of each request has exactly the fields that the route accepts."""
        self.patch(connection_facts, "ConnectionFacts", partial(connection_facts.ConnectionFacts, is_control=True))
        for path, methods in self.document["paths"].items():
            for method in methods.keys() & _METHODS_WITH_DOCUMENTS:
                body = methods[method].get("requestBody", {}).get("content", {}).get("application/json")
                if body is None:
                    continue
                target = re.sub(r"\{\w+\}", "1", path) + ("?token=1" if method == "put" and "elections" in path else "")
                refused = self.ask(method.upper(), target, body=b'{"unknown": 1}').error["message"]
                known = set(refused.partition("known here: ")[2].split(", "))
                self.assertEqual((path, self.fields(body["schema"])), (path, known), SCHEMA_REMEDY)

    def test_operations_of_transactions(self) -> None:
        """The schemas of comparisons and operations have exactly the fields that a transaction accepts."""
        schemas = self.document["components"]["schemas"]
        for branch, each in (
            ("compare", schemas["Compare"]),
            *(("success", self.referred(operation)) for operation in schemas["Operation"]["oneOf"]),
        ):
            name = each["properties"]["op"].get("const", "=")
            body = json.dumps({branch: [{"op": name, "unknown": 1}]}).encode()
            refused = self.ask("POST", "/v1/txn", body=body).error["message"]
            self.assertEqual(
                (name, set(each["properties"])),
                (name, set(refused.partition("known here: ")[2].split(", "))),
                SCHEMA_REMEDY,
            )
