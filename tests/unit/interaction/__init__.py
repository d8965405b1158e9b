"""Conversations of bare cores as transcripts: see :mod:`tests.unit.interaction.script` for the commands."""
