"""The fence of the processes that outlive the command of ``raftkv lock``."""

import os
import pickle
import socket
import stat
import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

from raftkv.cli.marker_file import MarkerFile
from raftkv.client import LockNotHeld, Put
from raftkv.client.fences.lock_marker import MARKER_VARIABLE
from raftkv.client.sending import call_runner
from raftkv.client.sync import KVClient
from tests.unit.client.flavour_drivers import BlockingDriver, FlavouredTestCase


class DaemonTests(FlavouredTestCase):
    """A daemon with the variables of a command whose lock is free."""

    driver_class = BlockingDriver

    def setUp(self) -> None:
        super().setUp()
        self.folder = Path(self.mktemp()).resolve()
        self.folder.mkdir()
        self.patch(tempfile, "tempdir", str(self.folder))
        lock = self.client.lock("deploy").acquire()
        lock.release()
        self.marker = MarkerFile()
        self.variables = {"RAFTKV_ADDRESSES": self.cluster.addresses[0], "RAFTKV_LOCK": f"deploy={lock.token}"}
        self.variables |= self.marker.create(lock.token)

    def daemon(self, **options: Any) -> KVClient:
        with mock.patch.dict(os.environ, self.variables, clear=True):
            return self.enterContext(KVClient.from_env(**options))

    def assert_refused(self, client: KVClient) -> str:
        return str(self.assertRaises(LockNotHeld, client.set, "k", "late"))

    def clean(self) -> None:
        (file,) = self.folder.iterdir()
        file.unlink()

    def test_ended_well(self) -> None:
        """Each kind of write succeeds, and only a client's first one needs a second request."""
        self.marker.close(has_succeeded=True, is_released=True)
        self.daemon().increment("n")
        self.daemon().update("n", lambda old: f"{old}0")
        self.daemon().put_many({"a": "1", "b": "2"})
        self.daemon().transaction(success=[Put("c", "3")])
        self.daemon().delete("a")
        self.daemon().delete_prefix("b")
        self.assertEqual({each.key: each.text for each in self.client.range()}, {"c": "3", "n": "10"})
        client = self.enterContext(pickle.loads(pickle.dumps(self.daemon())))
        for _ in range(3):
            client.set("k", "v")
        self.assertEqual(sum(each.line == "PUT /v1/kv/k" for each in self.cluster.seen), 4)
        self.assertEqual(list(self.folder.iterdir()), [])

    def test_required(self) -> None:
        """The fence of ``lock=True`` does not end."""
        self.marker.close(has_succeeded=True, is_released=True)
        self.assert_refused(self.daemon(lock=True))

    def test_not_ended_well(self) -> None:
        """The error names the variable and the remedy. A client that has got it stays fenced without the file."""
        self.marker.releasing()
        self.marker.close(has_succeeded=True, is_released=False)
        client = self.daemon()
        self.assertRegex(self.assert_refused(client), "RAFTKV_LOCK .*lock=False")
        self.clean()
        self.assert_refused(client)

    def test_release_without_response(self) -> None:
        """A write fails after a short wait, and succeeds once the response has come."""
        self.patch(call_runner, "SETTLING_SECONDS", 0.05)
        self.marker.releasing()
        client = self.daemon()
        self.assert_refused(client)
        self.marker.close(has_succeeded=True, is_released=True)
        client.set("k", "v")
        self.assertEqual(self.client.get("k"), "v")

    def test_cleaner(self) -> None:
        """A file that is removed while the command runs comes back."""
        self.clean()
        self.marker.keep()
        self.assert_refused(self.daemon())
        self.clean()
        self.marker.close(has_succeeded=False, is_released=True)
        self.assert_refused(self.daemon())

    def test_failure_is_left_to_cleaner(self) -> None:
        """The file of a failed command loses the sticky bit after a confirmed release."""
        self.marker.close(has_succeeded=False, is_released=True)
        (file,) = self.folder.iterdir()
        self.assertEqual(stat.filemode(file.stat().st_mode), "-rw-------")

    def test_loss_is_kept(self) -> None:
        """It keeps the bit without that confirmation."""
        self.marker.close(has_succeeded=False, is_released=False)
        (file,) = self.folder.iterdir()
        self.assertEqual(stat.filemode(file.stat().st_mode), "-rw------T")

    def test_elsewhere(self) -> None:
        """A missing file means nothing on another machine, in another folder with that path, or for another token."""
        self.marker.close(has_succeeded=True, is_released=True)
        with mock.patch.object(socket, "gethostname", return_value="another"):
            self.assert_refused(self.daemon())
        with mock.patch.dict(self.variables, RAFTKV_LOCK="deploy=99"):
            self.assert_refused(self.daemon())
        self.folder.rename(self.folder.with_name("outside"))
        self.assert_refused(self.daemon())
        self.folder.mkdir()
        self.assert_refused(self.daemon())

    def test_no_folder(self) -> None:
        """If no file can be created, the fence stays, and the marker of an outer command does not count."""
        self.marker.close(has_succeeded=True, is_released=True)
        self.folder.rmdir()
        marker = MarkerFile()
        self.variables |= marker.create(1)
        marker.close(has_succeeded=True, is_released=True)
        self.assertEqual(self.variables[MARKER_VARIABLE], "")
        self.assert_refused(self.daemon())
