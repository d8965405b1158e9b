A busy node combines more requests in one log entry, and gRPC puts and reads and the blocking client's threads are faster.
