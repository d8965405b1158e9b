Nodes, clients and the ``raftkv`` command find their cluster in DNS, etcd or Consul (``discovery.source``, ``discover=``, ``--discover``), also after all addresses have changed.
