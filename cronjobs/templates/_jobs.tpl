{{/* The section `schedule` with its defaults. A job that is set to null stays off. */}}
{{- define "drkit.schedule" -}}
{{- $schedule := .Files.Get "schedule-defaults.json" | fromJson }}
{{- range $key, $value := include "drkit.presentSchedule" . | fromJson }}
  {{- $_ := set $schedule $key $value }}
{{- end }}
{{- toJson $schedule }}
{{- end }}

{{/* The CronJobs by component: the name of drkit's job, and its `cron`. */}}
{{- define "drkit.cronjobs" -}}
{{- $jobs := dict }}
{{- $schedule := include "drkit.schedule" . | fromJson }}
{{- range $job := list "backup" "prune" "verify" "verify-deep" "drills" "rehearsal" }}
  {{- with get $schedule (replace "-" "_" $job) }}
    {{- $_ := set $jobs $job (dict "job" $job "cron" .) }}
  {{- end }}
{{- end }}
{{- if not (dig "rehearsal" "budget" 0 .Values.AsMap | float64) }}
  {{- $_ := unset $jobs "rehearsal" }}
{{- end }}
{{- with and .Values.copies $schedule.copies }}
  {{- $_ := set $jobs "copy" (dict "job" "copy" "cron" .) }}
{{- end }}
{{- with $jobs.drills }}
  {{- $_ := set $jobs "drills-away" . }}
{{- end }}
{{- toJson $jobs }}
{{- end }}
