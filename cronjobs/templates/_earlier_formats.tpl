{{/*
The section `schedule` in the present format, as JSON. In the first one, each vault had a schedule, and a job could be
{cron: …}. The pods read all other earlier values through drkit/earlier_formats/config_file.py.
*/}}
{{- define "drkit.presentSchedule" -}}
{{- $schedule := dict }}
{{- range $vault := list "cluster" "databases" }}
  {{- with dig $vault "schedule" "" ($.Values.vaults | default dict) }}
    {{- $_ := set $schedule "backup" . }}
  {{- end }}
{{- end }}
{{- range $key, $value := .Values.schedule }}
  {{- $_ := set $schedule $key (kindIs "map" $value | ternary $value (dict "cron" $value)).cron }}
{{- end }}
{{- toJson $schedule }}
{{- end }}
