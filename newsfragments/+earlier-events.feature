Watches at followers get their events 2 to 4 ms earlier, since the leader announces each commit at once.
