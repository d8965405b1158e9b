Python's watches, caches and observers need about half the CPU time for each event, and a third for events of a few kilobytes.
