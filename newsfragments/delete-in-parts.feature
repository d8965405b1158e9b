``raftkv delete --prefix --in-parts`` deletes any number of keys in many revisions, and shows its progress. It needs only the
rights to read and write them. ``raftkv doctor`` shows the memory of deleted keys.
