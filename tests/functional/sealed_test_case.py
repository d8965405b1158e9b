"""The base class for real nodes with a storage engine and encryption: plants secrets, and searches files for them."""

import contextlib
import hashlib
import random
from collections.abc import Iterator
from pathlib import Path

import zstandard

from tests.functional.canaries import PASSWORD
from tests.functional.load_test_case import LoadTestCase
from tests.functional.processes import Node, files_in

SMALL = {"logSegmentBytes": 1 << 20, "diskReserve": 0}


def texts_in(folder: Path) -> Iterator[tuple[Path, bytes]]:
    """Yield the content of each file, and that of its compressed parts."""
    for path in filter(Path.is_file, files_in(folder)):
        with contextlib.suppress(FileNotFoundError):  # the node has renamed it
            yield path, (data := path.read_bytes())
            for frame in data.split(zstandard.FRAME_HEADER)[1:]:
                with contextlib.suppress(zstandard.ZstdError):  # these four bytes occur by chance
                    yield path, zstandard.ZstdDecompressor().decompressobj().decompress(zstandard.FRAME_HEADER + frame)


def _value(seed: int, length: int) -> str:
    return "".join(random.Random(seed).choices([chr(code) for code in range(48, 123)], k=length))


VALUES = {"small": _value(1, 30), "large": _value(2, 5000)}
REPLACED = _value(3, 5000)


class SealedTestCase(LoadTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.keys = self.folder / "raftkv.keys"
        self.encryption = {"keyFile": str(self.keys), "readableKeyNames": True}
        self.secrets = {name: value[:30].encode() for name, value in {**VALUES, "replaced": REPLACED}.items()}

    def plant(self, node: Node) -> None:
        """Write values, a replaced one, a password and a token."""
        node.set("large", REPLACED)
        self.replaced_revision = node.request("GET", "/v1/kv/large").json["mod_revision"]
        for key, value in VALUES.items():
            self.assertEqual(node.set(key, value).status, 200)
        self.assertLess(node.control("PUT", "/v1/auth/users/ann", {"password": PASSWORD}).status, 300)
        token = node.control("POST", "/v1/auth/tokens", {"user": "ann"}).json
        self.secrets |= {"password hash": b"$argon2id$", "token": token["id"].encode()}

    def readable(self, folder: Path) -> set[str]:
        """Return the names of the secrets in the files of a folder."""
        return {name for _, text in texts_in(folder) for name, secret in self.secrets.items() if secret in text}

    def assert_has_values(self, node: Node, *, with_history: bool = True) -> None:
        self.wait_ready(node, limit_seconds=90)
        self.assertEqual({key: node.get(key) for key in VALUES}, VALUES)
        if with_history:
            found = node.request("GET", f"/v1/kv/large?revision={self.replaced_revision}").json
            self.assertEqual(found["value"], REPLACED)

    def assert_refused_unchanged(self, node: Node, message: str, program: str | None = None) -> None:
        """Check that a start fails, and changes no file but the lock."""

        def contents() -> dict[Path, bytes]:
            files = (path for path in files_in(node.data_dir) if path.is_file() and path.name != "lock")
            return {path: hashlib.sha256(path.read_bytes()).digest() for path in files}

        before = contents()
        self.assert_refused(self.run_twistd("-n", "raftkv", "--config", node.path.name, first_path=program), message)
        self.assertEqual(contents(), before)
