"""Each form of the dashboard changes only what a person has edited; the table is in ``dashboard_forms``."""

from tests.functional.dashboard_forms import FORMS, FormTestCase


class AllFormsTests(FormTestCase):
    """The whole table."""

    def check_kinds(self, *kinds: str) -> None:
        self.check_edits(name for name, form in FORMS.items() if form.kind in kinds)

    def test_keys(self) -> None:
        """An edit of a key changes only its field."""
        self.check_kinds("key")

    def test_folders(self) -> None:
        """A copy or a delete changes only its keys, and a refused one changes none."""
        self.check_kinds("folder")

    def test_namespaces(self) -> None:
        """An edit of a namespace changes only its field."""
        self.check_kinds("namespace")

    def test_accounts(self) -> None:
        """An edit of a user, role or token changes only its field."""
        self.check_kinds("user", "role", "token")

    def test_idle_inputs(self) -> None:
        """Tab, the wheel, the arrows and a hidden tab change nothing in any form that edits an object."""
        self.check_idle_inputs([name for name, form in FORMS.items() if form.kind != "folder"], range(4))
