# One learner that resumes after each eviction. It needs Kubernetes 1.31 or newer. See docs/guides/clusters.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: geo-diloco-learner
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 100Gi
---
apiVersion: batch/v1
kind: Job
metadata:
  name: geo-diloco-learner
spec:
  backoffLimit: 6
  podFailurePolicy:
    rules:
      # Evictions do not count against backoffLimit.
      - action: Ignore
        onPodConditions: [{type: DisruptionTarget, status: "True"}]
      - action: Ignore
        onExitCodes: {operator: In, values: [143]}
      # Retrying cannot fix bad settings (2) or a refusal (4).
      - action: FailJob
        onExitCodes: {operator: In, values: [2, 4]}
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 30 # more than --leave-within
      automountServiceAccountToken: false
      enableServiceLinks: false # a Service named geo-diloco would set GEO_DILOCO_PORT
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: learner
          image: geo-diloco-learner # replace it with the name that you pushed
          command:
            - sh
            - -c
            - |
              # fsGroup can make the key readable by the group, and the learner refuses such a key.
              chmod -f 600 run/identity.key
              geo-diloco join --run-dir run --no-elector --leave-within 25s &
              # The learner exits with 0 after SIGTERM, which would complete the Job.
              trap 'kill -TERM $!; wait $!; exit 143' TERM
              wait $!
          env:
            - name: GEO_DILOCO_INVITE
              valueFrom:
                secretKeyRef: {name: geo-diloco, key: invite}
          resources:
            requests: {cpu: "3", memory: 24Gi}
            limits: {memory: 24Gi, nvidia.com/gpu: 1}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: home, mountPath: /var/lib/geo-diloco}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: home
          persistentVolumeClaim: {claimName: geo-diloco-learner}
        - name: tmp
          emptyDir: {}
