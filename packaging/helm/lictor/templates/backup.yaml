{{- if .Values.backup.enabled }}
{{- $name := printf "%s-backup" (include "lictor.fullname" .) }}
{{- $s3 := .Values.backup.s3 }}
{{- $volume := .Values.backup.persistence }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: {{ int .Values.backup.timeoutSeconds }}
      template:
        metadata:
          labels: {{- include "lictor.podLabels" (list . "backup") | nindent 12 }}
        spec:
          {{- include "lictor.podFields" . | nindent 10 }}
          restartPolicy: Never
          {{- with .Values.backup.serviceAccountName }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          containers:
            - name: backup
              {{- include "lictor.containerFields" . | nindent 14 }}
              args:
                - snapshot
                - agent
                - -interval=0
                - -retain={{ int .Values.backup.retain }}
                {{- if $s3.bucket }}
                - {{ printf "-aws-s3-bucket=%s" $s3.bucket | quote }}
                - {{ printf "-aws-s3-key-prefix=%s" $s3.keyPrefix | quote }}
                - -aws-s3-force-path-style={{ $s3.forcePathStyle }}
                {{- else }}
                - -local-path=/backups
                {{- end }}
              # A restore job is a copy of this job with other arguments, so the connection settings are variables.
              env:
                {{- include "lictor.clientEnv" (list . (include "lictor.host" .) "management") | nindent 16 }}
                {{- if $s3.bucket }}
                - {name: AWS_REGION, value: {{ required "backup.s3.bucket needs backup.s3.region" $s3.region | quote }}}
                {{- with $s3.endpoint }}
                - {name: AWS_S3_ENDPOINT, value: {{ quote . }}}
                {{- end }}
                {{- end }}
              {{- if and $s3.bucket $s3.existingSecret }}
              envFrom:
                - secretRef: {name: {{ quote $s3.existingSecret }}}
              {{- end }}
              resources: {{- toYaml .Values.jobResources | nindent 16 }}
              volumeMounts:
                - {name: scratch, mountPath: /tmp}
                {{- if not $s3.bucket }}
                - {name: backups, mountPath: /backups}
                {{- end }}
                {{- if .Values.tls.enabled }}
                - {name: tls, mountPath: /etc/lictor/tls, readOnly: true}
                {{- end }}
          volumes:
            - {name: scratch, emptyDir: {}}
            {{- if not $s3.bucket }}
            - name: backups
              persistentVolumeClaim: {claimName: {{ $volume.existingClaim | default $name | quote }}}
            {{- end }}
            {{- if .Values.tls.enabled }}
            {{- include "lictor.caVolume" . | nindent 12 }}
            {{- end }}
{{- if not (or $s3.bucket $volume.existingClaim) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
  {{- with $volume.storageClass }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests: {storage: {{ $volume.size }}}
{{- end }}
{{- end }}
