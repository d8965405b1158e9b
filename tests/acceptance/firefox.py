"""Runs Firefox without a window, controlled by its protocol Marionette."""

import base64
import json
import os
import shutil
import socket
import subprocess
import time
from pathlib import Path
from typing import Any

from tests.functional.processes import PATIENCE_SECONDS, free_port

FIREFOX = shutil.which("firefox-esr")

_KEYS = {"Tab": "\ue004", "Enter": "\ue006", "Escape": "\ue00c", "End": "\ue010", "Home": "\ue011"}
#: Without names and proxies, the browser reaches only the node, and none of its maker's services.
_PREFERENCES = {"network.dns.disabled": True, "network.proxy.type": 0}


class Firefox:
    """A browser with one tab, and the main methods of :class:`tests.functional.browser.Browser`.

    :param folder: an empty folder for the browser's profile and its output.
    :param authority: the certificate of a CA that the browser trusts.
    :ivar problems: stays empty, since Marionette does not report the exceptions of a page.
    """

    def __init__(self, folder: Path, authority: Path) -> None:
        folder.mkdir()
        port = free_port()
        preferences = {**_PREFERENCES, "marionette.port": port}.items()
        (folder / "user.js").write_text("".join(f'user_pref("{k}", {json.dumps(v)});\n' for k, v in preferences))
        subprocess.run(["certutil", "-A", "-d", f"sql:{folder}", "-n", "ca", "-t", "C,,", "-i", authority], check=True)
        with (folder / "output").open("wb") as output:
            self._process = subprocess.Popen(
                [str(FIREFOX), "--headless", "--marionette", "--no-remote", "--profile", folder],
                env={**os.environ, "HOME": str(folder)},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        self._port = port
        self._socket = socket.socket()
        self.problems: list[dict[str, Any]] = []

    def connect(self) -> None:
        """Wait until the browser has started."""
        deadline = time.monotonic() + 4 * PATIENCE_SECONDS
        while self._socket.connect_ex(("127.0.0.1", self._port)):
            if time.monotonic() > deadline or self._process.poll() is not None:
                raise AssertionError("Firefox has not started")
            time.sleep(0.2)
        self._socket.settimeout(4 * PATIENCE_SECONDS)
        self._messages = self._socket.makefile("rb")
        self._next_message()
        self._call("NewSession")

    def visit(self, url: str) -> None:
        """Load a page."""
        self._call("Navigate", url=url)

    def reload(self) -> None:
        """Load the page again."""
        self._call("Refresh")

    def run(self, script: str) -> Any:
        """Return the value of an expression; ``None`` if the page is replaced meanwhile."""
        return self._call("ExecuteScript", script=f"return ({script})", args=[])

    def picture(self) -> bytes:
        """Return a picture of the page as PNG."""
        return base64.b64decode(self._call("TakeScreenshot", hash=False))

    def press(self, *keys: str) -> None:
        """Press and release keys, such as ``Enter`` or ``a``, one after the other."""
        steps = [{"type": kind, "value": _KEYS.get(key, key)} for key in keys for kind in ("keyDown", "keyUp")]
        self._call("PerformActions", actions=[{"type": "key", "id": "keyboard", "actions": steps}])

    def type(self, text: str) -> None:
        """Type text where the focus is."""
        self.press(*text)

    def close(self) -> None:
        """End the browser."""
        self._process.kill()
        self._process.wait(30)
        self._socket.close()

    def _call(self, command: str, **parameters: Any) -> Any:
        message = json.dumps([0, 1, f"WebDriver:{command}", parameters]).encode()
        self._socket.sendall(b"%d:%s" % (len(message), message))
        _, _, error, result = self._next_message()
        if error and "Document was unloaded" not in error["message"]:
            raise AssertionError(f"{command} {parameters}: {error}")
        return result and result.get("value")

    def _next_message(self) -> Any:
        length = b""
        while (digit := self._messages.read(1)).isdigit():
            length += digit
        if not length:
            raise AssertionError("the browser has ended")
        return json.loads(self._messages.read(int(length)))
