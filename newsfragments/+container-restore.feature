The Compose files can restore a backup from standard input, and the manual has the commands.
