"""The table of the dashboard's forms with awkward objects, and a test case that uses them by mouse and by keyboard.

A form that writes belongs into :data:`FORMS`, with an edit for each of its fields.
"""

from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Literal
from urllib.parse import quote

from tests.functional.canaries import PASSWORD
from tests.functional.dashboard_user import DashboardTestCase

Document = Mapping[str, Any]


@dataclass(frozen=True)
class Edit:
    """The change of one field.

    :ivar label: the start of the control's label.
    :ivar keys: pressed in a text field or a list. Without any, the control is activated.
    :ivar changes: of the stored object, or ``None`` if the form must refuse the input.
    """

    label: str
    keys: Sequence[str]
    changes: Document | None


@dataclass(frozen=True)
class Form:
    """A form with an object.

    :ivar stored: the object at the start. A key gets a lease if it has ``ttl``. For ``folder``, it has the
        value of each key by its name in Latin-1, and a name with ``leased`` gets a lease.
    :ivar way: how the form is opened. For ``new``, ``stored`` is what the form creates if only its name is filled in.
    :ivar is_in_use: whether clients use the namespace while the form is open.
    :ivar namespace: of a folder.
    :ivar lacks: a right that the user has only for the names of a folder that begin with ``from``.
    """

    kind: Literal["key", "user", "role", "namespace", "token", "folder"]
    stored: Document
    edits: Sequence[Edit] = ()
    way: Literal["edit", "new", "earlier", "deleted", "copy", "copy key", "delete"] = "edit"
    is_in_use: bool = False
    namespace: str = "default"
    lacks: Literal["", "read", "write"] = ""


def over(text: str) -> list[str]:
    """Return the keys that replace the text of a field."""
    return ["Control-a", "Backspace", *text]


def after(text: str) -> list[str]:
    """Return the keys that append to the text of a field."""
    return ["Control-End", *text]


def _base64(data: bytes) -> str:
    return b64encode(data).decode()


def _grant(rights: str = "read", namespace: str = "default", **bounds: str | bytes) -> Document:
    fields = {
        (f"{name}_base64" if isinstance(bound, bytes) else name): _base64(bound) if isinstance(bound, bytes) else bound
        for name, bound in bounds.items()
    }
    return {"namespace": namespace, **fields, "rights": rights.split()}


_FIRST_DIGIT_TO_8 = ("Home", "Delete", "8")
_SECONDS = "Seconds until"
_RATE = "Requests per second"
_QUOTAS = {
    "Maximum number of keys": "max_keys",
    "Maximum bytes of keys": "max_bytes",
    "Maximum number of client ids": "max_sessions",
    "Maximum number of leases": "max_leases",
    "Maximum number of lock holders": "max_locks",
    "Maximum bytes of lock names": "max_lock_bytes",
    "Maximum number of watches": "max_watches",
    "Maximum number of scanned keys": "max_scan_keys",
    _RATE: "requests_per_second",
    "Written bytes per second": "write_bytes_per_second",
}
_APPEND = Edit("Value", after("-2"), {"value": "v-2"})
_EXPIRE = Edit(_SECONDS, over("900.5"), {"lease": "new", "ttl": 900.5})
_DISABLE = Edit("Disabled", (), {"disabled": True})
_MONITOR = Edit("monitor", (), {"cluster": ["monitor"]})
_BINARY_GRANTS = [_grant(key=b"k\x80"), _grant(start=b"a\xfd", end=b"b\xfe"), _grant(prefix=b"p\xff/")]
_COPY = "Name of the copy"
_FOLDER = {
    "from\xfd/": "its own key",
    "from\xfd/a": "\xff\0",
    "from\xfd/b\xfe/c": "a\r\n",
    "from\xfd/leased": "v",
    "from\xfd0": "beside it",
    "from/a": "text",
    "taken/z": "",
}
_COPIED = {"to/": "its own key", "to/a": "\xff\0", "to/b\xfe/c": "a\r\n"}
_DELETED = {name: None for name in _FOLDER if name.startswith("from\xfd/")}


def _rename(old: str, new: str, changes: Document | None) -> Edit:
    """Return the edit that replaces the end of the name of a copy."""
    return Edit(_COPY, ["End", *["Backspace"] * len(old), *new], changes)


_COPY_FOLDER = _rename("from\xfd/", "to/", _COPIED)

