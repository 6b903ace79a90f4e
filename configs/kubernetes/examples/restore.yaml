# Restores the newest backup into the volume of one Redis, which must not run. docs/operate/backup.md has the steps.
# The backups and the data belong to different users, so one container unpacks the backup and another puts it in place.
apiVersion: batch/v1
kind: Job
metadata:
  name: restore-redis-0
spec:
  backoffLimit: 0
  template:
    spec:
      automountServiceAccountToken: false
      restartPolicy: Never
      securityContext: { runAsNonRoot: true, fsGroup: 999, seccompProfile: { type: RuntimeDefault } }
      initContainers:
        - name: unpack
          image: lockgate-backup
          imagePullPolicy: IfNotPresent
          # For an older backup, add its name after the folder.
          command: [sh, -c, "lockgate-backup restore /tmp/backup && chmod -R a+rX /tmp/backup"]
          securityContext:
            { runAsUser: 7379, runAsGroup: 7379, allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          volumeMounts:
            - { name: backups, mountPath: /var/backups/lockgate, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      containers:
        - name: restore
          image: lockgate-backup
          imagePullPolicy: IfNotPresent
          command: [lockgate-backup, restore, /data, /tmp/backup/dump.rdb]
          securityContext:
            { runAsUser: 999, runAsGroup: 999, allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - { name: backups, persistentVolumeClaim: { claimName: backups, readOnly: true } }
        - { name: data, persistentVolumeClaim: { claimName: data-redis-0 } }
        - { name: tmp, emptyDir: {} }
