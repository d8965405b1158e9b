"""The configuration files that ``raftkv cluster`` writes."""

import socket
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.local_configs import local_configs
from raftkv.config import load_config
from raftkv.errors import ConfigurationError


class LocalConfigsTests(SynchronousTestCase):
    """Files for a cluster on this machine."""

    def setUp(self) -> None:
        self.folder = Path(self.mktemp()) / "a $HOME 'quoted'"

    def test_new_folder(self) -> None:
        """Each node has its own ports and data directory, and all have the same members."""
        for size in (1, 3, 5):
            folder = self.folder / str(size)
            configs = [load_config(path) for path in local_configs(folder, size)]
            self.assertEqual([config.node_id for config in configs], [f"node{n + 1}" for n in range(size)])
            self.assertEqual({tuple(config.peers) for config in configs}, {tuple(c.node_id for c in configs)})
            self.assertEqual(
                [config.data_dir for config in configs], [str(folder.resolve() / c.node_id) for c in configs]
            )
            ports = {a.port for c in configs for a in (c.rpc_addr, c.http_addr, c.raft_bind_addr)}
            self.assertEqual(len(ports), 3 * size)

    def test_existing_folder(self) -> None:
        """The files of an existing cluster are used again, without a size or with the same one."""
        paths = local_configs(self.folder, 3)
        Path(paths[0]).write_text(Path(paths[0]).read_text() + "  logLevel: debug\n")
        for size in (None, 3):
            self.assertEqual(local_configs(self.folder, size), paths)
        self.assertEqual(load_config(paths[0]).log_level, "debug")

    def test_port_in_use(self) -> None:
        """A cluster gets other ports if one of the usual ones is in use."""
        config = load_config(local_configs(self.folder / "a", 3)[2])
        with socket.create_server(("127.0.0.1", config.rpc_addr.port)):
            self.assertNotEqual(load_config(local_configs(self.folder / "b", 3)[2]).rpc_addr, config.rpc_addr)

    def test_mistakes(self) -> None:
        """Another size, a moved folder and a file in its place are refused with the right value."""
        local_configs(self.folder, 3)
        error = self.assertRaises(ConfigurationError, local_configs, self.folder, 5)
        self.assertIn("has a cluster of 3; expected --nodes 3, or another --data-dir", str(error))
        moved = self.folder.rename(self.folder.with_name("moved"))
        error = self.assertRaises(ConfigurationError, local_configs, moved, None)
        self.assertIn(f"expected {moved.resolve()}/node1, since the file has moved", str(error))
        (moved / "file").touch()
        error = self.assertRaises(ConfigurationError, local_configs, moved / "file", None)
        self.assertIn("expected another --data-dir", str(error))
