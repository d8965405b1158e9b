`raftkv export PREFIX --dest-prefix NEW` renames the exported keys, also binary ones, so that an import copies a prefix.