FORMS = {
    "key": Form(
        "key",
        {"value": "v"},
        [
            _APPEND,
            _EXPIRE,
            Edit("after", (), {"lease": "new", "ttl": 3600}),
            Edit(_SECONDS, _FIRST_DIGIT_TO_8, {"lease": "new", "ttl": 8600}),
            *(Edit(_SECONDS, over(text), None) for text in ("30d", "", "0")),
        ],
    ),
    "key with a lease": Form(
        "key", {"value": "v", "ttl": 7000}, [_APPEND, _EXPIRE, Edit("never", (), {"lease": None, "ttl": None})]
    ),
    "binary value": Form(
        "key", {"value_base64": "/wA="}, [Edit("Value", over("/gE="), {"value_base64": "/gE="}), _EXPIRE]
    ),
    "value from Windows": Form(
        "key", {"value": "\ufeffa\r\n"}, [Edit("Value", [*after("b"), "Enter"], {"value": "\ufeffa\r\nb\r\n"})]
    ),
    "value with control characters": Form("key", {"value": "\n\0\t "}, [_EXPIRE]),
    "value with mixed line ends": Form("key", {"value": "a\rb\n"}, [_EXPIRE]),
    "new key": Form("key", {"value": ""}, [Edit("Value", "v", {"value": "v"}), _EXPIRE], way="new"),
    "earlier value": Form("key", {"value": "v", "ttl": 7000}, [_APPEND], way="earlier"),
    "deleted key with a lease": Form("key", {"value": "v", "ttl": 7000}, [_APPEND, _EXPIRE], way="deleted"),
    "copy of a folder": Form(
        "folder",
        _FOLDER,
        [
            _COPY_FOLDER,
            _rename("", "in/", {name.replace("to/", "from\xfd/in/"): value for name, value in _COPIED.items()}),
            *(_rename("from\xfd/", name, None) for name in ("taken/", "to", "")),
            _rename("", "", None),
        ],
        way="copy",
    ),
    "copy in a namespace": Form("folder", _FOLDER, [_COPY_FOLDER], way="copy", namespace="shop"),
    **{
        f"copy without the right to {right}": Form(
            "folder",
            _FOLDER,
            [
                _rename("from\xfd/", "to/", None),
                _rename("/", "2/", {f"from\xfd2{n[2:]}": v for n, v in _COPIED.items()}),
            ],
            way="copy",
            namespace="shop",
            lacks=right,
        )
        for right in ("read", "write")
    },
    "copy of a key": Form(
        "folder",
        _FOLDER,
        [_rename("", "2", {"from\xfd/a2": "\xff\0"}), _rename("a", "leased", None), _rename("a", "", None)],
        way="copy key",
        namespace="shop",
    ),
    "delete of a folder": Form("folder", _FOLDER, [Edit("Cancel", (), {}), Edit("Delete", (), _DELETED)], way="delete"),
    "delete in a namespace": Form(
        "folder", _FOLDER, [Edit("Delete", (), _DELETED)], way="delete", namespace="shop", lacks="write"
    ),
    "namespace": Form(
        "namespace",
        {},
        [
            *(Edit(label, "105", {name: 105}) for label, name in _QUOTAS.items()),
            Edit(_RATE, "2.5", {"requests_per_second": 2.5}),
            *(Edit("Maximum bytes of keys", text, None) for text in ("64MiB", "1.000", "1,000", "-1")),
        ],
    ),
    "namespace in use": Form(
        "namespace",
        dict.fromkeys(_QUOTAS.values(), 50000),
        [
            Edit("Maximum number of keys", _FIRST_DIGIT_TO_8, {"max_keys": 80000}),
            Edit("Maximum number of leases", over(""), {"max_leases": None}),
        ],
        is_in_use=True,
    ),
    "namespace with extreme limits": Form(
        "namespace",
        {"max_bytes": 2**63 - 1, "max_keys": 2**53 + 1, "requests_per_second": 1 / 300},
        [
            Edit("Maximum number of keys", _FIRST_DIGIT_TO_8, {"max_keys": 2**53 + 1 - 10**15}),
            Edit("Maximum number of leases", str(2**62 + 1), {"max_leases": 2**62 + 1}),
        ],
    ),
    "new namespace": Form("namespace", {}, [Edit("Maximum number of keys", "10", {"max_keys": 10})], way="new"),
    "user": Form(
        "user",
        {"roles": ["second", "first"], "certificates": ["cn:Acme, Inc."], "password": PASSWORD},
        [
            Edit("all", (), {"roles": ["second", "first", "all"]}),
            Edit("second", (), {"roles": ["first"]}),
            Edit("second", "  ", {}),
            Edit(_RATE, "0.25", {"requests_per_second": 0.25}),
            Edit(_RATE, "5/s", None),
            Edit("Certificates", after(" dns:ci"), {"certificates": ["cn:Acme, Inc.", "dns:ci"]}),
            Edit("Namespace for etcd", "shop", {"etcd_namespace": "shop"}),
            _DISABLE,
        ],
    ),
    "user with a fraction": Form(
        "user",
        {"requests_per_second": 1 / 3, "etcd_namespace": "shop"},
        [
            _DISABLE,
            Edit("Password", PASSWORD, {"has_password": True}),
            Edit("Namespace for etcd", over(""), {"etcd_namespace": None}),
        ],
    ),
    "new user": Form("user", {}, [Edit("first", (), {"roles": ["first"]})], way="new"),
    "role": Form(
        "role",
        {"grants": [_grant("write read", start="a", end="m")]},
        [
            _MONITOR,
            Edit("Namespace", over("shop"), {"grants": [_grant("write read", "shop", start="a", end="m")]}),
            Edit("Range", ["ArrowUp"], {"grants": [_grant("write read", key="a")]}),
            Edit("Range", ["Home", "End"], {}),
            Edit("Range", ["ArrowUp", "ArrowUp", "ArrowDown", "ArrowDown"], {}),
            Edit("Start", after("b"), {"grants": [_grant("write read", start="ab", end="m")]}),
            Edit("End", over(""), {"grants": [_grant("write read", start="a")]}),
            Edit("lock", (), {"grants": [_grant("write read lock", start="a", end="m")]}),
            Edit("Remove this grant", (), {"grants": []}),
            Edit("Grant rights", (), {"grants": [_grant("write read", start="a", end="m"), _grant(prefix="")]}),
        ],
    ),
    "role with a binary prefix": Form(
        "role",
        {"grants": _BINARY_GRANTS},
        [
            _MONITOR,
            Edit("Prefix", after("x"), {"grants": [*_BINARY_GRANTS[:2], _grant(prefix=b"p\xff/x")]}),
            Edit("Key", over("text"), {"grants": [_grant(key="text"), *_BINARY_GRANTS[1:]]}),
        ],
    ),
    "role from the first key": Form(
        "role", {"grants": [_grant(start="", end="c")]}, [Edit("Range", ["Home", "End"], {})]
    ),
    "role with a binary end": Form("role", {"grants": _BINARY_GRANTS[1:2]}, [Edit("Range", ["Home", "End"], {})]),
    "role with line ends": Form("role", {"grants": [_grant(key="\n"), _grant(prefix=" a\r\n")]}, [_MONITOR]),
    "new role": Form("role", {}, [_MONITOR], way="new"),
    "new token": Form(
        "token",
        {"user": "alice", "roles": None, "expires": False},
        [
            Edit("User", ["ArrowDown"], {"user": "bob"}),
            Edit("admin", (), {"roles": ["admin"]}),
            Edit("Expires", ["ArrowUp"], {"expires": True}),
        ],
        way="new",
    ),
}

