# A patch for the StatefulSet: its pods start without a node, so that commands can change their data directories.
# "kubectl apply -f raftkv.yaml" reverts it.
spec:
  replicas: 3
  template:
    spec:
      terminationGracePeriodSeconds: 1 # sleep ignores SIGTERM as the first process
      containers:
        - name: raftkv
          command: [sleep]
          args: [infinity]
          startupProbe: null
          livenessProbe: null
          readinessProbe: null
          lifecycle: null
