{{/* Labels that select the pods of a datacenter. Takes the root context and the datacenter. */}}
{{- define "meridian.selector" -}}
app.kubernetes.io/name: meridian
app.kubernetes.io/instance: {{ .root.Release.Name }}
meridian/datacenter: {{ .datacenter.name }}
{{- end }}

{{- define "meridian.labels" -}}
{{ include "meridian.selector" . }}
app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
helm.sh/chart: {{ .root.Chart.Name }}-{{ .root.Chart.Version }}
{{- end }}

{{- define "meridian.image" -}}
{{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
{{- end }}

{{/* What is appended to the node.toml of each pod. Takes the root context and the datacenter. */}}
{{- define "meridian.settings" -}}
{{ .root.Values.settings }}
{{ .datacenter.settings | default "" }}
{{- range .datacenter.storage.disks }}
[[node.disks]]
path = "/disks/{{ .name }}/node"
{{- with .type }}
type = {{ . | quote }}
{{- end }}
{{- end }}
{{- end }}
