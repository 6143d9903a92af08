# Three members. README.md creates their Secret, and bootstraps them with init.yaml.
apiVersion: v1
kind: Service
metadata:
  name: raftmap
  labels:
    app.kubernetes.io/name: raftmap
spec:
  clusterIP: None
  # Members must find each other before they are ready, and clients must find them while one is down and none is ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: raftmap
  ports:
    - { name: quic, port: 7001, protocol: UDP }
    - { name: http, port: 7080, protocol: TCP }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftmap
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: raftmap
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftmap
spec:
  serviceName: raftmap
  replicas: 3
  # A pod's index is its node id, and ids start at 1.
  ordinals:
    start: 1
  # No member is ready while another is missing, so none may wait for another to start. Updates still go one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: raftmap
  template:
    metadata:
      labels:
        app.kubernetes.io/name: raftmap
    spec:
      automountServiceAccountToken: false
      # Variables for Services named raftmap-… would look like configuration.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: raftmap
      containers:
        - name: raftmap
          image: registry.example.com/raftmap:0.10.0
          args: [serve]
          env:
            - name: POD
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: RAFTMAP_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - { name: DOMAIN, value: "raftmap.$(NAMESPACE).svc" }
            - { name: RAFTMAP_ADVERTISE, value: "$(POD).$(DOMAIN):7001" }
            - { name: RAFTMAP_JOIN, value: "raftmap-1.$(DOMAIN):7001,raftmap-2.$(DOMAIN):7001,raftmap-3.$(DOMAIN):7001" }
            - { name: RAFTMAP_LISTEN, value: ":7001" }
            - { name: RAFTMAP_HTTP, value: ":7080" }
            - { name: RAFTMAP_DIR, value: /var/lib/raftmap/data }
            - { name: RAFTMAP_IDENTITY, value: /etc/raftmap/identity }
            - { name: RAFTMAP_LOG_FORMAT, value: json }
            # For commands run with kubectl exec.
            - { name: RAFTMAP_SERVERS, value: "$(RAFTMAP_JOIN)" }
          ports:
            - { name: quic, containerPort: 7001, protocol: UDP }
            - { name: http, containerPort: 7080, protocol: TCP }
          # Also succeeds while the map is loading and without a quorum, which no restart would cure.
          livenessProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Ready means that the next pod may stop. The answer can take longer than the default timeout of one second.
          readinessProbe:
            httpGet: { path: /readyz/cluster, port: http }
            periodSeconds: 3
            timeoutSeconds: 5
            failureThreshold: 2
          # A map that outgrows this memory goes on in tables. There is no CPU limit, because throttling delays heartbeats.
          resources:
            requests: { cpu: 500m, memory: 2Gi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/raftmap }
            - { name: identity, mountPath: /etc/raftmap/identity, readOnly: true }
            - { name: scratch, mountPath: /tmp }
      volumes:
        # Root owns these files, so the key is readable only through fsGroup. The default mode, 0644, is refused.
        - name: identity
          secret: { secretName: raftmap-secret, defaultMode: 0440 }
        # For `backup --out -`.
        - name: scratch
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        # The storage class must give a block device with ext4 or xfs, not a network file system.
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
