{{- with .Values.monitoring }}
{{- if .enabled }}
{{- if and $.Values.networkPolicy.enabled (not $.Values.networkPolicy.restFrom) (not $.Values.service.rest) }}
{{- fail "monitoring.enabled: the network policy keeps Prometheus out; add it to networkPolicy.restFrom" }}
{{- end }}
{{- $monitoring := . }}
{{- range $datacenter := $.Values.datacenters }}
{{- $context := dict "root" $ "datacenter" $datacenter }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $datacenter.name }}
  labels: {{ include "meridian.labels" $context | fromYaml | merge (deepCopy $monitoring.labels) | toJson }}
spec:
  selector:
    matchLabels: {{- include "meridian.selector" $context | nindent 6 }}
      meridian/service: nodes
  endpoints:
    - port: rest
      interval: {{ $monitoring.interval }}
      {{- if $.Values.tls }}
      scheme: https
      # Prometheus connects to the address of a pod. The certificates of all nodes also name localhost.
      tlsConfig:
        serverName: localhost
        ca:
          secret: {name: {{ $datacenter.name }}-1, key: tls.ca.pem}
      {{- end }}
      {{- with $monitoring.token }}
      authorization:
        credentials: {{ toJson . }}
      {{- end }}
      # The rules and the dashboard need these two labels.
      relabelings:
        - {action: replace, targetLabel: job, replacement: meridian}
        - {action: replace, targetLabel: datacenter, replacement: {{ $datacenter.name }}}
{{- end }}
{{- if .rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: meridian
  labels: {{ toJson .labels }}
spec: {{- $.Files.Get "alerts.yml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
