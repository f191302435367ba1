{{- if .Values.networkPolicy.enabled }}
{{- range $datacenter := .Values.datacenters }}
{{- $context := dict "root" $ "datacenter" $datacenter }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $datacenter.name }}
  labels: {{- include "meridian.labels" $context | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "meridian.selector" $context | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: meridian}
    - ports: [{port: 9000}]
      from: {{ toJson $.Values.networkPolicy.s3From }}
    {{- if or $.Values.service.rest $.Values.networkPolicy.restFrom }}
    - ports: [{port: 9001}]
      from: {{ toJson $.Values.networkPolicy.restFrom }}
    {{- end }}
    {{- if and $datacenter.external $datacenter.external.enabled }}
    - ports: [{port: 9002}, {port: 9003}]
      from: {{ toJson $.Values.networkPolicy.datacentersFrom }}
    {{- end }}
{{- end }}
{{- end }}
