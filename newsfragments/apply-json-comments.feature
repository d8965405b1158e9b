``raftkv apply`` reads JSON with comments and trailing commas.
