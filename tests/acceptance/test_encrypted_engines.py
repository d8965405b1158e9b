"""Storage engines with encryption: changes under load, backups, offline commands, older releases, and power losses."""

from functools import partial
from itertools import product

from tests.functional.processes import STEADY, Node
from tests.functional.sealed_test_case import SMALL, SealedTestCase, texts_in
from tests.support.released.programs import MixedClusterTestCase, released_program
from tests.unit.engine import test_sealed_nodes

ENGINES = ("rocksdb", "lmdb", "memory")


class EveryPowerLossTests(test_sealed_nodes.PowerLossTests):
    stride = 1


class EncryptedEngineTests(SealedTestCase, MixedClusterTestCase):
    timeout = 900

    def change_engine(self, node: Node, engine: str) -> None:
        node.kill()
        node.configure(raft={**node.settings["raft"], "engine": engine})
        node.start()
        self.assert_has_values(node)

    async def test_changes_under_load(self) -> None:
        """Encryption is turned on, keys and engines change, and it is turned off, without a failed or lost write."""
        archive, data = self.folder / "archive", self.folder / "data"
        archive.mkdir()
        nodes = self.make_cluster(engine="rocksdb", archiveDir=str(archive), archiveInterval=1, **SMALL, **STEADY)
        self.plant(nodes[0])
        self.change_engine(nodes[1], "lmdb")
        for node in nodes:
            node.control("POST", "/v1/snapshots")
            node.control("POST", "/v1/archive")
            self.assertEqual(self.readable(node.data_dir / "engine"), {"small", "large"})
        earlier = {path: path.read_bytes() for path in archive.rglob("*.entries")}
        await self.switch_load()
        await self.change_keys(self.keys, "create", in_use="k1")
        self.assertEqual(self.readable(data), set())
        await self.step(self.plant, nodes[0])
        for node, engine in (*zip(nodes, ("lmdb", "rocksdb", "memory"), strict=True), (nodes[2], "lmdb")):
            await self.step(self.change_engine, node, engine)
            self.assertEqual(self.readable(data), set())
        await self.change_keys(self.keys, "add")
        await self.change_keys(self.keys, "use k2", in_use="k2")
        self.assertEqual(self.readable(data), set())
        self.assertEqual({path: path.read_bytes() for path in earlier}, earlier)
        readable = {path for path, text in texts_in(archive) if any(each in text for each in self.secrets.values())}
        self.assertTrue(readable and readable <= earlier.keys(), readable)
        await self.change_keys(self.keys, "use none", in_use="none")
        await self.finish()

    def test_backups(self) -> None:
        """The backup of each engine, encrypted or not, restores into each engine with encryption, and without."""
        self.call(f"keys create {self.keys}")
        off = self.folder / "off.keys"
        off.write_text(f"none\n{self.keys.read_text()}")
        for source, keys in (*product(ENGINES, [self.keys]), ("rocksdb", off)):
            node, backup = self.make_sealed(f"{source}-{keys.stem}", source, keys), self.folder / "backups" / "saved"
            backup.parent.mkdir(exist_ok=True)
            node.start()
            self.wait_ready(node)
            self.plant(node)
            self.call(f"snapshot save {backup} -a {node.url}")
            node.kill()
            self.assertEqual(self.readable(backup.parent), self.secrets.keys() if keys is off else set())
            for target, new_keys in (*product(ENGINES, [self.keys]), (source, off)):
                restored = self.make_sealed(f"{node.name}-{target}-{new_keys.stem}", target, new_keys)
                self.call(f"snapshot restore {backup} --config {restored.path}")
                restored.start()
                self.assert_has_values(restored, with_history=False)
                restored.kill()
                self.assertEqual(bool(self.readable(restored.data_dir)), new_keys is off)

    def make_sealed(self, name: str, engine: str, keys: object) -> Node:
        node = self.make_node(name, engine=engine, dataDir=str(self.folder / "data" / name), **SMALL)
        node.configure(encryption={**self.encryption, "keyFile": str(keys)})
        return node

    def test_stopped_node(self) -> None:
        """Without keys, a node refuses the directory unchanged. Offline commands name the key, and work with it."""
        self.call(f"keys create {self.keys}")
        for engine in ENGINES[:2]:
            node = self.make_sealed(engine, engine, self.keys)
            node.start()
            self.wait_ready(node)
            self.plant(node)
            node.control("POST", "/v1/snapshots")
            self.assertEqual(node.stop(), 0)
            node.configure(encryption=None)
            self.assert_refused_unchanged(node, "no key file")
            for command, status, expected in (
                (f"wal check {node.data_dir}", 2, "no damage found"),
                (f"recover {node.data_dir} --force-new-cluster --node-id {engine} --yes", 1, "the only member"),
            ):
                self.assertIn("encrypted with the key k1", self.call(command, status=status))
                self.assertIn(expected, self.call(f"{command} --key-file {self.keys}"))
            node.configure(encryption=self.encryption)
            node.start()
            self.assert_has_values(node, with_history=False)
            self.assertEqual(self.readable(node.data_dir), set())

    def test_beside_release(self) -> None:
        """Unencrypted members cause an alarm, snapshots pass to and from the release, and a node goes back to it."""
        old, new, other = nodes = self.make_mixed_cluster(**SMALL, **STEADY)
        self.plant(new)
        self.change_engine(new, "rocksdb")
        self.call(f"keys create {self.keys}")

        def use(node: Node, key_id: str) -> None:
            def has_rotated() -> bool:
                node.control("POST", "/v1/snapshots")
                return node.status()["encryption"]["in_use"] == [key_id]

            node.configure(encryption=self.encryption if node is new else {"keyFile": str(self.keys)})
            self.assertEqual(node.control("POST", "/v1/reload").status, 200)
            self.wait_until(has_rotated, "the end of the rotation")

        def are_alarmed(*expected: Node) -> bool:
            return tuple(node for node in nodes if "unencrypted_member" in node.status()["alarms"]) == expected

        use(new, "k1")
        self.wait_until(partial(are_alarmed, old, new, other), "the alarms", 120)
        self.wait_until(lambda: "n1 has unencrypted" in new.log(), "the name of the released node")
        use(old, "k1")
        use(other, "k1")
        self.wait_until(are_alarmed, "the end of the alarms")
        for leader, follower in ((old, new), (new, old)):
            self.make_leader(leader)
            follower.kill()
            self.plant(leader)
            self.assertEqual(leader.control("POST", "/v1/snapshots?compact=true").status, 200)
            first_index = leader.status()["first_index"]
            follower.start(first_path=released_program(self.release) if follower is old else None)
            self.assert_has_values(follower)
            self.assertGreaterEqual(follower.status()["first_index"], first_index, "it has received a snapshot")
        self.assertEqual(self.readable(self.folder / "data"), set())
        self.call(f"keys use none {self.keys}")
        for node in nodes:
            use(node, "none")
        new.configure(encryption=None)
        self.restart_with(new, self.release)
        self.assert_has_values(new)
        self.assertNotIn("Traceback", self.logs(10_000))
