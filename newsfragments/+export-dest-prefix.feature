``raftkv export PREFIX --dest-prefix NEW`` renames the exported keys, so that an import copies a prefix.
