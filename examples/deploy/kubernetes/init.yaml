# Bootstraps the members of raftmap.yaml. Create it once, by hand, and keep it away from whatever applies your manifests: if it
# ran while all volumes were empty, it would bootstrap a second cluster.
apiVersion: batch/v1
kind: Job
metadata:
  name: raftmap-init
spec:
  backoffLimit: 3
  podFailurePolicy:
    rules:
      # A refusal and invalid arguments are final.
      - action: FailJob
        onExitCodes: { operator: In, values: [1, 2] }
  template:
    metadata:
      labels:
        # Not the members' label, which their Service and disruption budget select.
        app.kubernetes.io/name: raftmap-init
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: init
          image: registry.example.com/raftmap:0.10.0
          args:
            - init
            - --timeout=5m
            - --peers=1=raftmap-1.$(DOMAIN):7001,2=raftmap-2.$(DOMAIN):7001,3=raftmap-3.$(DOMAIN):7001
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - { name: DOMAIN, value: "raftmap.$(NAMESPACE).svc" }
            - { name: RAFTMAP_IDENTITY, value: /etc/raftmap/identity }
          resources:
            requests: { cpu: 50m, memory: 64Mi }
            limits: { memory: 128Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: identity, mountPath: /etc/raftmap/identity, readOnly: true }
      volumes:
        # Root owns these files, so the key is readable only through fsGroup. The default mode, 0644, is refused.
        - name: identity
          secret: { secretName: raftmap-secret, defaultMode: 0440 }
