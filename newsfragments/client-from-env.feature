``KVClient.from_env()`` reads the variables of the ``raftkv`` command, such as ``RAFTKV_ADDRESSES`` and ``RAFTKV_TOKEN``.