_PATHS = {"user": "/v1/auth/users", "role": "/v1/auth/roles", "namespace": "/v1/namespaces"}
_OTHER_WRITES = {
    "key": ("/v1/kv/{}", b"other"),
    "folder": ("/v1/kv/{}/to/other", b"other"),
    "user": ("/v1/auth/users/{}", {"requests_per_second": 7}),
    "role": ("/v1/auth/roles/{}", {"cluster": ["backup"]}),
    "namespace": ("/v1/namespaces/{}", {"max_watches": 7}),
}
_REPEATED = {"key": "The key has this value already."} | dict.fromkeys(
    ("folder", "user", "role", "namespace"), "Your earlier attempt may have been applied."
)
_REVISIONS = ("create_revision", "mod_revision", "version")
_ARROWS = ("ArrowUp", "ArrowDown", "ArrowLeft", "ArrowRight")

_FORM = "document.querySelector('form.fields, dialog form')"
_CONTROL = f"""(label) => [...{_FORM}.elements].find((one) =>
    (one.ariaLabel ?? (one.labels?.[0] ?? one).textContent).trim().startsWith(label) && one.type !== "fieldset")"""
_MIDDLE = """(element) => {
    element.scrollIntoView({block: "nearest"});
    const {x, y, width, height} = element.getBoundingClientRect();
    return [x + width / 2, y + height / 2];
}"""
_IN_TEXT = "document.activeElement.matches('form :is(textarea, input:not([type=radio], [type=checkbox], [type=file]))')"
_REFUSAL = f"{_FORM}?.querySelector(':invalid:focus')?.validationMessage"
# The warning about a lost lease stands in the form from the start.
_ERROR = f"[...{_FORM}?.querySelectorAll('.message') ?? []].find(each => !/had lease/.test(each.innerText))?.innerText"


