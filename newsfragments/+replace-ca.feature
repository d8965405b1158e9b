``raftkv certs replace-ca`` replaces the CA in three stages, while the cluster serves its clients.
