"""Encryption at rest on real nodes (B99)."""

import random
from pathlib import Path

from tests import marks
from tests.functional.load_test_case import LoadTestCase, check_transcript
from tests.functional.manual_commands import commands_of
from tests.functional.processes import ROOT, STEADY, Node, free_port
from tests.functional.sealed_test_case import SMALL, SealedTestCase, texts_in

CANARIES = {f"canary/{random.Random(n).randbytes(8).hex()}": random.Random(-n).randbytes(16).hex() for n in (1, 2, 3)}


def readable_kinds(folder: Path) -> set[str]:
    """Return the suffixes of the files with a key or value of the canaries, also in compressed form."""
    words = [word.encode() for pair in CANARIES.items() for word in pair]
    return {path.suffix for path, text in texts_in(folder) if any(word in text for word in words)}


class EngineTests(SealedTestCase):
    def test_turn_on(self) -> None:
        """Once a node with RocksDB reports only its key, no file has a value, a password hash or a token."""
        node = self.make_node(engine="rocksdb", **SMALL)
        node.start()
        self.wait_ready(node)
        self.plant(node)
        node.control("POST", "/v1/snapshots")
        self.assertEqual(self.readable(node.data_dir), self.secrets.keys())
        self.call(f"keys create {self.keys}")
        for engine in ("memory", "rocksdb"):  # a reload does not change the engine
            node.configure(encryption={"keyFile": str(self.keys)}, raft={**node.settings["raft"], "engine": engine})
            self.assertIn("names of keys stay readable", self.call(f"reload -a {node.url}", status=1))
        node.configure(encryption=self.encryption)
        self.call(f"reload -a {node.url}")

        def has_finished() -> bool:
            node.control("POST", "/v1/snapshots")
            return node.status()["encryption"]["in_use"] == ["k1"]

        self.wait_until(has_finished, "the end of the encryption")
        self.assertEqual(self.readable(node.data_dir), set())
        self.assert_has_values(node)
        self.wait_until(
            lambda: "names of keys stay readable" in node.log().rpartition("not reloaded")[2].partition("\n")[2],
            "the warning after the reload",
        )


