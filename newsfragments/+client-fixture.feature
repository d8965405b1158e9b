``raftkv-client`` has the pytest fixture ``raftkv_cluster``, which starts the ``raftkv`` command, so an application needs only one distribution. It also builds as a source archive.
