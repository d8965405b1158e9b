``raftkv mirror`` (``--from-cert``, ``--to-cert``) and discovery (``discovery.certFile``, ``Discovery(cert=)``, ``RAFTKV_DISCOVER_CERT``) can use an etcd or Consul that demands client certificates.
