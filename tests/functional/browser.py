"""Runs Chromium without a window, controlled by the Chrome DevTools Protocol over a pipe."""

import base64
import json
import os
import re
import select
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

CHROMIUM = shutil.which("chromium")

_FLAGS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--remote-debugging-pipe",
)
_KEY_CODES = {"Backspace": 8, "Tab": 9, "Enter": 13, "Escape": 27, " ": 32, "End": 35, "Home": 36, "Delete": 46}
_KEY_CODES |= {"ArrowLeft": 37, "ArrowUp": 38, "ArrowRight": 39, "ArrowDown": 40}
_MODIFIERS = {"": 0, "Control": 2, "Shift": 8}
#: The errors of a script that was sent while the page was being replaced.
_PAGE_REPLACED = re.compile("target navigated|context was destroyed|Cannot find (default execution )?context")


class Browser:
    """A browser. All methods act on one of its tabs.

    :param folder: an empty folder for the browser's profile and its output.
    :param url: of the page. Scripts run in its origin.
    :ivar problems: exceptions of scripts, and what the browser has logged, such as failed requests.
    :ivar questions: the kinds of the browser's own dialogs, such as ``beforeunload``. Each one is cancelled.
    :ivar requests: method, URL and body of each request of the page.
    """

    def __init__(self, folder: Path, url: str, *more_flags: str) -> None:
        folder.mkdir()
        commands, self._commands = os.pipe()
        self._messages, messages = os.pipe()
        flags = [*_FLAGS, f"--user-data-dir={folder / 'profile'}", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
        # The browser reads from descriptor 3 and writes to 4.
        plumbing = f'exec "$@" 3</dev/fd/{commands} 4>/dev/fd/{messages}'
        with (folder / "output").open("wb") as output:
            self.process = subprocess.Popen(
                ["sh", "-c", plumbing, "sh", str(CHROMIUM), *flags, *more_flags],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                pass_fds=(commands, messages),
            )
        os.close(commands)
        os.close(messages)
        self._received = b""
        self._number = 0
        self._session: dict[str, str] = {}
        self._tabs: list[dict[str, str]] = []
        self.problems: list[dict[str, Any]] = []
        self.questions: list[str] = []
        self.requests: list[tuple[str, str, str | None]] = []
        self.add_tab(url)

    def add_tab(self, url: str = "") -> None:
        """Open a tab, which hides the others. Without a URL, it is empty."""
        self._session = {}
        target = self._call("Target.createTarget", url="about:blank")["targetId"]
        self._session = {"sessionId": self._call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]}
        self._tabs.append(self._session)
        for domain in ("Runtime", "Log", "Page", "Network"):
            self._call(f"{domain}.enable")
        if url:
            self.visit(url)

    def show_tab(self, number: int) -> None:
        """Bring a tab to the front; the first one is 0."""
        self._session = self._tabs[number]
        self._call("Page.bringToFront")

    def visit(self, url: str) -> None:
        """Load another page."""
        failure = self._call("Page.navigate", url=url).get("errorText")
        if failure:
            raise AssertionError(f"{url}: {failure}")
        origin = url.rpartition("/")[0]
        while not self.run(f"location.href.startsWith({origin!r}) && document.readyState == 'complete'"):
            time.sleep(0.05)

    def run(self, script: str) -> Any:
        """Evaluate a script in the page and return its value; a promise is awaited.

        If the page is replaced meanwhile, as after a login, the script runs in the new one.
        """
        answer = self._call("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True)
        if "exceptionDetails" in answer:
            raise AssertionError(f"{script}: {answer['exceptionDetails']}")
        return answer["result"].get("value")

    def run_in_each_page(self, script: str) -> None:
        """Evaluate a script in the page, and before the scripts of each later page of the tab."""
        self._call("Page.addScriptToEvaluateOnNewDocument", source=script)
        self.run(script)

    def show(self, width: int, height: int, *, scheme: str = "light", scale: float = 1) -> None:
        """Set the size and the pixel density of the window, and whether the user prefers ``light`` or ``dark``."""
        is_phone = width < 600
        self._call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=scale, mobile=is_phone
        )
        self._call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])

    def picture(self) -> bytes:
        """Return a picture of the window as PNG."""
        return base64.b64decode(self._call("Page.captureScreenshot")["data"])

    def press(self, *keys: str) -> None:
        """Press and release keys, such as ``Enter``, ``a`` or ``Shift-Tab``, one after the other as a user does."""
        for each in keys:
            modifier, _, key = each.rpartition("-") if len(each) > 1 else ("", "", each)
            code = _KEY_CODES.get(key) or (ord(key.upper()) if key.isascii() and key.isalnum() else 0)
            text = "\r" if key == "Enter" else key if len(key) == 1 and not modifier else ""
            event = {"key": key, "windowsVirtualKeyCode": code, "modifiers": _MODIFIERS[modifier]}
            self._call("Input.dispatchKeyEvent", type="keyDown", text=text, **event)
            self._call("Input.dispatchKeyEvent", type="keyUp", **event)

    def click_at(self, x: float, y: float) -> None:
        """Click with the mouse on a point of the window."""
        for kind in ("mousePressed", "mouseReleased"):
            self._call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

    def turn_wheel(self, x: float, y: float, pixels: int) -> None:
        """Turn the wheel of the mouse over a point of the window; downwards if ``pixels`` is positive."""
        self._call("Input.dispatchMouseEvent", type="mouseWheel", x=x, y=y, deltaX=0, deltaY=pixels)

    def type(self, text: str) -> None:
        """Insert text where the focus is, as a user does by typing or pasting."""
        self._call("Input.insertText", text=text)

    def close(self) -> None:
        """End the browser."""
        self.process.kill()
        self.process.wait(30)
        os.close(self._commands)
        os.close(self._messages)

    def _send(self, method: str, **parameters: Any) -> int:
        self._number += 1
        request = {"id": self._number, "method": method, "params": parameters, **self._session}
        os.write(self._commands, json.dumps(request).encode() + b"\0")
        return self._number

    def _call(self, method: str, **parameters: Any) -> dict[str, Any]:
        number = self._send(method, **parameters)
        while True:
            message = self._next_message()
            if message.get("id") == number:
                if method == "Runtime.evaluate" and _PAGE_REPLACED.search(str(message.get("error"))):
                    return self._call(method, **parameters)
                if "error" in message:
                    raise AssertionError(f"{method}: {message['error']}")
                result: dict[str, Any] = message["result"]
                return result
            if message.get("method") in ("Runtime.exceptionThrown", "Log.entryAdded"):
                self.problems.append(message["params"])
            elif message.get("method") == "Page.javascriptDialogOpening":
                self.questions.append(message["params"]["type"])
                self._send("Page.handleJavaScriptDialog", accept=False)
            elif message.get("method") == "Network.requestWillBeSent":
                sent = message["params"]["request"]
                self.requests.append((sent["method"], sent["url"], sent.get("postData")))

    def _next_message(self) -> dict[str, Any]:
        while b"\0" not in self._received:
            if not select.select([self._messages], [], [], 60)[0]:
                raise AssertionError("the browser does not answer")
            data = os.read(self._messages, 65536)
            if not data:
                raise AssertionError("the browser has ended")
            self._received += data
        found, _, self._received = self._received.partition(b"\0")
        message: dict[str, Any] = json.loads(found)
        return message
