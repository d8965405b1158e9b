``encryption.keyFile`` encrypts the log, snapshots, archives and backups. ``raftkv keys`` creates and rotates the keys, and a reload applies them without a restart.
