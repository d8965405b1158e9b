"""The table of etcd's messages, compared with the classes of a real client, and the JSON of the gateway."""

from random import Random
from typing import Any

import msgspec
from aetcd.rpc import rpc_pb2
from google.protobuf import json_format
from google.protobuf.message_factory import GetMessageClass
from twisted.trial.unittest import SynchronousTestCase

from raftkv.etcd.etcd_messages import MESSAGES, METHODS


def random_fields(descriptor: Any, random: Random, depth: int = 0) -> dict[str, Any]:
    """Return the fields of a random message, with defaults and extreme values."""

    def value(field: Any) -> Any:
        if field.message_type:
            return random_fields(field.message_type, random, depth + 1) if depth < 4 else {}
        if field.enum_type:
            return random.choice(field.enum_type.values).number
        choices = {
            field.TYPE_BYTES: [b"", random.randbytes(7)],
            field.TYPE_STRING: ["", "zwölf"],
            field.TYPE_BOOL: [False, True],
            field.TYPE_INT64: [0, -1, 2**63 - 1],
            field.TYPE_UINT64: [0, 2**64 - 1],
            field.TYPE_UINT32: [0, 2**32 - 1],
        }
        return random.choice(choices[field.type])

    fields = [field for field in descriptor.fields if not field.containing_oneof]
    fields += [random.choice(oneof.fields) for oneof in descriptor.oneofs]
    return {
        field.name: [value(field) for _ in range(random.randrange(3))] if field.is_repeated else value(field)
        for field in fields
    }


class MessageTableTests(SynchronousTestCase):
    """The table agrees with the classes that aetcd has generated from etcd's definitions."""

    def test_methods(self) -> None:
        """Every method is in the table, with its messages and its kind of streaming."""
        for service in rpc_pb2.DESCRIPTOR.services_by_name.values():
            for theirs in service.methods:
                ours = METHODS[f"/{service.full_name}/{theirs.name}"]
                self.assertIn(ours.request.name, (theirs.input_type.name, "Empty"))
                self.assertIn(ours.response.name, (theirs.output_type.name, "Empty"))
                self.assertEqual(ours.streams_requests, theirs.client_streaming)
                self.assertEqual(ours.streams_responses, theirs.server_streaming)

    def test_random_messages(self) -> None:
        """Random messages have the same binary form and the same JSON, in both directions."""
        random = Random(1)
        for name, descriptor in sorted(rpc_pb2.DESCRIPTOR.message_types_by_name.items()):
            for _ in range(10 if name in MESSAGES else 0):
                ours, fields = MESSAGES[name], random_fields(descriptor, random)
                theirs = GetMessageClass(descriptor)(**fields)
                self.assertEqual(ours.encode(fields), theirs.SerializeToString())
                list(ours.encode_in_steps(fields, output := bytearray()))
                self.assertEqual(type(theirs).FromString(bytes(output)), theirs)
                document = json_format.MessageToDict(theirs, preserving_proto_field_name=True)
                self.assertEqual(msgspec.json.decode(msgspec.json.encode(ours.to_json(fields))), document)
                for form in (document, json_format.MessageToDict(theirs, use_integers_for_enums=True)):
                    self.assertEqual(ours.from_json(form), ours.decode(theirs.SerializeToString()))


class GatewayJsonTests(SynchronousTestCase):
    """JSON as programs write it."""

    def test_variants(self) -> None:
        """Wrapped and unpadded base64, whole floats, null and unknown fields are accepted."""
        put = MESSAGES["PutRequest"]
        document = {"key": "YW\nJj\n", "value": "-_8", "lease": 7.0, "prev_kv": None, "retry": [1]}
        self.assertEqual(put.from_json(document), put.create(key=b"abc", value=b"\xfb\xff", lease=7))

    def test_invalid(self) -> None:
        """The error names the field and the expected value."""
        deep: dict[str, Any] = {}
        for _ in range(400):
            deep = {"success": [{"request_txn": deep}]}
        for document, text in [
            ([], "message: expected an object"),
            ({"success": {}}, "success: expected a list"),
            ({"success": [{"requestPut": {"key": "a b!"}}]}, "success.requestPut.key: expected a string in base64"),
            ({"compare": [{"key": "ä"}]}, "compare.key: expected a string in base64"),
            ({"compare": [{"result": ["LESS"]}]}, "compare.result: expected one of EQUAL, GREATER"),
            *(({"compare": [{"lease": bad}]}, "expected an integer") for bad in (2**63, "1_0", 1.5, True, 1e17)),
            (deep, "expected at most 100 nested objects"),
        ]:
            self.assertIn(text, str(self.assertRaises(ValueError, MESSAGES["TxnRequest"].from_json, document)))
