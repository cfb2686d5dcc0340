{{- /* A policy cannot match host names, so it limits the ports. */}}
{{- $settings := .Values.kubernetes }}
{{- $vaults := include "drkit.vaultPorts" . | fromJsonArray }}
{{- $web := list 80 443 }}
{{- range .Values.health }}
  {{- $web = append $web (include "drkit.port" .url) }}
{{- end }}
{{- $configured := append $settings.ports (dig "metrics" "push" "" .Values.AsMap | default "" | include "drkit.port") }}
{{- $ports := dict "api" (list 443 6443) "web" $web "mail" (list 25 465 587) "configured" $configured }}
{{- $_ := set $ports "nodes" (list 22 (dig "cluster" "ssh" "port" "" .Values.AsMap)) }}
{{- range .Values.targets }}
  {{- $_ := set $ports "nodes" (append $ports.nodes (dig "ssh" "port" "" .)) }}
{{- end }}
{{- $_ := set $ports "copies" list }}
{{- $proxies := pick $settings.env "HTTPS_PROXY" "https_proxy" "HTTP_PROXY" "http_proxy" | values | sortAlpha | compact }}
{{- $_ := set $ports "downloads" list }}
{{- if $settings.download_programs }}
  {{- $_ := set $ports "downloads" (list 80 443) }}
  {{- range $proxies }}
    {{- $port := contains "://" . | ternary . (print "http://" .) | include "drkit.port" }}
    {{- $_ := set $ports "downloads" (append $ports.downloads $port) }}
  {{- end }}
{{- end }}
{{- range .Values.copies }}
  {{- range prepend $proxies .url }}
    {{- $url := contains "://" . | ternary . (print "http://" .) }}
    {{- $port := include "drkit.port" $url | default (hasPrefix "https" $url | ternary "443" "80") }}
    {{- $_ := set $ports "copies" (append $ports.copies $port) }}
  {{- end }}
{{- end }}

{{- range $name, $component := include "drkit.components" . | fromJson }}
{{- $allowed := $vaults }}
{{- range $component.egress }}
  {{- $allowed = concat $allowed (get $ports .) }}
{{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "drkit.metadata" (list $ $name) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "drkit.labels" $name | nindent 6 }}
  policyTypes: [Ingress, Egress]
  {{- if eq $name "service" }}
  ingress:
    - from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: {{ quote $settings.monitoring_namespace }}}}}]
      ports: [{port: 9090}]
    {{- with include "drkit.proxiedPort" $ }}
    - from:
        {{- range $.Values.web.proxy.addresses }}
        - ipBlock: {cidr: {{ contains "/" . | ternary . (print . (contains ":" . | ternary "/128" "/32")) | quote }}}
        {{- end }}
      ports: [{port: {{ . }}}]
    {{- end }}
  {{- end }}
  egress:
    - ports: [{port: 53, protocol: UDP}, {port: 53}]
    - ports:
        {{- range compact $allowed | toStrings | uniq }}
        - port: {{ . }}
        {{- end }}
{{- end }}

{{- /* The ports of all vaults, as a JSON list. */}}
{{- define "drkit.vaultPorts" }}
{{- $ports := list }}
{{- range .Values.vaults }}
  {{- $ports = append $ports (include "drkit.port" .url | default "22") }}
{{- end }}
{{- uniq $ports | toJson }}
{{- end }}

{{- /* The port in a URL, or nothing. */}}
{{- define "drkit.port" }}
{{- regexFind ":[0-9]+$" (urlParse .).host | trimPrefix ":" }}
{{- end }}
