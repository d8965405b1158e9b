"""Uses the dashboard in Chromium by the texts that a user sees."""

from base64 import b64encode
from hashlib import sha256
from unittest import SkipTest

from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509 import load_pem_x509_certificate

from tests.functional.browser import CHROMIUM, Browser
from tests.functional.canaries import PASSWORD
from tests.functional.closed_node import ClosedNodeTestCase
from tests.functional.processes import Node

#: The part of the page that accepts input.
_ACTIVE = "([...document.querySelectorAll('dialog[open]')].at(-1) ?? document)"

_CLICK = f"""(text) => {{
    const found = [...{_ACTIVE}.querySelectorAll("button:enabled, a, summary, label")]
        .find((one) => (one.ariaLabel ?? one.textContent.trim()) === text && one.checkVisibility());
    found?.click();
    return Boolean(found);
}}"""

_FILL = f"""(label, value) => {{
    const field = [...{_ACTIVE}.querySelectorAll("input, textarea, select")]
        .findLast((one) => RegExp(`^${{label}}\\\\b`).test(one.ariaLabel ?? one.labels[0]?.firstChild.textContent));
    if (!field) return false;
    field.value = value;
    for (const type of ["input", "change"]) field.dispatchEvent(new Event(type, {{bubbles: true}}));
    return field.value === value;
}}"""

#: Requests that match a pattern reach the node, but the page gets their responses only if `fate` resolves.
_INTERCEPT = """(pattern, fate) => {
    const real = (window.realFetch ??= fetch.bind(window));
    window.fetch = (path, sent) => real(path, sent).then((response) =>
        RegExp(pattern).test(`${sent?.method} ${path} ${sent?.body}`) ? fate().then(() => response) : response);
}"""
#: A report of success stays until the next one, instead of five seconds, so that a stalled test still sees it.
_LASTING_REPORTS = """{
    const real = setTimeout;
    window.setTimeout = (call, ...more) => (call.name === "say" ? 0 : real(call, ...more));
}"""
#: Matches the requests that change something.
WRITES = r'^(PUT|DELETE) |^POST v1/auth/|"op":"(put|delete)"'


class DashboardTestCase(ClosedNodeTestCase):
    """A test with one page. Each action waits until it is possible."""

    browser: Browser

    def setUp(self) -> None:
        if CHROMIUM is None:
            raise SkipTest("chromium is not installed")
        super().setUp()

    def log_in(self, user: str, password: str = PASSWORD) -> None:
        """Log in with the keyboard."""
        self.wait_for("document.activeElement?.name === 'user'")
        self.browser.type(user)
        self.browser.press("Tab")
        self.browser.type(password)
        self.browser.press("Enter")

    def open(self, node: Node) -> Browser:
        """Open the dashboard of a node, in a browser that trusts the node's key."""
        flags = []
        if node.tls is not None:
            key = load_pem_x509_certificate(self.certs.node_path(node.name).read_bytes()).public_key()
            digest = sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()
            flags.append(f"--ignore-certificate-errors-spki-list={b64encode(digest).decode()}")
        self.browser = Browser(self.folder / "browser", node.url + "/", *flags)
        self.addCleanup(self.browser.close)
        self.browser.run_in_each_page(_LASTING_REPORTS)
        return self.browser

    def text(self) -> str:
        """Return the visible text."""
        return str(self.browser.run("document.body?.innerText ?? ''"))

    def see(self, *texts: str) -> None:
        """Wait until some texts are visible."""
        self.wait_until(lambda: all(text in self.text() for text in texts), f"{texts} on the page")

    def see_no(self, text: str) -> None:
        """Wait until a text is gone."""
        self.wait_until(lambda: text not in self.text(), f"{text!r} to disappear")

    def click(self, *texts: str) -> None:
        """Click on the buttons, links, folders or labels with these texts, one after the other."""
        for text in texts:
            self.wait_for(f"({_CLICK})({text!r})")

    def fill(self, label: str, value: str) -> None:
        """Set the last field whose label starts with some words."""
        self.wait_for(f"({_FILL})({label!r}, {value!r})")

    def wait_for(self, script: str) -> None:
        """Repeat a script until it returns a true value."""
        self.wait_until(lambda: self.browser.run(script), script)

    def lose_responses(self, pattern: str = WRITES) -> None:
        """Drop the responses to the requests whose method, path and body match."""
        self.browser.run(f"({_INTERCEPT})({pattern!r}, () => Promise.reject(new TypeError('lost')))")

    def hold_responses(self, pattern: str) -> None:
        """Delay such responses until :meth:`pass_responses`."""
        self.browser.run("void (window.gate = Promise.withResolvers())")
        self.browser.run(f"({_INTERCEPT})({pattern!r}, () => gate.promise)")

    def send_twice(self) -> None:
        """Repeat each write and return the second response, as a browser does if a used connection breaks."""
        self.browser.run(
            f"""window.realFetch ??= fetch.bind(window);
            window.fetch = async (path, sent) => {{
                if (RegExp({WRITES!r}).test(`${{sent?.method}} ${{path}} ${{sent?.body}}`)) await realFetch(path, sent);
                return realFetch(path, sent);
            }}"""
        )

    def pass_responses(self) -> None:
        """Let the delayed responses arrive, and all further ones."""
        self.browser.run("window.fetch = realFetch, window.gate?.resolve()")

    def logs(self, lines: int = 10) -> str:
        page = f"\n--- the page\n{self.text()}\n{self.browser.problems[-3:]}" if hasattr(self, "browser") else ""
        return super().logs(lines) + page
