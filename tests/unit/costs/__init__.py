"""Finds requests whose work grows with something that they neither return nor change."""
