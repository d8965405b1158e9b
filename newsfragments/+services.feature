``raftkv service run`` and ``client.register_service`` register a program as an instance of a service while it runs.
