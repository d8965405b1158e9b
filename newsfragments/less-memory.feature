A node needs about 40 MiB less memory: it does not cache log entries that every member has, and does not load unused libraries.
