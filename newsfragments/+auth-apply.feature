``raftkv auth apply`` prints only what differs, has ``--dry-run``, and lists the accounts that the file lacks.
