# Lets the Prometheus operator scrape the pods of deploy/kubernetes/raftkv.yaml. docs/monitoring.md creates the secret.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: raftkv} # alerts.yml relies on this name
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: raftkv}
  podMetricsEndpoints:
    - port: http
      scheme: https
      tlsConfig:
        ca: {secret: {name: raftkv-monitor, key: ca.crt}}
        serverName: raftkv # Prometheus connects to a pod's IP address, which the certificate does not have
      authorization:
        credentials: {name: raftkv-monitor, key: token} # without a final newline, which would fail each scrape
      # If the nodes of one cluster are in several namespaces:
      # relabelings: [{action: labeldrop, regex: namespace}, {targetLabel: job, replacement: raftkv}]
