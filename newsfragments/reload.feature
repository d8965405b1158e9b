``raftkv reload``, SIGHUP and ``POST /v1/reload`` apply changed limits, TLS settings and the log level. SIGHUP does not stop a node in the foreground any more.
