"""The table of the dashboard's actions that destroy something, and a test case that disturbs each of them.

In its texts, ``NAME`` is a new name, ``LEASE`` a new lease, and ``TOKEN`` that of the lock's holder. ``N`` in braces
counts the changes of the other client.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from tests.functional.dashboard_forms import FormTestCase
from tests.functional.dashboard_user import WRITES

Request = tuple[str, str, Any]

#: The next write is not sent until the test calls ``send``.
_HOLD_WRITES = """(pattern) => {
    const real = fetch;
    window.send = null;
    window.fetch = async (path, sent) => {
        if (RegExp(pattern).test(`${sent?.method} ${path} ${sent?.body}`)) {
            window.fetch = real;
            await new Promise((resolve) => (window.send = resolve));
        }
        return real(path, sent);
    };
}"""


@dataclass(frozen=True, kw_only=True)
class Removal:
    """An action with a question.

    :ivar writes: create the object, and change it when they are repeated.
    :ivar place: the address of its page.
    :ivar button: opens the question; ``action`` confirms it.
    :ivar shown: a text of the question after the latest writes.
    :ivar path: the object exists while the response to this path has the text ``mark``.
    """

    writes: Sequence[Request]
    place: str
    button: str
    action: str
    shown: str
    path: str
    mark: str = "NAME"


def _of_lock(name: str, *more: Request) -> Removal:
    path = f"/v1/locks/{name}"
    writes = [("DELETE", f"{path}?token=TOKEN", None), ("POST", path, {"lease": "LEASE", "label": "web-{N}"}), *more]
    return Removal(
        writes=writes, place="locks", button="Release", action="Release", shown="is web-{N}", path=path, mark="web-"
    )


def _of_account(kind: str, path: str, shown: str, *writes: Request) -> Removal:
    place = f"accounts/{kind}s"
    return Removal(writes=writes, place=place, button="Remove NAME", action="Remove", shown=shown, path=path)


_NAMESPACE = ("PUT", "/v1/namespaces/NAME", {})
_PLACE = f"NAME.semaphore/{0:016}"

REMOVALS = {
    "key": Removal(
        writes=[("POST", "/set", {"key": "NAME", "value": "value {N}"})],
        place="keys/NAME",
        button="Delete",
        action="Delete",
        shown="value {N}",
        path="/v1/kv?prefix=NAME",
    ),
    "folder": Removal(
        writes=[("POST", "/set", {"key": "NAME/{N}", "value": ""})],
        place="folder/NAME/",
        button="Delete",
        action="Delete",
        shown="with {N} key",
        path="/v1/kv?prefix=NAME/",
    ),
    "lease whose keys are exchanged": Removal(
        writes=[
            ("DELETE", "/v1/kv?prefix=NAME/", None),
            ("POST", "/set", {"key": "NAME/{N}", "value": "", "lease": "LEASE"}),
        ],
        place="leases",
        button="Revoke",
        action="Revoke",
        shown="NAME/{N}",
        path="/v1/kv?prefix=NAME/",
    ),
    "lock": _of_lock("NAME"),
    "leadership": _of_lock("elections/NAME"),
    "slot": Removal(
        **vars(_of_lock(_PLACE, ("POST", "/set", {"key": _PLACE, "value": "1", "lease": "LEASE"})))
        | {"button": "Release the slot of lease LEASE"}
    ),
    "namespace": _of_account(
        "namespace", _NAMESPACE[1], "{N} key", _NAMESPACE, ("POST", "/ns/NAME/set", {"key": "{N}", "value": ""})
    ),
    "namespace with only locks": _of_account(
        "namespace", _NAMESPACE[1], "{N} holder", _NAMESPACE, ("POST", "/ns/NAME/v1/locks/{N}", {"ttl": 900})
    ),
    "user": _of_account(
        "user",
        "/v1/auth/users/NAME",
        "Its roles: role-{N}",
        ("PUT", "/v1/auth/roles/role-{N}", {}),
        ("PUT", "/v1/auth/users/NAME", {"roles": ["role-{N}"]}),
    ),
    "role": _of_account(
        "role",
        "/v1/auth/roles/NAME",
        "read on key-{N}",
        ("PUT", "/v1/auth/roles/NAME", {"grants": [{"key": "key-{N}", "rights": ["read"]}]}),
    ),
    "token": Removal(
        writes=[("POST", "/v1/auth/tokens", {"user": "bob", "note": "NAME"})],
        place="accounts/tokens",
        button="Revoke NAME",
        action="Revoke",
        shown="NAME",
        path="/v1/auth/tokens",
    ),
}


class RemovalTestCase(FormTestCase):
    """An administrator who removes things beside another client."""

    _changes = 0
    _token = 0

    def check_changes(self, names: Iterable[str]) -> None:
        """Check that each change during a question causes a new one, until the user accepts any state."""
        for name in names:
            removal = REMOVALS[name]
            self.ask(removal)
            for _ in range(2):
                self._write(removal)
                self.click(removal.action)
                self._see_question("It has changed since the question", removal.shown)
                self.assertTrue(self.exists(removal), name)
            self._write(removal)
            self.click(f"{removal.action} even if it changes again")
            self.wait_until(lambda removal=removal: not self.exists(removal), f"the removal of the {name}")
            self._end()

    def check_lost_removals(self, names: Iterable[str]) -> None:
        """Check that an undisturbed question suffices, and that a lost response is called unknown."""
        for name in names:
            self.ask(REMOVALS[name])
            self.lose_responses()
            self.click(REMOVALS[name].action)
            self.see("may have been applied")
            self.pass_responses()
            self.assertFalse(self.exists(REMOVALS[name]), name)
            self._end()

    def check_late_change(self, removal: Removal, first: Removal | None = None) -> None:
        """Check that a change just before the removing request causes a new question.

        :param first: creates the object, if ``removal`` does not.
        """
        self.ask(first or removal)
        self.browser.run(f"({_HOLD_WRITES})({WRITES!r})")
        self.click(removal.action)
        self.wait_for("Boolean(window.send)")
        self._write(removal)
        self.browser.run("send()")
        self._see_question("It has changed since the question")
        self.assertTrue(self.exists(removal), removal.place)
        self.click("Cancel")
        self._end()

    def ask(self, removal: Removal) -> None:
        """Create an object, and open its question."""
        self._rounds += 1
        self.name, self._changes = f"object-{self._rounds:02}", 0
        self._lease = self.administer("POST", "/v1/leases", {"ttl": 900})["lease"]
        self._write(removal)
        self.browser.run(f"location.hash = {self._filled(removal.place)!r}")
        self.click(self._filled(removal.button))
        self._see_question("Cancel")

    def exists(self, removal: Removal) -> bool:
        """Return whether the object still exists."""
        response = self.node.control("GET", self._filled(removal.path))
        return response.status == 200 and self._filled(removal.mark) in response.body.decode()

    def _filled(self, text: str) -> str:
        lease = str(self._lease)
        text = text.replace('"LEASE"', lease).replace("LEASE", lease)
        return text.replace("NAME", self.name).replace("{N}", str(self._changes)).replace("TOKEN", str(self._token))

    def _write(self, removal: Removal) -> None:
        self._changes += 1
        for method, path, body in removal.writes:
            if "TOKEN" not in path or self._changes > 1:
                response = self.administer(method, self._filled(path), json.loads(self._filled(json.dumps(body))))
                self._token = response.get("token", self._token)

    def _see_question(self, *texts: str) -> None:
        for text in texts:
            self.wait_for(f"document.querySelector('dialog[open]')?.innerText.includes({self._filled(text)!r})")

    def _end(self) -> None:
        self.node.control("DELETE", f"/v1/leases/{self._lease}")
        self.browser.run("location.hash = 'cluster'")
        self.see("Members")
