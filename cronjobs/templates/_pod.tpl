{{/* The labels of a component's objects. Takes the component's name. */}}
{{- define "drkit.labels" -}}
app.kubernetes.io/name: drkit
app.kubernetes.io/component: {{ . }}
{{- end }}

{{/* The metadata of an object that belongs to a component. Takes a list: the root, the component's name. */}}
{{- define "drkit.metadata" -}}
{{- $component := index . 1 -}}
name: {{ eq $component "service" | ternary "drkit" (print "drkit-" $component) }}
namespace: {{ (first .).Release.Namespace }}
labels:
  {{- include "drkit.labels" $component | nindent 2 }}
{{- end }}

{{/* The labels of a pod. Takes the component's name. */}}
{{- define "drkit.podLabels" -}}
{{ include "drkit.labels" . }}
{{- if ne . "drills-away" }}
drkit.dev/state: shared
{{- end }}
{{- end }}

{{/* drkit.yaml, as JSON, which means the same in every version of YAML. */}}
{{- define "drkit.config" -}}
{{- $config := omit .Values "global" | deepCopy -}}
{{- $_ := set $config.kubernetes "namespace" .Release.Namespace -}}
{{ toPrettyJson $config }}
{{- end }}

{{/* The spec of a pod, without its restart policy. Takes a list: the root, the component's name, drkit's arguments. */}}
{{- define "drkit.pod" -}}
{{- $root := first . }}
{{- $name := index . 1 }}
{{- $settings := $root.Values.kubernetes }}
{{- $away := eq $name "drills-away" -}}
serviceAccountName: drkit
enableServiceLinks: false
terminationGracePeriodSeconds: 150 # a job has 120 seconds to revert its changes
{{- if hasPrefix "drills" $name }}
dnsPolicy: Default # a drill may stop CoreDNS, and must still reach the provider to revert its faults
{{- end }}
{{- with $settings.image_pull_secrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{ include ($away | ternary "drkit.onAnotherNode" "drkit.besideTheState") . }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001 # the image's user: OpenSSH refuses one that is not in /etc/passwd
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
containers:
  - name: drkit
    image: {{ quote $settings.image }}
    imagePullPolicy: {{ contains "/" $settings.image | ternary "IfNotPresent" "Never" }}
    args: {{ index . 2 | toJson }}
    env:
      - {name: DRKIT_COMPONENT, value: {{ $name }}}
      - {name: XDG_STATE_HOME, value: /var/lib/drkit/shared/state}
      - {name: XDG_CACHE_HOME, value: /var/lib/drkit/shared/cache}
      - {name: DRKIT_DOWNLOAD_PROGRAMS, value: "{{ if $settings.download_programs }}1{{ else }}0{{ end }}"}
      # Not the shared cache, where one pod could plant a program for the others.
      - {name: DRKIT_PROGRAMS_DIR, value: /tmp/programs}
      {{- if not (hasKey ($settings.env | default dict) "SSL_CERT_FILE") }}
      - {name: SSL_CERT_FILE, value: /etc/drkit/keys/authorities.pem}
      {{- end }}
      {{- range $key, $value := $settings.env }}
      - {name: {{ quote $key }}, value: {{ quote $value }}}
      {{- end }}
    {{- if eq $name "service" }}
    ports:
      - {name: metrics, containerPort: 9090}
    readinessProbe:
      httpGet: {path: /ready, port: metrics}
      periodSeconds: 5
      timeoutSeconds: 5
    {{- end }}
    resources:
      requests: {{ eq $name "service" | ternary "{cpu: 20m, memory: 150Mi}" "{cpu: 100m, memory: 256Mi}" }}
      limits: {memory: {{ $settings.memory }}}
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: {drop: [ALL]}
    volumeMounts:
      - {name: config, mountPath: /etc/drkit/drkit.yaml, subPath: drkit.yaml, readOnly: true}
      - {name: scenarios, mountPath: /etc/drkit/chaos, readOnly: true}
      - {name: keys, mountPath: /etc/drkit/keys, readOnly: true}
      # Not the home directory, where one pod could plant an ~/.ssh/config for the others.
      - {name: state, mountPath: /var/lib/drkit/shared}
      - {name: tmp, mountPath: /tmp}
      {{- if eq $name "service" }}
      - {name: console-requests, mountPath: /var/lib/drkit/console/requests}
      - {name: console-answers, mountPath: /var/lib/drkit/console/answers}
  {{- include "drkit.console" $root | nindent 2 }}
      {{- end }}
volumes:
  {{- if eq $name "service" }}
  - {name: console-requests, emptyDir: {}}
  - {name: console-answers, emptyDir: {}}
  - {name: no-token, emptyDir: {}}
  {{- end }}
  - {name: config, configMap: {name: drkit}}
  - {name: scenarios, configMap: {name: drkit-scenarios, optional: true}}
  - name: keys
    projected:
      defaultMode: 288 # 0440: OpenSSH accepts a key that its group can read if root owns it
      sources:
        - secret: {name: drkit-keys}
        {{- /* These pods run drills and rehearsals, or clean up after them. The Deployment also runs the job harden. */}}
        {{- if has $name (list "drills" "drills-away" "rehearsal" "service" "uninstall") }}
        - secret: {name: drkit-write-tokens}
        {{- end }}
  - {name: state, {{ $away | ternary "emptyDir: {sizeLimit: 2Gi}" "persistentVolumeClaim: {claimName: drkit-state}" }}}
  - {name: tmp, emptyDir: {sizeLimit: {{ $settings.scratch }}}}
{{- end }}

{{/* The container of the web console. It gets neither the keys, the configuration, the state nor the token. */}}
{{- define "drkit.console" -}}
{{- $cluster := dig "cluster" "name" "cluster" .Values.AsMap }}
{{- $arguments := dict "cluster" $cluster "port" 8470 "directory" "/var/lib/drkit/console" "has_own_container" true -}}
- name: console
  image: {{ quote .Values.kubernetes.image }}
  imagePullPolicy: {{ contains "/" .Values.kubernetes.image | ternary "IfNotPresent" "Never" }}
  command: [python, -I, -m, drkit.service.console.server, {{ toJson $arguments | quote }}]
  resources:
    requests: {cpu: 5m, memory: 16Mi} # it needs 80 MB more after its first visitor
    limits: {memory: 512Mi}
  securityContext:
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities: {drop: [ALL]}
  volumeMounts:
    - {name: console-requests, mountPath: /var/lib/drkit/console/requests}
    - {name: console-answers, mountPath: /var/lib/drkit/console/answers, readOnly: true}
    # The API server adds the token to every container that has no mount at this path.
    - {name: no-token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
{{- end }}

{{/* The pods share a state directory and its file locks, so they share a node. Only a control plane node gets their keys. */}}
{{- define "drkit.besideTheState" -}}
nodeSelector:
  node-role.kubernetes.io/control-plane: "true"
affinity:
  podAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector: {matchLabels: {drkit.dev/state: shared}}
{{ include "drkit.tolerations" . }}
{{- end }}

{{- define "drkit.onAnotherNode" -}}
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector: {matchLabels: {drkit.dev/state: shared}}
  nodeAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        preference: {matchExpressions: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]}
{{ include "drkit.tolerations" . }}
{{- end }}

{{- define "drkit.tolerations" -}}
tolerations:
  - {key: node-role.kubernetes.io/control-plane, operator: Exists}
  - {key: node-role.kubernetes.io/master, operator: Exists}
  - {key: CriticalAddonsOnly, operator: Exists}
  # A cluster that is tuned for a fast failover would evict a running backup after seconds.
  - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 600}
  - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 600}
{{- end }}
