"""The error that ends a run when a rule is broken."""


class Violation(Exception):
    """A node has broken a rule, or a client has seen a wrong result.

    :ivar rule: name of the rule, as on the manual's page of invariants.
    """

    def __init__(self, rule: str, message: str) -> None:
        super().__init__(rule, message)
        self.rule = rule
        self.message = message

    def __str__(self) -> str:
        return f"{self.rule}: {self.message}"
