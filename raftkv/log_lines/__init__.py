"""Rules for the lines that a node writes for its operators: how many may wait, and which names they may contain."""
