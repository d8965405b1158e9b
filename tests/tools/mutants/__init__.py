"""Mutation tests: each mutant breaks one rule in a copy of the source, and at least one test has to fail.

``mutant`` defines a change of the source, and ``catalogue`` lists all of them; the other modules have the mutants by
subject. ``runner`` tests many mutants in parallel with ``checks``, and ``report`` formats the results.

``python -m tests.tools.mutants`` runs them, which takes hours.
"""
