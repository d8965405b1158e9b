``raftkv mirror`` copies keys from etcd to raftkv or back, and follows their changes, so that programs can move without a stop. ``--check`` compares both sides.