class EncryptionTests(LoadTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.keys, self.data = self.folder / "raftkv.keys", self.folder / "data"
        self.archive, self.backup = self.data / "archive", self.data / "saved.backup"
        self.archive.mkdir(parents=True)

    def spread_canaries(self, node: Node) -> None:
        """Bring the canaries into the log, a snapshot, the archive and a backup."""
        for key, value in CANARIES.items():
            self.assertEqual(node.set(key, value).status, 200)
        self.assertEqual(node.request("POST", "/v1/archive").status, 200)
        self.call(f"snapshot save {self.backup} -a {node.url}")

    def assert_starts_with_canaries(self, node: Node) -> None:
        node.start()
        self.wait_ready(node)
        self.assertEqual({key: node.request("GET", f"/v1/kv/{key}").json["value"] for key in CANARIES}, CANARIES)
        self.assertEqual(readable_kinds(node.data_dir), set())

    @marks.more_variants
    def test_page(self) -> None:
        """The commands of the page leave no plain text in the data directory, and the node then needs its key."""
        node = self.make_node("node1", **SMALL)
        node.start()
        self.wait_ready(node)
        for key, value in CANARIES.items():
            node.set(key, value)
        node.request("POST", "/v1/snapshots")
        (self.folder / "raftkv-data").mkdir()  # as for "raftkv cluster"
        (self.folder / "raftkv-data" / "node1").symlink_to(node.data_dir)
        (self.folder / "raftkv-data" / "node1.yaml").symlink_to(node.path)
        commands = list(commands_of((ROOT / "docs" / "encryption.md").read_text().splitlines()))
        check_transcript(self, commands, node.url)
        self.assertEqual(readable_kinds(self.data), set())

        k2, k1 = self.keys.read_text().splitlines()
        self.assertIn("applied: no change", self.call(f"reload -a {node.url}"))
        for lines in ((k1, k2), (k2, k1)):
            self.keys.write_text("\n".join(lines))
            self.assertIn("applied: encryption.keyFile", self.call(f"reload -a {node.url}"))
        self.keys.write_text(k1.replace("k1", "k2", 1))
        self.assertIn("key k2", self.call(f"reload -a {node.url}", status=1))
        node.kill()
        self.assert_refused(self.run_twistd("-n", "raftkv", "--config", node.path.name), "key k2", "different key")
        self.keys.write_text(k2)
        self.assert_starts_with_canaries(node)
        self.assertNotIn(k2.split()[1], node.log())

    def test_join_without_key(self) -> None:
        """A node without an active key cannot join an encrypted cluster, and gets no value; with the key it can."""
        self.call(f"keys create {self.keys}")
        first = self.make_node(encryption={"keyFile": str(self.keys)})
        first.start()
        self.wait_ready(first)
        for key, value in CANARIES.items():
            first.set(key, value)
        second, inactive = self.make_node("n2", join=[f"127.0.0.1:{first.rpc_port}"]), self.folder / "inactive.keys"
        inactive.write_text(f"none\n{self.keys.read_text()}")
        for encryption in ({}, {"keyFile": str(inactive)}):
            second.configure(encryption=encryption)
            second.start()
            self.wait_until(lambda: not second.is_running or readable_kinds(self.data), "the end of the node")
            self.assertEqual(readable_kinds(self.data), set())
        self.assertIn("the cluster encrypts its files, but n2 would not; set encryption.keyFile", second.log())
        second.configure(encryption={"keyFile": str(self.keys)})
        self.assert_starts_with_canaries(second)

    def test_founder_without_key(self) -> None:
        """A founding member without the key file waits and says why. With the file, it gets the encrypted values."""
        self.call(f"keys create {self.keys}")
        peers, encryption = {f"n{n}": f"127.0.0.1:{free_port()}" for n in (1, 2, 3)}, {"keyFile": str(self.keys)}
        first, second = (self.make_node(name, peers=peers, encryption=encryption) for name in ("n1", "n2"))
        third = self.make_node("n3", peers=peers)
        for node in (first, third):
            node.start()
        self.wait_logged(third, "n3 would store the data unencrypted, unlike n1")
        self.wait_logged(first, "it has no active key in encryption.keyFile")
        self.assertEqual(third.stop(), 0)
        third.configure(encryption=encryption)
        for node in (second, third):
            node.start()
        self.wait_ready(first, second, third)
        for key, value in CANARIES.items():
            self.assertEqual(third.set(key, value).status, 200)
        self.assertEqual(readable_kinds(self.data), set())

    async def test_b99_rotation_under_load(self) -> None:
        """A rotation loses no write, no file has a canary, and a repair and the offline commands work with the keys."""
        nodes = first, _, last = self.make_cluster(archiveDir=str(self.archive), archiveInterval=1, **SMALL, **STEADY)
        self.spread_canaries(first)
        # Another node may be writing a temporary file of the archive.
        self.assertLessEqual({".segment", ".snapshot", ".entries", ".backup"}, readable_kinds(self.data))
        for node in nodes:
            node.get("any")  # so that it has all entries
            node.request("POST", "/v1/archive")
        earlier = self.folder / "earlier"
        earlier.mkdir()
        for path in list(self.archive.rglob("*.entries")):
            path.rename(earlier / path.name)

        await self.switch_load()
        await self.change_keys(self.keys, "create", in_use="k1")
        await self.step(self.spread_canaries, first)
        await self.change_keys(self.keys, "add")
        await self.change_keys(self.keys, "use k2", in_use="k2")
        await self.step(self.spread_canaries, first)
        self.assertEqual(await self.step(last.stop), 0)
        option = f"--key-file {self.keys}"
        record = next(each for each in self.documents(f"wal dump {last.data_dir} {option}") if each["kind"])
        with (last.data_dir / record["segment"]).open("r+b") as file:
            file.seek(record["offset"] + 50)
            file.write(b"damage")
        self.assertIn("DAMAGED", self.call(f"wal check {last.data_dir} {option}", status=1))
        await self.step(self.assert_starts_with_canaries, last)
        self.wait_logged(last, "the log is whole again")
        await self.finish()
        revision = first.status()["revision"]
        first.request("POST", "/v1/archive")
        for node in nodes:
            node.kill()
        self.assertEqual(readable_kinds(self.data), set())

        archives = f"--archive {earlier} --archive {self.archive}"
        for command, status, expected in (
            (f"wal check {first.data_dir}", 2, "no damage found"),
            (f"snapshot status {self.backup}", 1, "the backup is valid"),
            (f"audit {archives}", 1, "canary/"),
            (f"recover {first.data_dir} --force-new-cluster --node-id n1 --yes", 1, "the only member"),
        ):
            self.assertRegex(self.call(command, status=status), "encrypted with the key k[12], but no key file")
            self.assertIn(expected, self.call(f"{command} {option}"))
        self.assert_starts_with_canaries(first)
        restored = self.make_node("restored", **SMALL)
        restored.configure(raft={**restored.settings["raft"], "dataDir": str(restored.data_dir)})
        restore = f"snapshot restore {self.backup} {archives} --config {restored.path}"
        self.assertIn("key k2", self.call(restore, status=1))
        restored.configure(encryption={"keyFile": str(self.keys)})
        self.assertIn(f"as of revision {revision}", self.call(restore))
        self.assert_starts_with_canaries(restored)
