# Three nodes. The chapter "joining" of the guide has the commands that found the cluster and fill the Secret.
apiVersion: v1
kind: Service
metadata:
  name: rivven
spec:
  clusterIP: None
  # Nodes must find each other before they can be ready.
  publishNotReadyAddresses: true
  selector: { app: rivven }
  ports:
    - { name: cluster, port: 9093, protocol: UDP }
    - { name: gossip, port: 10093, protocol: UDP }
    - { name: metrics, port: 9100 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rivven
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: rivven }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: rivven
spec:
  serviceName: rivven
  replicas: 3
  # No pod is ready without a majority, so none may wait for another.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: rivven }
  template:
    metadata:
      labels: { app: rivven }
    spec:
      securityContext: { runAsNonRoot: true, runAsUser: 9093, fsGroup: 9093, fsGroupChangePolicy: OnRootMismatch }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: rivven }
      containers:
        - name: rivven
          # Your own image, with the program on its PATH.
          image: rivven-cluster:0.1.3
          workingDir: /data
          # With an empty volume, the node joins by itself, and replaces the member that had its address.
          command:
            - rivven-cluster
            - run
            - --join=rivven:9093
            - --address=$(POD_NAME).rivven:9093
            - --token-file=/secret/token
            - --authority=/secret
            - --metrics=0.0.0.0:9100
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
          # An hour to join, or to read a long log.
          startupProbe:
            httpGet: { path: /health, port: 9100 }
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet: { path: /health, port: 9100 }
            timeoutSeconds: 6
          readinessProbe:
            httpGet: { path: /ready, port: 9100 }
            periodSeconds: 2
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: secret, mountPath: /secret, readOnly: true }
      volumes:
        # Has token, ca.pem and ca.key. It does not exist before the cluster is founded.
        - name: secret
          secret: { secretName: rivven, optional: true, defaultMode: 288 } # 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
