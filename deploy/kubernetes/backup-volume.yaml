# The volume of the backups. It is not in raftkv.yaml, since deleting that manifest would delete them too.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: raftkv-backups} # without the label of the nodes' claims, which a restore deletes
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 20Gi}
