A cache of the blocking client that was started before a fork works in the child: its first read fills it.
