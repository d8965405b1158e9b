A busy node combines more requests in one log entry. Puts and reads over gRPC are faster, and so is a blocking client
that many threads share.
