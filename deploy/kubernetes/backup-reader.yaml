# A pod for copying backups out of their volume. Delete it afterwards: the job may need the volume on another machine.
apiVersion: v1
kind: Pod
metadata: {name: raftkv-reader}
spec:
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: reader
      image: docker.io/library/python:3.14-slim # the base of raftkv's image
      command: [sleep, infinity]
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: backups, mountPath: /var/lib/raftkv-backups, readOnly: true}
  volumes:
    - {name: backups, persistentVolumeClaim: {claimName: raftkv-backups}}
