Reads and puts of a key over HTTP, transactions and keepalives take less CPU time. Watches receive bursts of events about three times as fast.
