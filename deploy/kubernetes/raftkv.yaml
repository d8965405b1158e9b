# Three nodes with TLS, for any namespace. docs/kubernetes.md says how to create the image and the secret raftkv-tls.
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
    raft:
      nodeID: ${POD_NAME}
      bindAddr: ":8082"
      advertisedAddr: ${POD_NAME}.raftkv-peers.${POD_NAMESPACE}.svc:8082
      dataDir: /var/lib/raftkv/data # the root of a volume belongs to root
      foundingNeedsAllPeers: true # two lost volumes must not become a new, empty cluster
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
metadata: {name: raftkv-peers}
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
      terminationGracePeriodSeconds: 75 # the node limits its stop to 60 seconds
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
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
          args: [run, /etc/raftkv/config/node.yaml]
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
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
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /health/ready, port: http, scheme: HTTPS}
            periodSeconds: 3
            timeoutSeconds: 3
          resources: # no CPU limit: a throttled leader misses its heartbeats
            requests: {cpu: 500m, memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftkv}
            - {name: config, mountPath: /etc/raftkv/config, readOnly: true}
            - {name: tls, mountPath: /etc/raftkv/tls, readOnly: true}
      volumes:
        - {name: config, configMap: {name: raftkv}}
        - {name: tls, secret: {secretName: raftkv-tls, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
