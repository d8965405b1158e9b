Simultaneous requests to ``POST /set`` share their writes, which saves CPU time.
