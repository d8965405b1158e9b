# Three nodes with TLS and a login, and their backups, for any namespace. docs/kubernetes.md creates the secrets.
apiVersion: v1
kind: ConfigMap
metadata: {name: raftkv}
data:
  node.yaml: |
    httpAddr: ":8080"
    rpcAddr: ":8081"
    tls:
      dir: /etc/raftkv/tls
      nodeName: raftkv:node:pods # all pods mount the same secret, so they share one name
    auth:
      initial: /etc/raftkv/accounts/accounts.yaml # a new cluster starts with authentication
    raft:
      nodeID: ${POD_NAME}
      bindAddr: ":8082"
      advertisedAddr: ${POD_NAME}.raftkv-peers.${POD_NAMESPACE}.svc:8082
      dataDir: /var/lib/raftkv/data # the root of a volume belongs to root
      # Before you add pods to a running cluster, replace "peers" by this line:
      # join: ["raftkv-0.raftkv-peers.${POD_NAMESPACE}.svc:8081", "raftkv-1.raftkv-peers.${POD_NAMESPACE}.svc:8081"]
      peers:
        raftkv-0: raftkv-0.raftkv-peers.${POD_NAMESPACE}.svc:8082
        raftkv-1: raftkv-1.raftkv-peers.${POD_NAMESPACE}.svc:8082
        raftkv-2: raftkv-2.raftkv-peers.${POD_NAMESPACE}.svc:8082
---
# Gives each pod its name in DNS.
apiVersion: v1
kind: Service
metadata:
  name: raftkv-peers
  labels: {app.kubernetes.io/name: raftkv-peers} # for a ServiceMonitor: this Service also has the pods that are not ready
spec:
  clusterIP: None
  publishNotReadyAddresses: true # a node becomes ready only after it has found the others
  selector: {app.kubernetes.io/name: raftkv}
  ports:
    - {name: http, port: 8080, appProtocol: https}
    - {name: rpc, port: 8081}
    - {name: raft, port: 8082}
---
# For clients: the nodes that are ready.
apiVersion: v1
kind: Service
metadata: {name: raftkv}
spec:
  selector: {app.kubernetes.io/name: raftkv}
  ports:
    - {name: http, port: 8080, appProtocol: https}
    - {name: rpc, port: 8081}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: raftkv}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: raftkv}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: raftkv}
spec:
  serviceName: raftkv-peers
  replicas: 3
  podManagementPolicy: Parallel # the first pod cannot become ready alone; updates still replace one pod at a time
  selector:
    matchLabels: {app.kubernetes.io/name: raftkv}
  template:
    metadata:
      labels: {app.kubernetes.io/name: raftkv}
    spec:
      terminationGracePeriodSeconds: 75 # the pause before the stop, and the 60 seconds to which the node limits it
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway # DoNotSchedule needs a zone label on the machines
          labelSelector:
            matchLabels: {app.kubernetes.io/name: raftkv}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: raftkv}
      containers:
        - name: raftkv
          image: raftkv:local
          command: [raftkv] # stated, so that "kubectl apply" reverts maintenance.yaml
          args: [run, /etc/raftkv/config/node.yaml]
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: TMPDIR, value: /var/lib/raftkv} # for a backup on standard input
          ports:
            - {name: http, containerPort: 8080}
            - {name: rpc, containerPort: 8081}
            - {name: raft, containerPort: 8082}
          startupProbe: # a node answers after it has read its log
            httpGet: {path: /health/live, port: http, scheme: HTTPS}
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe: # independent of the leader: a restart does not bring back a majority
            httpGet: {path: /health/live, port: http, scheme: HTTPS}
            timeoutSeconds: 10 # it waits for the TLS handshakes of all clients before it
            failureThreshold: 6
          readinessProbe: # not at the port: a pod that many clients connect to must stay in the Service
            exec:
              command: [curl, -sS, --fail-with-body, # the kubelet copies the reason into the events
                --unix-socket, /var/lib/raftkv/data/control.sock, "http://localhost/health/ready"]
            periodSeconds: 3
            timeoutSeconds: 3
          lifecycle: # the Service still sends clients for a moment after the deletion of a pod has begun
            preStop: {exec: {command: [sleep, "5"]}}
          resources: # no CPU limit: a throttled leader misses its heartbeats
            requests: {cpu: 500m, memory: 2Gi}
            limits: {memory: 2Gi} # equal to the request: a kubelet that lacks memory first evicts pods above theirs
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftkv}
            - {name: config, mountPath: /etc/raftkv/config, readOnly: true}
            - {name: tls, mountPath: /etc/raftkv/tls, readOnly: true}
            - {name: accounts, mountPath: /etc/raftkv/accounts, readOnly: true}
      volumes:
        - {name: config, configMap: {name: raftkv}}
        - {name: tls, secret: {secretName: raftkv-tls, defaultMode: 0440}}
        - {name: accounts, secret: {secretName: raftkv-accounts, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
---
# Its claim is in backup-volume.yaml.
apiVersion: batch/v1
kind: CronJob
metadata: {name: raftkv-backup}
spec:
  schedule: "17 */6 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 18000 # a job that hangs must not prevent the next one
      template:
        metadata:
          labels: {app.kubernetes.io/name: raftkv-backup}
        spec:
          restartPolicy: OnFailure
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: raftkv:local
              # The volume has nothing else, so the backups may use all of it.
              command: [raftkv, snapshot, rotate, /var/lib/raftkv-backups, --keep=28, --leave-free=0]
              env:
                - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
                - name: RAFTKV_ADDRESSES # not the Service: an interrupted download continues at the same node
                  value: >-
                    raftkv-0.raftkv-peers.$(POD_NAMESPACE).svc
                    raftkv-1.raftkv-peers.$(POD_NAMESPACE).svc
                    raftkv-2.raftkv-peers.$(POD_NAMESPACE).svc
                - {name: RAFTKV_CA, value: /etc/raftkv/login/ca.crt}
                - {name: RAFTKV_CERT, value: /etc/raftkv/login/backup.crt}
                - {name: RAFTKV_KEY, value: /etc/raftkv/login/backup.key}
              resources:
                requests: {cpu: 100m, memory: 256Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backups, mountPath: /var/lib/raftkv-backups}
                - {name: login, mountPath: /etc/raftkv/login, readOnly: true}
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: raftkv-backups}}
            - {name: login, secret: {secretName: raftkv-backup, defaultMode: 0440}}
