Counters can expire (``ttl`` of ``POST /v1/increment``), and increments can be operations of transactions.