class FormTestCase(DashboardTestCase):
    """An administrator in a window that is lower than the longest form."""

    timeout = 1800

    def setUp(self) -> None:
        super().setUp()
        self.node = self.closed_node()
        for path in ("auth/roles/first", "auth/roles/second", "auth/users/bob", "namespaces/shop"):
            self.administer("PUT", f"/v1/{path}", {})
        self.open(self.node).add_tab()
        self.browser.show_tab(0)
        self.browser.show(1100, 600)
        self.log_in("alice")
        self.see("Accounts")
        self.name = ""
        self._rounds = 0
        self._lease = 0

    def check_edits(self, names: Iterable[str]) -> None:
        """Check that each edit of some forms changes only its field, by mouse and by keyboard."""
        faults = {}
        for name in names:
            for edit in FORMS[name].edits:
                for by_mouse in (True, False):
                    before = self.begin(FORMS[name])
                    self.operate(edit.label, edit.keys, by_mouse=by_mouse)
                    fault = self.finish(FORMS[name], before, edit.changes, by_mouse=by_mouse)
                    faults[f"{name}, {edit.label}, {' '.join(edit.keys)}, {by_mouse=}"] = fault
        self._report(faults)

    def check_idle_inputs(self, names: Iterable[str], seeds: Iterable[int]) -> None:
        """Check that inputs which edit nothing, followed by Save, change nothing."""
        faults = {}
        for name, seed in [(name, seed) for name in names for seed in seeds]:
            before, random = self.begin(FORMS[name]), Random(f"{name} {seed}")
            for _ in range(25):
                self._idle_input(random)
            faults[f"{name}, {seed=}"] = self.finish(FORMS[name], before, {}, by_mouse=seed % 2 == 0)
        self._report(faults)

    def check_lost_responses(self, names: Iterable[str]) -> None:
        """Check that a lost response is called unknown, and that a repeat neither blames others nor changes more."""
        for name in names:
            form, edit = FORMS[name], FORMS[name].edits[0]
            expected = {**self.begin(form), **(edit.changes or {})}
            self.operate(edit.label, edit.keys, by_mouse=True)
            self.lose_responses()
            self.click(_button(form))
            self.see("may have been applied")
            self.pass_responses()
            self.assertEqual(self.stored(form), expected, name)
            if form.kind != "token":  # as the page has said, a repeat would create another one
                self.click(_button(form))
                self.see(_REPEATED[form.kind])
                self.assertNotRegex(self.text(), "[Aa]nother client")
                self.assertEqual(self.stored(form), expected, name)
            self._leave(form)

    def check_other_clients(self, names: Iterable[str]) -> None:
        """Check that a save is refused if another client has written the object while the form was open."""
        for name in names:
            form, edit = FORMS[name], FORMS[name].edits[0]
            self.begin(form)
            self.operate(edit.label, edit.keys, by_mouse=True)
            path, body = _OTHER_WRITES[form.kind]
            self.administer("PUT", path.format(self.name), body)
            expected = self.stored(form)
            self.click(_button(form))
            self.wait_for(f"/Nothing was|exists already/.test({_ERROR})")
            self.assertEqual(self.stored(form), expected, name)
            self._leave(form)

    def _report(self, faults: Mapping[str, str]) -> None:
        self.assertNotEqual(faults, {})
        if any(faults.values()):
            self.fail("".join(f"\n{case}: {fault}" for case, fault in faults.items() if fault))
        self.assertEqual([problem for problem in self.browser.problems if "exceptionDetails" in problem], [])

    # -- a user's inputs ---------------------------------------------------------------------------------------------

    def operate(self, label: str, keys: Sequence[str] = (), *, by_mouse: bool) -> None:
        """Go to a control of the form, and press keys in it or else activate it."""
        browser, control = self.browser, f"({_CONTROL})({label!r})"
        self.wait_for(f"Boolean({control})")
        kind = browser.run(f"{control}.type")
        if by_mouse and kind != "select-one" and not (keys and kind == "checkbox"):  # a click would open or toggle it
            browser.click_at(*browser.run(f"({_MIDDLE})({control})"))
            browser.press(*keys)
            return
        for _ in range(100):
            if browser.run(f"document.activeElement === {control}"):
                browser.press(*(keys or ["Enter" if kind == "submit" else " "]))
                return
            is_in_group = kind == "radio" and browser.run("document.activeElement.type === 'radio'")
            browser.press("ArrowRight" if is_in_group else "Tab")
        self.fail(f"the keyboard does not lead to {label!r}")

    def _idle_input(self, random: Random) -> None:
        browser = self.browser
        (kind,) = random.choices(("Tab", "Shift-Tab", "wheel", "arrow", "hide"), (8, 3, 6, 6, 1))
        if kind == "wheel":
            browser.turn_wheel(*browser.run(f"({_MIDDLE})(document.activeElement)"), random.choice((-120, 120)))
            browser.run("new Promise(requestAnimationFrame)")
        elif kind == "arrow":
            arrow = random.choice(_ARROWS)
            if browser.run(_IN_TEXT):
                browser.press(arrow)
        elif kind == "hide":
            browser.run("wasHidden = false; document.onvisibilitychange = () => (wasHidden ||= document.hidden)")
            browser.show_tab(1)
            browser.show_tab(0)
            self.wait_for("wasHidden && !document.hidden")
        else:
            browser.press(kind)

    # -- one use of a form -------------------------------------------------------------------------------------------

    def begin(self, form: Form) -> Document:
        """Store an object with a new name, and open its form. Return what a save without an edit must store."""
        self._rounds += 1
        self.name = f"object-{self._rounds}"
        if form.kind == "folder":
            return self._begin_folder(form)
        expected = self._begin_key(form) if form.kind == "key" else self._begin_account(form)
        self.wait_for("Boolean(document.activeElement.closest('form.fields'))")
        if form.way == "new":
            self.browser.press(*self.name)
        if form.is_in_use:
            self.administer("POST", f"/ns/{self.name}/v1/locks/job", {"ttl": 600})
            self.administer("PUT", f"/ns/{self.name}/v1/kv/key?ttl=600", b"value")
            return self.stored(form)
        return expected

    def _begin_key(self, form: Form) -> Document:
        if form.way == "new":
            self.browser.run("location.hash = 'keys/'")
            return {"key": self.name, **form.stored}
        self._lease = self.administer("POST", "/set", {"key": self.name, **form.stored}).get("lease", 0)
        expected = self.stored(form)
        if form.way == "earlier":
            self.administer("POST", "/set", {"key": self.name, "value": "later", "lease": self._lease})
        elif form.way == "deleted":
            self.administer("DELETE", f"/v1/kv/{self.name}")
            expected = {**expected, "lease": None, "ttl": None}
        self.browser.run(f"location.hash = 'keys/{self.name}'")
        self.wait_for(f"document.querySelector('.key-name')?.innerText === {self.name!r}")
        if form.way == "earlier":
            self.wait_for("document.querySelector('.history summary')?.click() ?? !!document.querySelector('.history')")
        self.click("Edit" if form.way == "edit" else "Edit from this value")
        return expected

    def _begin_folder(self, form: Form) -> Document:
        for namespace in ("default", "shop"):  # the other one must not change
            for name, value in form.stored.items():
                key = quote(f"{self.name}/{name}", encoding="latin-1")
                self.administer(
                    "PUT", f"/ns/{namespace}/v1/kv/{key}{'?ttl=900' * ('leased' in name)}", value.encode("latin-1")
                )
        if form.lacks:
            other = "read" if form.lacks == "write" else "write"
            grants = [
                _grant(f"{other} lock", form.namespace, prefix=""),
                _grant(form.lacks, form.namespace, prefix=f"{self.name}/from"),
            ]
            self.administer("PUT", "/v1/auth/roles/first", {"grants": grants})
            self.administer("PUT", "/v1/auth/users/bob", {"roles": ["admin"], "password": PASSWORD})
            self.administer("PUT", "/v1/auth/users/alice", {"roles": ["first"]})
            self.see_no("Cluster")
        view, end = ("keys", "a") if form.way == "copy key" else ("folder", "")
        self.browser.run(f"location.hash = '{view}@{form.namespace}/{self.name}/from%FD/{end}'")
        self.see(self.name, "2 bytes")
        self.click("Delete" if form.way == "delete" else "Copy")
        self.wait_for("Boolean(document.activeElement.closest('dialog form'))")
        return self.stored(form)

    def _stored_folder(self, form: Form) -> Document:
        """Return the values by name; those of the other namespace have its name in front."""
        found = {}
        for namespace in ("default", "shop"):
            for record in self.administer("GET", f"/ns/{namespace}/v1/kv?prefix={self.name}/")["kvs"]:
                key, value = (_latin_1(record, field) for field in ("key", "value"))
                name = key.removeprefix(f"{self.name}/")
                self.assertEqual(record["version"], 1)
                self.assertEqual("lease" in record, "leased" in name)
                found[name if namespace == form.namespace else f"{namespace}: {name}"] = value
        return found

    def _begin_account(self, form: Form) -> Document:
        expected = form.stored
        if form.kind != "token":
            self.administer("PUT", f"{_PATHS[form.kind]}/{self.name}", form.stored)
            expected = self.stored(form)
            if form.way == "new":
                self.administer("DELETE", f"{_PATHS[form.kind]}/{self.name}")
        self.browser.run(f"location.hash = 'accounts/{form.kind}s'")
        self.click(f"New {form.kind}" if form.way == "new" else f"Edit {self.name}")
        if form.kind == "user":
            self.wait_for(f"Boolean({_FORM} && ({_CONTROL})('second'))")  # the roles arrive later, and move the rest
        return expected

    def finish(self, form: Form, before: Document, changes: Document | None, *, by_mouse: bool) -> str:
        """Save, and return what is wrong with the result; an empty text if nothing is."""
        if form.way != "delete":  # its edit is the answer
            self.operate(_button(form), by_mouse=by_mouse)
        outcome = f"{_FORM} ? {_REFUSAL} || {_ERROR} : !document.querySelector('.detail .danger:disabled') && 'saved'"
        message = self.wait_until(lambda: self.browser.run(outcome), "the result of Save")
        found, expected = self.stored(form), {**before, **(changes or {})}
        faults = [
            f"{name} is {found.get(name)!r}, not {expected.get(name)!r}"
            for name in sorted({*found, *expected})
            if found.get(name) != expected.get(name)
        ]
        if (message == "saved") != (changes is not None):
            faults.insert(0, message)
        self._leave(form)
        if form.kind in _PATHS and found:
            self.administer("DELETE", f"{_PATHS[form.kind]}/{self.name}{'?force=true' * form.is_in_use}")
        return "; ".join(faults)

    def _leave(self, form: Form) -> None:
        self.browser.run(f"location.hash = 'locks@{form.namespace}'")
        has_left = f"!{_FORM} && document.title.startsWith('Locks')"
        self.wait_for(f"document.querySelector('dialog [value=yes]')?.click() ?? ({has_left})")
        if form.lacks:
            self.administer("PUT", "/v1/auth/users/alice", {"roles": ["admin"]})
            self.see("Cluster")

    def stored(self, form: Form) -> Document:
        """Return the whole object without its revisions; an empty document if it does not exist."""
        if form.kind == "folder":
            return self._stored_folder(form)
        if form.kind == "token":
            tokens = [each for each in self.administer("GET", "/v1/auth/tokens")["tokens"] if each["note"] == self.name]
            return next(({**_only(each, "user", "roles"), "expires": bool(each["expires"])} for each in tokens), {})
        path = f"/get?key={self.name}" if form.kind == "key" else f"{_PATHS[form.kind]}/{self.name}"
        response = self.node.control("GET", path)
        if response.status == 404:
            return {}
        found = _only(response.json, *(response.json.keys() - {*_REVISIONS, "revision"}))
        if lease := found.get("lease"):
            found["ttl"] = self.administer("GET", f"/v1/leases/{lease}")["ttl"]
            found["lease"] = "old" if lease == self._lease else "new"
        if found.get("has_password") and not found["disabled"]:
            login = self.node.request("POST", "/v1/auth/login", {"user": self.name, "password": PASSWORD})
            self.assertEqual(login.status, 200)
        if "grants" in found:  # a binary bound also has an escaped text
            found["grants"] = [_only(g, *(name for name in g if f"{name}_base64" not in g)) for g in found["grants"]]
        return found


def _button(form: Form) -> str:
    return "Copy" if form.kind == "folder" else "Save"


def _latin_1(record: Document, field: str) -> str:
    data = b64decode(record[f"{field}_base64"]) if f"{field}_base64" in record else record[field].encode()
    return data.decode("latin-1")


def _only(document: Document, *names: str) -> dict[str, Any]:
    return {name: document[name] for name in names}
