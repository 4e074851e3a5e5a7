# A daily backup of the cluster in kubernetes.yaml. docs/kubernetes.md has the steps.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: coterie-backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 80Gi}  # the kept backups and a new one, each about as large as the backlog
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: coterie-backup
spec:
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A run that hangs would block all later ones.
      activeDeadlineSeconds: 43200
      template:
        metadata:
          # Not the nodes' label, or the service and the disruption budget would count this pod.
          labels: {app.kubernetes.io/name: coterie-backup}
        spec:
          restartPolicy: Never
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
              image: coterie:latest  # as in kubernetes.yaml
              imagePullPolicy: IfNotPresent
              command: [coterie, snapshot, rotate, /data, --keep, "7"]
              env:
                - {name: COTERIE_KEYS, value: /etc/coterie/backup.key}
              resources:
                requests: {cpu: 100m, memory: 512Mi}
                limits: {memory: 512Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: data, mountPath: /data}
                - {name: keys, mountPath: /etc/coterie, readOnly: true}
          volumes:
            - name: data
              persistentVolumeClaim: {claimName: coterie-backups}
            - name: keys
              secret: {secretName: coterie-backup, defaultMode: 288}  # 0440
