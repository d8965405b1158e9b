``raftkv_early_compactions_total`` counts the compactions that free deleted keys, and no other warning hides their log line. If a voter that is down causes one, or a refusal, the message says so.
