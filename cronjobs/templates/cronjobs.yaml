{{- $zone := (include "drkit.schedule" . | fromJson).time_zone }}
{{- range $name, $job := include "drkit.cronjobs" . | fromJson }}
{{- $away := eq $name "drills-away" }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "drkit.metadata" (list $ $name) | nindent 2 }}
spec:
  schedule: {{ quote $job.cron }}
  timeZone: {{ quote $zone }}
  {{- if $away }}
  suspend: true # only a template: the pod of drkit-drills starts it
  {{- else if eq $name "drills" }}
  startingDeadlineSeconds: 600 # other jobs catch up after an outage, but a drill at noon would cause the next one
  {{- end }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  jobTemplate:
    metadata:
      labels:
        {{- include "drkit.labels" $name | nindent 8 }}
    spec:
      ttlSecondsAfterFinished: 604800
      # drkit enforces the job's time limit, and retries what can pass. Kubernetes only repeats a killed pod.
      backoffLimit: {{ hasPrefix "drills" $name | ternary 0 1 }}
      podFailurePolicy:
        rules:
          - action: FailJob
            onExitCodes: {operator: NotIn, values: [130, 137, 143]}
      template:
        metadata:
          labels:
            {{- include "drkit.podLabels" $name | nindent 12 }}
        spec:
          restartPolicy: Never
          {{- $arguments := $away | ternary (list "kubernetes" "away-drills") (list "kubernetes" "job" $job.job) }}
          {{- include "drkit.pod" (list $ $name $arguments) | nindent 10 }}
{{- end }}
