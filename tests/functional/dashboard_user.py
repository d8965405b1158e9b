"""Uses the dashboard in Chromium by the texts that a user sees."""

from __future__ import annotations

from unittest import SkipTest

from tests.functional.browser import CHROMIUM, Browser
from tests.functional.processes import FunctionalTestCase

#: The part of the page that accepts input.
_ACTIVE = "(document.querySelector('dialog[open]') ?? document)"

_CLICK = f"""(text) => {{
    const found = [...{_ACTIVE}.querySelectorAll("button:enabled, a, summary, label")]
        .find((one) => (one.ariaLabel ?? one.textContent.trim()) === text && one.checkVisibility());
    found?.click();
    return Boolean(found);
}}"""

_FILL = f"""(label, value) => {{
    const field = [...{_ACTIVE}.querySelectorAll("input, textarea, select")]
        .findLast((one) => (one.ariaLabel ?? one.labels[0]?.textContent.trim())?.startsWith(label));
    if (!field) return false;
    field.value = value;
    for (const type of ["input", "change"]) field.dispatchEvent(new Event(type, {{bubbles: true}}));
    return field.value === value;
}}"""


class DashboardTestCase(FunctionalTestCase):
    """A test with one page. Each action waits until it is possible."""

    browser: Browser

    def setUp(self) -> None:
        if CHROMIUM is None:
            raise SkipTest("chromium is not installed")
        super().setUp()

    def open(self, url: str) -> Browser:
        """Open the dashboard of the node with a URL."""
        self.browser = Browser(self.folder / "browser", url + "/")
        self.addCleanup(self.browser.close)
        return self.browser

    def text(self) -> str:
        """Return the visible text."""
        return str(self.browser.run("document.body.innerText"))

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
        """Set the last field whose label starts with a text."""
        self.wait_for(f"({_FILL})({label!r}, {value!r})")

    def wait_for(self, script: str) -> None:
        """Repeat a script until it returns a true value."""
        self.wait_until(lambda: self.browser.run(script), script)

    def logs(self, lines: int = 10) -> str:
        page = f"\n--- the page\n{self.text()}\n{self.browser.problems[-3:]}" if hasattr(self, "browser") else ""
        return super().logs(lines) + page
