# The first accounts of the cluster. They are created once; later, use "raftkv user" and "raftkv role".
roles:
  app: {grants: [{prefix: "", rights: [read, write, lock]}]}
  backup: {cluster: [backup]}
  monitor: {cluster: [monitor]}
users:
  admin: {roles: [admin]}
  app: {roles: [app]}
  backup: {roles: [backup]}
  prometheus: {roles: [monitor]}
