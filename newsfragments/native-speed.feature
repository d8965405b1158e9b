Writes, above all of large values, and reads over the RPC port take less processor time. Large batches of the log do not stay in the page cache.
