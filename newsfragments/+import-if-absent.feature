`raftkv import --if-absent` sets only the keys that do not exist, and reports the others. `raftkv export --deleted-at N` exports only the keys that revision N deleted. Together they undo one delete.
