# The accounts with which a new cluster starts. docs/kubernetes.md fills in the password and creates the secret.
roles:
  backup: {cluster: [backup]}
users:
  admin: {roles: [admin], password_hash: "HASH"}
  backup: {roles: [backup]} # logs in with a certificate
