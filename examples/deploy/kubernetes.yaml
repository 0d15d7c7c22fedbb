# A cluster of three nodes. docs/operate/kubernetes.md has the commands that bootstrap it and create the Secrets.
apiVersion: v1
kind: Service
metadata:
  name: rivven
spec:
  clusterIP: None
  # Nodes must resolve each other before they can become ready.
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
# Signs the certificates of joining nodes. It is the only pod with the CA key, and it listens on no port.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: rivven-signer
spec:
  replicas: 1
  selector:
    matchLabels: { app: rivven-signer }
  template:
    metadata:
      labels: { app: rivven-signer }
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 9093
        runAsGroup: 9093
        fsGroup: 9093
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: signer
          image: rivven-cluster:0.1.5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            requests: { cpu: 10m, memory: 64Mi }
            limits: { memory: 64Mi }
          command:
            - rivven-cluster
            - token
            - sign
            - --follow
            - --config=/authority/signer.pem
            - --authority=/authority
          volumeMounts:
            - { name: authority, mountPath: /authority, readOnly: true }
      volumes:
        # Contains ca.pem, ca.key and signer.pem. The pod starts when you have created it.
        - name: authority
          secret: { secretName: rivven-authority, defaultMode: 288 } # 0440
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: rivven
spec:
  serviceName: rivven
  replicas: 3
  # A pod becomes ready only when there is a quorum, so all pods must start at once.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: rivven }
  template:
    metadata:
      labels: { app: rivven }
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 9093
        runAsGroup: 9093
        fsGroup: 9093
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: rivven }
      containers:
        - name: rivven
          # Replace this with your own image, which must have the binary on its PATH.
          image: rivven-cluster:0.1.5
          workingDir: /data
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          # The node's memory budget is 128 MiB. The rest is for its state, and for commands under `kubectl exec`.
          # There is no CPU limit, because throttling delays heartbeats.
          resources:
            requests: { cpu: 500m, memory: 256Mi }
            limits: { memory: 256Mi }
          # On an empty volume, the node joins automatically and replaces the member that had its address.
          # Clients are redirected to that address, so it must also resolve in their namespaces.
          command:
            - rivven-cluster
            - run
            - --join=rivven:9093
            - --address=$(POD_NAME).rivven.$(POD_NAMESPACE).svc:9093
            - --token-file=/secret/token
            - --metrics=[::]:9100
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: { fieldPath: metadata.namespace }
          # Allows one hour to join the cluster or to replay a long log.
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
        # Contains the token. It is optional because you create it after the bootstrap.
        - name: secret
          secret: { secretName: rivven, optional: true, defaultMode: 288 } # 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
